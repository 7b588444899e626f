//! Compares the `[models]` settings with this machine's store.

use pomona_cluster_config::Config;
use pomona_common::{ModelName, ModelRecord};

use super::facts::ModelProblem;
use crate::host::machine::Machine;

pub(super) fn problems(config: &Config) -> Vec<ModelProblem> {
    // A scan reads all weights of a model that has no record yet.
    if config.models.is_empty() {
        return Vec::new();
    }
    let stored = pomona_node::store::scan(&Machine::of(config).models_folder());
    let record = |name: &ModelName| stored.iter().find(|record| record.name == *name);
    let mut problems = Vec::new();
    for (model, settings) in &config.models {
        if record(model).is_none() {
            problems.push(ModelProblem::NotStored(model.clone()));
        }
        if settings.kv_bits.is_some() && record(model).is_some_and(ModelRecord::ignores_kv_bits) {
            problems.push(ModelProblem::IgnoresKvBits(model.clone()));
        }
        let Some(draft) = settings.draft_model.clone().filter(|_| config.speculation) else {
            continue;
        };
        let model = model.clone();
        match record(&draft) {
            None => problems.push(ModelProblem::DraftNotStored { model, draft }),
            Some(record) if record.can_draft() => {}
            Some(_) => problems.push(ModelProblem::CannotDraft { model, draft }),
        }
    }
    problems
}
