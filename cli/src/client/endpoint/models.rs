//! What the endpoint that local tools use says of its models.

use std::cell::OnceCell;

use pomona_common::ModelTask;
use serde::Deserialize;
use serde_json::json;

use super::{Endpoint, QUERY_TIMEOUT};

/// An entry of `/v1/models`.
#[derive(Debug, Deserialize)]
pub(crate) struct ModelEntry {
    pub(crate) id: String,
    /// The model that this name leads to, if it is an alias.
    pub(crate) alias_of: Option<String>,
    /// The usable context; the trained one while no node has loaded the model.
    pub(crate) context_window: u32,
    pub(crate) trained_context_window: Option<u32>,
    /// Absent for adopted models.
    pub(crate) task: Option<ModelTask>,
    /// Whether the model takes images.
    pub(crate) vision: Option<bool>,
    /// Whether only machines have it whose owners decline this client.
    #[serde(default)]
    pub(crate) declined: bool,
    /// The answer of `/api/show`, once it was needed.
    #[serde(skip)]
    shown: OnceCell<Option<Shown>>,
}

#[derive(Deserialize)]
struct Entries {
    data: Vec<ModelEntry>,
}

#[derive(Debug, Deserialize)]
struct Shown {
    capabilities: Vec<String>,
    /// Sampling defaults, as lines of a name and a value. Absent if the endpoint cannot get the model's files.
    parameters: Option<String>,
}

impl Shown {
    fn lacks_temperature(&self) -> bool {
        let has_temperature = |lines: &str| lines.lines().any(|line| line.starts_with("temperature "));
        self.parameters.as_deref().is_some_and(|lines| !has_temperature(lines))
    }
}

impl Endpoint {
    pub(crate) fn model_entries(&self) -> anyhow::Result<Vec<ModelEntry>> {
        let list = self.checked(self.query("models")?)?.body_mut().read_json::<Entries>();
        Ok(list.map_err(|error| self.failure(error))?.data)
    }

    /// Finds a model by any of its spellings or aliases.
    pub(crate) fn model_entry(&self, name: &str) -> anyhow::Result<Option<ModelEntry>> {
        self.model(name)
    }

    /// Whether the model is known not to call tools, as one without a chat template.
    pub(crate) fn lacks_tools(&self, model: &ModelEntry) -> bool {
        self.shown(model).is_some_and(|shown| !shown.capabilities.iter().any(|name| name == "tools"))
    }

    /// Whether the model is known to have neither its own temperature nor an operator's. An adopted server has one.
    pub(crate) fn lacks_temperature(&self, model: &ModelEntry) -> bool {
        model.task.is_some() && self.shown(model).is_some_and(Shown::lacks_temperature)
    }

    /// `None` after any failure, as at an endpoint without Ollama's routes.
    fn shown<'a>(&self, model: &'a ModelEntry) -> Option<&'a Shown> {
        let ask = || -> Option<Shown> {
            let url = format!("{}/api/show", self.origin());
            let request = self.with_key(self.agent.post(url));
            let request = request.config().timeout_global(Some(QUERY_TIMEOUT)).build();
            let response = request.send_json(json!({ "model": model.id }));
            response.and_then(|mut response| response.body_mut().read_json()).ok()
        };
        model.shown.get_or_init(ask).as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temperature_is_lacking_only_if_the_defaults_are_known() {
        for (mut body, is_lacking) in [
            (json!({ "parameters": "" }), true),
            (json!({ "parameters": "top_k 20" }), true),
            (json!({ "parameters": "top_k 20\ntemperature 0.6" }), false),
            (json!({}), false),
        ] {
            body["capabilities"] = json!(["tools"]);
            assert_eq!(Shown::deserialize(&body).unwrap().lacks_temperature(), is_lacking, "{body}");
        }
    }
}
