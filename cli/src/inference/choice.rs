//! Chooses the model for a command that names none.

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::Context;
use pomona_admin::status::STATUS;
use pomona_admin::tools::{Tool, is_chat_model};
use pomona_cluster_config::Config;
use pomona_common::ModelRecord;

use crate::client::admin;
use crate::client::endpoint::Endpoint;
use crate::client::endpoint::models::ModelEntry;
use crate::host::machine::Machine;
use crate::host::store_node;
use crate::models::fit::Hardware;
use crate::models::fleet;
use crate::terminal::tables;

/// A node rescans its store every two seconds.
const PULL_NOTICE_TIMEOUT: Duration = Duration::from_secs(30);
const PULL_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(super) struct Facts {
    /// The models on this machine.
    pub(super) stored: Vec<ModelRecord>,
    /// Empty while no coordinator answers.
    pub(super) catalogue: Vec<ModelRecord>,
    /// The models that any node has loaded.
    pub(super) loaded: Vec<String>,
    /// This machine; `None` if its memory is unknown.
    pub(super) hardware: Option<Hardware>,
}

impl Facts {
    pub(super) fn is_loaded(&self, model: &str) -> bool {
        self.loaded.iter().any(|name| name == model)
    }

    /// Whether a model is stored on this machine, and fits it.
    fn runs_here(&self, model: &str) -> bool {
        find(&self.stored, model)
            .is_some_and(|record| self.hardware.is_none_or(|machine| machine.fits(record)))
    }

    fn weight_bytes(&self, model: &str) -> Option<u64> {
        let record = find(&self.stored, model).or_else(|| find(&self.catalogue, model))?;
        Some(record.weight_bytes)
    }
}

fn find<'a>(records: &'a [ModelRecord], model: &str) -> Option<&'a ModelRecord> {
    records.iter().find(|record| record.name.as_str() == model)
}

/// Takes the model that `pomona launch claude` would, and says which. `other` is the way to name another.
pub(super) fn usual_model(config: &Config, endpoint: &Endpoint, other: &str) -> anyhow::Result<String> {
    let facts = gather_facts(config, endpoint)?;
    let listed = list_models(config, endpoint, &facts)?;
    if listed.is_empty() && endpoint.is_node() && !endpoint.is_remote() && !store_node::has_models(config) {
        // The cause may be a cluster that cannot be reached.
        admin::status(config)?;
    }

    // Without a model that suits an agent, any other may still answer, or its refusal says why not.
    let model = match choose(endpoint, listed, &facts, Tool::Claude) {
        Ok(model) => model.id,
        Err(_) => endpoint.model_or_first(None)?,
    };
    tables::inform(&format!("The model is {model}; {other} chooses another."));
    Ok(model)
}

pub(super) fn gather_facts(config: &Config, endpoint: &Endpoint) -> anyhow::Result<Facts> {
    let mut loaded = endpoint.readiness()?.loaded;
    if endpoint.is_remote() {
        return Ok(Facts { loaded, ..Facts::default() });
    }
    // Away from the cluster there is no status, and this machine's models still answer.
    let status = admin::get(config, &STATUS).unwrap_or_default();
    loaded.extend(status.loaded.iter().map(ToString::to_string));
    Ok(Facts {
        hardware: fleet::own_hardware(config, &status),
        stored: pomona_node::store::scan(&Machine::of(config).models_folder()),
        catalogue: status.models.into_iter().map(|model| model.record).collect(),
        loaded,
    })
}

/// Right after a pull, waits until the node has found the model.
pub(super) fn list_models(
    config: &Config,
    endpoint: &Endpoint,
    facts: &Facts,
) -> anyhow::Result<Vec<ModelEntry>> {
    let changed = std::fs::metadata(Machine::of(config).models_folder()).and_then(|folder| folder.modified());
    let is_recent =
        || changed.as_ref().is_ok_and(|at| at.elapsed().is_ok_and(|age| age < PULL_NOTICE_TIMEOUT));
    loop {
        let listed = endpoint.model_entries()?;
        let is_listed = |name: &str| listed.iter().any(|model| model.id == name);
        if !is_recent() || facts.stored.iter().all(|model| is_listed(model.name.as_str())) {
            return Ok(listed);
        }
        std::thread::sleep(PULL_POLL_INTERVAL);
    }
}

pub(super) fn choose(
    endpoint: &Endpoint,
    listed: Vec<ModelEntry>,
    facts: &Facts,
    tool: Tool,
) -> anyhow::Result<ModelEntry> {
    let mut models = ranked(listed, facts, tool).into_iter();
    let best = models.find(|model| !endpoint.lacks_tools(&model.id));
    best.context("no chat model is available: download one with `pomona pull OWNER/MODEL`")
}

/// The chat models, best first. An alias has no record, so it comes after its model.
fn ranked(mut models: Vec<ModelEntry>, facts: &Facts, tool: Tool) -> Vec<ModelEntry> {
    models.retain(|model| is_chat_model(&model.id, model.task));
    models.sort_by_key(|model| {
        let runs_here = facts.runs_here(&model.id);
        Reverse((
            runs_here || facts.is_loaded(&model.id),
            model.context_window > tool.first_prompt_tokens(),
            model.context_window >= tool.working_context(),
            runs_here,
            facts.weight_bytes(&model.id),
        ))
    });
    models
}

#[cfg(test)]
mod tests {
    use pomona_common::{ModelDigests, ModelTask};

    use super::*;
    use crate::models::fit::cases::cases;
    use crate::models::fit::tests::mac;

    fn record(name: &str, gib: u64) -> ModelRecord {
        ModelRecord {
            name: name.parse().unwrap(),
            digests: ModelDigests::default(),
            weight_bytes: gib << 30,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 131_072,
            created_s: 0,
        }
    }

    fn entry(id: &str, context_window: u32, task: Option<ModelTask>) -> ModelEntry {
        ModelEntry { id: id.into(), context_window, task, vision: None }
    }

    fn best(models: &[(&str, u32)]) -> String {
        let facts = Facts {
            stored: vec![record("small", 2), record("large", 18), record("huge", 60)],
            catalogue: vec![record("on-rack", 40), record("unplaced", 200)],
            loaded: vec!["small".into(), "on-rack".into()],
            hardware: Some(mac("Apple M4", 32, 9)),
        };
        let listed = models.iter().map(|(id, context)| entry(id, *context, Some(ModelTask::Chat)));
        ranked(listed.collect(), &facts, Tool::Claude).remove(0).id
    }

    #[test]
    fn a_stored_model_runs_here_if_it_fits() {
        for case in cases() {
            let facts =
                Facts { stored: vec![case.record()], hardware: Some(case.hardware()), ..Facts::default() };
            assert_eq!(facts.runs_here("model"), case.fits, "{case:?}");
        }
    }

    #[test]
    fn the_largest_model_that_fits_here_is_first() {
        let names = ["alias", "unplaced", "on-rack", "huge", "small", "large"];
        assert_eq!(best(&names.map(|name| (name, 65_536))), "large");
    }

    #[test]
    fn a_model_elsewhere_beats_one_that_is_too_short_or_too_large() {
        assert_eq!(best(&[("large", 16_384), ("on-rack", 65_536)]), "on-rack");
        assert_eq!(best(&[("large", 8192), ("small", 16_384)]), "small");
        assert_eq!(best(&[("huge", 65_536), ("unplaced", 65_536), ("on-rack", 65_536)]), "on-rack");
    }

    #[test]
    fn encoders_are_never_chosen() {
        let listed = vec![
            entry("e5", 65_536, Some(ModelTask::Embedding)),
            entry("bge", 65_536, Some(ModelTask::Rerank)),
            entry("nomic-Embed-text", 65_536, None),
        ];
        assert!(ranked(listed, &Facts::default(), Tool::Codex).is_empty());
    }
}
