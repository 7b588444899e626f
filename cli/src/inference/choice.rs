//! Chooses the model for a command that names none.

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::Context;
use pomona_admin::status::Status;
use pomona_admin::tools::Tool;
use pomona_cluster_config::Config;
use pomona_common::ModelRecord;
use pomona_common::is_chat_model;
use pomona_common::policy::alias::DEFAULT_ALIAS;

use crate::client::admin;
use crate::client::endpoint::Endpoint;
use crate::client::endpoint::models::ModelEntry;
use crate::host::machine::Machine;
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
    /// Whether this machine's node reaches no coordinator.
    is_away: bool,
    /// Why this machine's node cannot get the cluster's status.
    cluster_error: Option<anyhow::Error>,
}

impl Facts {
    pub(super) fn is_loaded(&self, model: &str) -> bool {
        self.loaded.iter().any(|name| name == model)
    }

    /// Fails if the cluster is away and this machine has no model. Its node may still list the cluster's.
    fn check_cluster(&mut self) -> anyhow::Result<()> {
        match self.cluster_error.take() {
            Some(error) if self.loaded.is_empty() && self.stored.is_empty() => Err(error),
            _ => Ok(()),
        }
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
pub(super) fn usual_model(config: &Config, endpoint: &Endpoint, other: &str) -> anyhow::Result<ModelEntry> {
    let facts = gather_facts(config, endpoint)?;

    // Without a model that suits an agent, any other may still answer, or its refusal says why not.
    let mut models = ranked(list_models(config, endpoint, &facts)?, &facts, Tool::Claude);
    let model = if models.is_empty() {
        let name = endpoint.model_or_first(None)?;
        endpoint.model_entry(&name)?.with_context(|| format!("{name} was just removed"))?
    } else {
        let with_tools = models.iter().position(|model| !endpoint.lacks_tools(model));
        models.swap_remove(with_tools.unwrap_or(0))
    };

    tables::inform(&format!("The model is {}; {other} chooses another.", model.id));
    Ok(model)
}

/// Fails on a machine that has no model and cannot reach its cluster.
pub(super) fn gather_facts(config: &Config, endpoint: &Endpoint) -> anyhow::Result<Facts> {
    let mut loaded = endpoint.readiness()?.loaded;
    if endpoint.is_remote() {
        return Ok(Facts { loaded, ..Facts::default() });
    }
    // Away from the cluster there is no status, and this machine's models still answer.
    let (status, cluster_error) = match admin::status(config) {
        Ok(status) => (status, None),
        Err(error) => (Status::default(), endpoint.is_node().then_some(error)),
    };
    loaded.extend(status.loaded.iter().map(ToString::to_string));
    let mut facts = Facts {
        hardware: fleet::own_hardware(config, &status),
        stored: pomona_node::store::scan(&Machine::of(config).models_folder()),
        catalogue: status.models.into_iter().map(|model| model.record).collect(),
        loaded,
        is_away: cluster_error.is_some(),
        cluster_error,
    };
    facts.check_cluster()?;
    Ok(facts)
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
    let best = models.find(|model| !endpoint.lacks_tools(model));
    best.context("no chat model is available: download one with `pomona pull OWNER/MODEL`")
}

/// The chat models, best first: that of the alias `default` if it can answer.
/// Any other alias has no record, so it comes after its model.
fn ranked(mut models: Vec<ModelEntry>, facts: &Facts, tool: Tool) -> Vec<ModelEntry> {
    models.retain(|model| is_chat_model(&model.id, model.task));
    let alias = models.iter().find(|model| model.id == DEFAULT_ALIAS);
    let teams = alias.map(|alias| alias.alias_of.clone().unwrap_or_else(|| alias.id.clone()));

    models.sort_by_key(|model| {
        let runs_here = facts.runs_here(&model.id);
        let is_teams = teams.as_ref() == Some(&model.id) && (runs_here || !facts.is_away);
        Reverse((
            !model.declined,
            is_teams,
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
    use serde_json::json;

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
        serde_json::from_value(json!({ "id": id, "context_window": context_window, "task": task })).unwrap()
    }

    fn best(models: &[(&str, u32)]) -> String {
        let facts = Facts {
            stored: vec![record("small", 2), record("large", 18), record("huge", 60)],
            catalogue: vec![record("on-rack", 40), record("unplaced", 200)],
            loaded: vec!["small".into(), "on-rack".into()],
            hardware: Some(mac("Apple M4", 32, 9)),
            is_away: false,
            cluster_error: None,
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
    fn the_teams_default_is_first_unless_the_laptop_is_away_without_it() {
        for (teams, is_away, expected) in
            [("on-rack", false, "on-rack"), ("on-rack", true, "large"), ("small", true, "small")]
        {
            let facts =
                Facts { stored: vec![record("small", 2), record("large", 18)], is_away, ..Facts::default() };
            let mut listed: Vec<_> =
                ["large", "small", "on-rack", DEFAULT_ALIAS].map(|id| entry(id, 65_536, None)).into();
            listed[3].alias_of = Some(teams.to_owned());

            assert_eq!(ranked(listed, &facts, Tool::Claude)[0].id, expected);
        }
    }

    #[test]
    fn a_model_that_its_owner_declines_comes_last() {
        let mut declined = entry("large", 65_536, Some(ModelTask::Chat));
        declined.declined = true;
        let listed = vec![declined, entry("short", 2048, Some(ModelTask::Chat))];
        assert_eq!(ranked(listed, &Facts::default(), Tool::Claude)[0].id, "short");
    }

    #[test]
    fn a_cluster_that_is_away_fails_the_choice_unless_a_model_is_here() {
        let away =
            || Facts { cluster_error: Some(anyhow::anyhow!("no coordinator answers")), ..Facts::default() };
        assert_eq!(away().check_cluster().unwrap_err().to_string(), "no coordinator answers");

        assert!(Facts { stored: vec![record("small", 2)], ..away() }.check_cluster().is_ok());
        assert!(Facts { loaded: vec!["adopted".into()], ..away() }.check_cluster().is_ok());
        assert!(Facts::default().check_cluster().is_ok());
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
