//! Tells the engine which models to hold.

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::{ModelName, ModelRecord};

use super::Actor;

impl Actor {
    /// Loads and unloads models to match the target and the store.
    pub(super) fn reconcile(&mut self) {
        let stored = self.store.models().borrow().clone();
        self.follow_draft_models(&stored);
        self.change_versions();
        if self.engine.is_none() {
            return;
        }
        // Unloads first, so that a new model is checked against the memory that it will have.
        let present = self.view.loaded.iter().chain(self.view.loading.keys());
        for model in present.filter(|model| !self.target.contains(*model)) {
            self.send_unload(model);
        }
        // Missing models come from other nodes; the next tick checks again.
        for record in stored.iter() {
            let model = &record.name;
            let is_settled = self.view.loaded.contains(model)
                || self.view.loading.contains_key(model)
                || self.view.failed.contains_key(model)
                || self.changes.has_second(model);
            if self.target.contains(model) && !is_settled && self.send_load(record, model) {
                self.view.loading.insert(model.clone(), (0, 0));
                self.loaded_versions.insert(model.clone(), record.clone());
            }
        }
        // Without a target nothing is written: the folder may be about to be deleted.
        let suspect = self.view.suspect(false).filter(|_| !self.target.is_empty());
        self.last_run.note(&self.tally, suspect);
    }

    /// Loads a stored version under a name. False if its files have changed since the store's last scan.
    pub(super) fn send_load(&mut self, record: &ModelRecord, name: &ModelName) -> bool {
        let (Some(engine), Some(folder)) = (&self.engine, self.store.folder_of(record)) else {
            return false;
        };
        let model = self.names.translate(name);
        let stored = self.store.models().borrow().clone();
        if self.features.is_supported()
            && let Some(options) = self
                .features
                .models
                .for_load(&record.name, &stored, |draft| self.store.path(draft))
            && !engine.send(EngineCommand::ModelOptions {
                model: model.clone(),
                options,
            })
        {
            return false;
        }
        let folder = folder.to_string_lossy().into_owned();
        engine.send(EngineCommand::Load { model, folder })
    }

    pub(super) fn send_unload(&self, name: &ModelName) -> bool {
        let command = EngineCommand::Unload(self.names.translate(name));
        self.engine.as_ref().is_some_and(|engine| engine.send(command))
    }

    /// Unloads a model of the target. New requests wait for its next load instead of meeting the unload.
    pub(super) fn unload_for_reload(&mut self, model: &ModelName) -> bool {
        let is_sent = self.send_unload(model);
        if is_sent {
            self.view.loaded.remove(model);
            self.view.loading.insert(model.clone(), (0, 0));
        }
        is_sent
    }

    pub(super) fn on_loaded(&mut self, model: ModelName) {
        let version = self.loaded_versions.get(&model);
        if version.is_some_and(|record| self.store.folder_of(record).is_none()) {
            // It may have other weights than its digest says, and cached KV is found by that digest.
            tracing::warn!(%model, "the model's files changed while it was loaded: loading it again");
            self.unload_for_reload(&model);
            return;
        }
        self.prompts.forget(&model);
        tracing::info!(%model, "model loaded");
        self.view.loading.remove(&model);
        self.view.failed.remove(&model);
        self.view.loaded.insert(model.clone());
        self.resume_parked(&model);
        // The target may have changed while it loaded.
        self.reconcile();
        self.publish();
    }

    /// Has a model loaded again after its draft model changed, once no answer runs.
    fn follow_draft_models(&mut self, stored: &[ModelRecord]) {
        if self.engine.is_none() || !self.features.is_supported() {
            return;
        }
        let has_changed = |model: &ModelName| self.features.models.has_draft_changed(model, stored);
        self.view.failed.retain(|model, _| !has_changed(model));
        let outdated = self.view.loaded.iter().find(|model| has_changed(model)).cloned();
        if let Some(model) = outdated.filter(|_| self.sequences.len() == 0)
            && self.unload_for_reload(&model)
        {
            tracing::info!(%model, "reloading the model, because its draft model changed");
        }
    }
}
