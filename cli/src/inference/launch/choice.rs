//! Which model a coding agent gets.

use std::cmp::Reverse;

use pomona_admin::tools::{Tool, is_chat_model};
use pomona_common::ModelRecord;

use crate::client::endpoint::models::ModelEntry;
use crate::models::fit::Hardware;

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

/// The chat models, best first. An alias has no record, so it comes after its model.
pub(super) fn ranked(mut models: Vec<ModelEntry>, facts: &Facts, tool: Tool) -> Vec<ModelEntry> {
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
