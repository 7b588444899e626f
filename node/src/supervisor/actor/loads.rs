//! Tells the engine which models to hold.

use std::collections::BTreeMap;

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::{ModelDigests, ModelName, ModelRecord};

use super::Actor;

/// Whether other weights were loaded under this name. A pull can replace the files of a loaded model.
pub(super) fn differs(
    loaded: &BTreeMap<ModelName, String>,
    model: &ModelName,
    digests: &ModelDigests,
) -> bool {
    loaded
        .get(model)
        .is_some_and(|weights| *weights != digests.weights)
}

impl Actor {
    /// Loads and unloads models to match the target and the store.
    pub(super) fn reconcile(&mut self) {
        let stored = self.store.models();
        let stored = stored.borrow();
        self.follow_draft_models(&stored);
        let Some(engine) = &self.engine else {
            return;
        };
        let record = |model: &ModelName| stored.iter().find(|record| record.name == *model);
        let is_replaced = |model: &ModelName| {
            record(model).is_some_and(|record| differs(&self.loaded_weights, model, &record.digests))
        };
        // Unloads first, so that a new model is checked against the memory that it will have.
        let present = self.view.loaded.iter().chain(self.view.loading.keys());
        for model in present.filter(|model| !self.target.contains_key(*model) || is_replaced(model)) {
            engine.send(EngineCommand::Unload(model.clone()));
        }
        // Missing models come from other nodes; the next tick checks again.
        for (model, folder) in &self.target {
            let Some(record) = record(model) else {
                continue;
            };
            let settled = self.view.loaded.contains(model)
                || self.view.loading.contains_key(model)
                || self.view.failed.contains_key(model);
            if !settled {
                let options = match self.features.is_supported() {
                    true => self
                        .features
                        .models
                        .for_load(model, &stored, |draft| self.store.path(draft)),
                    false => None,
                };
                let options = options.map(|options| EngineCommand::ModelOptions {
                    model: model.clone(),
                    options,
                });
                let command = EngineCommand::Load {
                    model: model.clone(),
                    folder: folder.to_string_lossy().into_owned(),
                };
                if options
                    .into_iter()
                    .chain([command])
                    .all(|command| engine.send(command))
                {
                    self.view.loading.insert(model.clone(), (0, 0));
                    self.loaded_weights
                        .insert(model.clone(), record.digests.weights.clone());
                }
            }
        }
        // Without a target nothing is written: the folder may be about to be deleted.
        let suspect = self.view.suspect(false).filter(|_| !self.target.is_empty());
        self.last_run.note(&self.tally, suspect);
    }

    /// Has a model loaded again after its draft model changed, once no answer runs.
    fn follow_draft_models(&mut self, stored: &[ModelRecord]) {
        let Some(engine) = self.engine.as_ref().filter(|_| self.features.is_supported()) else {
            return;
        };
        let has_changed = |model: &ModelName| self.features.models.has_draft_changed(model, stored);
        self.view.failed.retain(|model, _| !has_changed(model));
        let outdated = self.view.loaded.iter().find(|model| has_changed(model)).cloned();
        if let Some(model) = outdated.filter(|_| self.sequences.len() == 0)
            && engine.send(EngineCommand::Unload(model.clone()))
        {
            tracing::info!(%model, "reloading the model, because its draft model changed");
            // New requests wait for the load instead of meeting the unload.
            self.view.loaded.remove(&model);
            self.view.loading.insert(model, (0, 0));
        }
    }
}
