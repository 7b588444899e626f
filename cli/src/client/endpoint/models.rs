//! What the endpoint that local tools use says of its models.

use pomona_cluster_config::Config;
use pomona_common::ModelTask;
use serde::Deserialize;
use serde_json::json;

use super::{Endpoint, QUERY_TIMEOUT};
use crate::host::machine::Machine;
use crate::host::part::Part;

/// An entry of `/v1/models`.
#[derive(Debug, Deserialize)]
pub(crate) struct ModelEntry {
    pub(crate) id: String,
    /// The usable context; the trained one while no node has loaded the model.
    pub(crate) context_window: u32,
    /// Absent for adopted models, and at older endpoints.
    pub(crate) task: Option<ModelTask>,
    /// Whether it takes images; absent at older endpoints.
    pub(crate) vision: Option<bool>,
}

#[derive(Deserialize)]
struct Entries {
    data: Vec<ModelEntry>,
}

#[derive(Deserialize)]
struct Shown {
    capabilities: Vec<String>,
    /// Sampling defaults, as lines of a name and a value.
    #[serde(default)]
    parameters: String,
}

impl Endpoint {
    /// The endpoint of this machine's running node, or of a coordinator that runs without one.
    pub(crate) fn for_tools(config: &Config) -> Self {
        let machine = Machine::of(config);
        let is_only_coordinator = machine.runs(Part::Coordinator) && !machine.runs(Part::Node);
        let part = if is_only_coordinator { Part::Coordinator } else { Part::Node };
        Self { base: format!("http://{}/v1", machine.http(part)), server: part, ..Self::new(config) }
    }

    pub(crate) fn model_entries(&self) -> anyhow::Result<Vec<ModelEntry>> {
        let list = self.checked(self.query("models")?)?.body_mut().read_json::<Entries>();
        Ok(list.map_err(|error| self.failure(error))?.data)
    }

    /// Finds a model by any of its spellings or aliases.
    pub(crate) fn model_entry(&self, name: &str) -> anyhow::Result<Option<ModelEntry>> {
        self.model(name)
    }

    /// Whether the model is known not to call tools, as one without a chat template.
    pub(crate) fn lacks_tools(&self, name: &str) -> bool {
        self.shown(name).is_some_and(|shown| !shown.capabilities.iter().any(|name| name == "tools"))
    }

    /// Whether a temperature is known that applies without the client's: the model's, an operator's, or an adopted server's.
    pub(crate) fn has_own_temperature(&self, model: &ModelEntry) -> bool {
        let has_line = |shown: Shown| shown.parameters.lines().any(|line| line.starts_with("temperature "));
        model.task.is_none() || self.shown(&model.id).is_some_and(has_line)
    }

    /// `None` after any failure, as at an endpoint without Ollama's routes.
    fn shown(&self, name: &str) -> Option<Shown> {
        let url = format!("{}/api/show", self.origin());
        let request = self.with_key(self.agent.post(url));
        let request = request.config().timeout_global(Some(QUERY_TIMEOUT)).build();
        let response = request.send_json(json!({ "model": name }));
        response.and_then(|mut response| response.body_mut().read_json()).ok()
    }
}
