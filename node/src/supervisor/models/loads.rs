//! Sends loads and unloads to the engine, and tracks the version that serves each model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pomona_common::machine::report::EngineReport;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::{ModelName, ModelRecord};
use pomona_node_decide::reload::{Reloads, Remedy};
use tokio::time::Instant;

use super::names::EngineNames;
use super::options::ModelSettings;
use crate::store::Store;
use crate::supervisor::process::EngineProcess;
use crate::supervisor::view::EngineView;

/// Time after a failed load for which the model displaces no other. The cause may pass, such as a lack of memory.
const FAILURE_MEMORY: Duration = Duration::from_mins(5);

pub(super) struct Loads {
    store: Store,
    settings: ModelSettings,
    names: EngineNames,
    /// The version that the engine was last told to load under each model's name.
    requested: BTreeMap<ModelName, ModelRecord>,
    loaded: BTreeSet<ModelName>,
    /// Bytes of weights read, and in all (0 when not known yet).
    loading: BTreeMap<ModelName, (u64, u64)>,
    /// Models that could not be loaded, and why.
    failed: BTreeMap<ModelName, String>,
    /// When loads failed. It outlasts `failed`, which every new target clears.
    failed_at: BTreeMap<ModelName, Instant>,
    /// Reloads of models whose weights were spoiled, with times since `started`.
    reloads: BTreeMap<ModelName, Reloads>,
    /// Those of them that are not back yet, or are given up.
    reloading: BTreeSet<ModelName>,
    started: Instant,
}

impl Loads {
    pub(super) fn new(store: Store, settings: ModelSettings) -> Self {
        Self {
            store,
            settings,
            names: EngineNames::default(),
            requested: BTreeMap::new(),
            loaded: BTreeSet::new(),
            loading: BTreeMap::new(),
            failed: BTreeMap::new(),
            failed_at: BTreeMap::new(),
            reloads: BTreeMap::new(),
            reloading: BTreeSet::new(),
            started: Instant::now(),
        }
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    pub(super) fn stored(&self) -> Arc<Vec<ModelRecord>> {
        self.store.models().borrow().clone()
    }

    pub(super) fn loaded(&self) -> &BTreeSet<ModelName> {
        &self.loaded
    }

    pub(super) fn is_loading(&self) -> bool {
        !self.loading.is_empty()
    }

    /// Whether a model is not back yet after its weights were spoiled.
    pub(super) fn is_reloading(&self, model: &ModelName) -> bool {
        self.reloading.contains(model)
    }

    pub(super) fn is_any_reloading(&self) -> bool {
        !self.reloading.is_empty()
    }

    pub(super) fn failure(&self, model: &ModelName) -> Option<&str> {
        self.failed.get(model).map(String::as_str)
    }

    /// The models that would probably fail again.
    pub(super) fn failed_lately(&self) -> BTreeSet<ModelName> {
        let recent = self.failed_at.iter().filter(|(_, at)| at.elapsed() < FAILURE_MEMORY);
        recent.map(|(model, _)| model).chain(self.failed.keys()).cloned().collect()
    }

    /// Whether the model's load has ended, well or not.
    pub(super) fn is_settled(&self, model: &ModelName) -> bool {
        self.loaded.contains(model) || self.failed.contains_key(model)
    }

    pub(super) fn is_untried(&self, model: &ModelName) -> bool {
        !self.is_settled(model) && !self.loading.contains_key(model)
    }

    pub(super) fn requested(&self, model: &ModelName) -> Option<&ModelRecord> {
        self.requested.get(model)
    }

    /// The version that answers under the model's name.
    pub(super) fn serving(&self, model: &ModelName) -> Option<&ModelRecord> {
        self.requested(model).filter(|_| self.loaded.contains(model))
    }

    pub(super) fn name_in_engine(&self, name: &ModelName) -> ModelName {
        self.names.translate(name)
    }

    pub(super) fn translate_event(&self, event: &mut EngineEvent) {
        self.names.translate_event(event);
    }

    /// The model that an engine most likely died of: the one being loaded, because it grew last, else the heaviest of
    /// those that work (with `by_work`) or at least are loaded.
    pub(super) fn suspect(&self, report: Option<&EngineReport>, by_work: bool) -> Option<&ModelName> {
        for (model, (_, total)) in &self.loading {
            if *total > 0 {
                return Some(model);
            }
        }
        let heaviest = self.loaded.iter().max_by_key(|name| {
            let model = report.and_then(|report| report.models.get(*name));
            let works = by_work && model.is_some_and(|model| model.running + model.waiting > 0);
            (works, model.map_or(0, |model| model.weight_bytes))
        });
        // The first part of a load is not reported.
        heaviest.or_else(|| self.loading.keys().next())
    }

    /// Loads a version to serve its model.
    pub(super) fn load(&mut self, record: &ModelRecord, engine: &EngineProcess) {
        if self.send_load(record, &record.name, engine) {
            self.loading.insert(record.name.clone(), (0, 0));
            self.requested.insert(record.name.clone(), record.clone());
        }
    }

    /// Loads a stored version under a name. False if its files have changed since the store's last scan.
    pub(super) fn send_load(
        &mut self,
        record: &ModelRecord,
        name: &ModelName,
        engine: &EngineProcess,
    ) -> bool {
        let Some(folder) = self.store.folder_of(record) else {
            return false;
        };
        let model = self.names.translate(name);
        let stored = self.stored();
        let options = self.settings.for_load(&record.name, &stored, |draft| self.store.path(draft));
        let folder = folder.to_string_lossy().into_owned();
        engine.send(EngineCommand::Load { model, folder, options })
    }

    pub(super) fn send_unload(&self, name: &ModelName, engine: &EngineProcess) -> bool {
        engine.send(EngineCommand::Unload(self.names.translate(name)))
    }

    pub(super) fn unload_all_but(&self, target: &BTreeSet<ModelName>, engine: &EngineProcess) {
        for model in self.loaded.iter().chain(self.loading.keys()) {
            if !target.contains(model) {
                self.send_unload(model, engine);
            }
        }
    }

    /// Unloads a model of the target. New requests wait for its next load instead of meeting the unload.
    pub(super) fn unload_for_reload(&mut self, model: &ModelName, engine: &EngineProcess) -> bool {
        let is_sent = self.send_unload(model, engine);
        if is_sent {
            self.loaded.remove(model);
            self.loading.insert(model.clone(), (0, 0));
        }
        is_sent
    }

    /// Exchanges the serving version with the second one. False if none serves.
    pub(super) fn swap(&mut self, model: &ModelName, second: &mut ModelRecord) -> bool {
        let Some(serving) = self.requested.get_mut(model).filter(|_| self.loaded.contains(model)) else {
            return false;
        };
        std::mem::swap(serving, second);
        self.names.exchange(model);
        true
    }

    pub(super) fn follow_drafts(&mut self, stored: &[ModelRecord], is_idle: bool, engine: &EngineProcess) {
        if !engine.is_mlx() {
            return;
        }
        let settings = &self.settings;
        self.failed.retain(|model, _| !settings.has_draft_changed(model, stored));
        let outdated = self.loaded.iter().find(|model| settings.has_draft_changed(model, stored));
        if let Some(model) = outdated.cloned()
            && is_idle
            && self.unload_for_reload(&model, engine)
        {
            tracing::info!(%model, "reloading the model, because its draft model changed");
        }
    }

    pub(super) fn on_loading(&mut self, model: &ModelName, done: u64, total: u64) -> bool {
        let Some(progress) = self.loading.get_mut(model) else {
            return false;
        };
        *progress = (done, total);
        true
    }

    pub(super) fn on_loaded(&mut self, model: &ModelName, engine: &EngineProcess) -> bool {
        let version = self.requested.get(model);
        if version.is_some_and(|record| self.store.folder_of(record).is_none()) {
            // It may have other weights than its digest says, and cached KV is found by that digest.
            tracing::warn!(%model, "the model's files changed while it was loaded: loading it again");
            self.unload_for_reload(model, engine);
            return false;
        }
        tracing::info!(%model, "model loaded");
        self.loading.remove(model);
        self.failed.remove(model);
        self.failed_at.remove(model);
        self.reloading.remove(model);
        self.loaded.insert(model.clone());
        true
    }

    pub(super) fn on_failed(&mut self, model: ModelName, reason: String) {
        self.loading.remove(&model);
        self.failed_at.insert(model.clone(), Instant::now());
        self.failed.insert(model, reason);
    }

    /// Holds the requests of a model that the engine is about to unload for its wrong numbers.
    pub(super) fn on_spoiled(&mut self, model: &ModelName) -> Remedy {
        self.loaded.remove(model);
        self.reloading.insert(model.clone());
        self.loading.insert(model.clone(), (0, 0));
        self.reloads.entry(model.clone()).or_default().note_failure(self.started.elapsed())
    }

    pub(super) fn on_unloaded(&mut self, model: &ModelName) {
        self.loaded.remove(model);
        self.loading.remove(model);
    }

    pub(super) fn on_engine_exit(&mut self) {
        self.loaded.clear();
        self.loading.clear();
        self.names = EngineNames::default();
    }

    /// Keeps those of spoiled models: every new target would otherwise load them again.
    pub(super) fn forget_failures(&mut self) {
        let now = self.started.elapsed();
        self.reloads.retain(|_, reloads| reloads.has_recent_failure(now));
        self.reloading.retain(|model| self.reloads.contains_key(model));
        self.failed.retain(|model, _| self.reloading.contains(model));
    }

    /// Lets a requested model be loaded again if its failure is old, and returns whether it was. Spoiled weights have
    /// their own rule.
    pub(super) fn forget_old_failure(&mut self, model: &ModelName) -> bool {
        let is_old = self.failed_at.get(model).is_some_and(|at| at.elapsed() >= FAILURE_MEMORY);
        is_old && !self.reloading.contains(model) && self.failed.remove(model).is_some()
    }

    pub(super) fn forget_outdated_failures(&mut self) {
        let stored = self.stored();
        let is_unchanged = |model: &ModelName| {
            let failed = self.requested.get(model);
            stored.iter().any(|record| {
                record.name == *model && failed.is_none_or(|failed| failed.digests == record.digests)
            })
        };
        self.failed.retain(|model, _| is_unchanged(model));
        self.failed_at.retain(|model, _| is_unchanged(model));
        self.reloads.retain(|model, _| is_unchanged(model));
        self.reloading.retain(|model| is_unchanged(model));
    }

    pub(super) fn describe(&self, view: &mut EngineView) {
        view.loaded.clone_from(&self.loaded);
        view.loading.clone_from(&self.loading);
        view.failed.clone_from(&self.failed);
        view.failed_loads = self.failed_lately();
    }
}

#[cfg(test)]
mod tests {
    use pomona_cluster_config::Config;
    use tokio::task::JoinSet;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn empty(folder: &std::path::Path, tasks: &mut JoinSet<()>) -> Loads {
        let store = Store::open(folder.to_owned(), tasks, CancellationToken::new());
        let config = Config::load("", &BTreeMap::<String, String>::new()).unwrap();
        Loads::new(store, ModelSettings::new(&config))
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_load_refuses_no_other_model_and_does_not_outlast_a_new_target() {
        let (folder, mut tasks) = (tempfile::tempdir().unwrap(), JoinSet::new());
        let mut loads = empty(folder.path(), &mut tasks);
        let [failed, other] = ["a", "b"].map(|name| name.parse::<ModelName>().unwrap());

        loads.on_failed(failed.clone(), "no memory".to_owned());
        assert_eq!((loads.failure(&failed), loads.failure(&other)), (Some("no memory"), None));
        assert!(!loads.is_untried(&failed) && loads.is_untried(&other));

        loads.forget_failures();
        assert!(loads.failure(&failed).is_none() && loads.is_untried(&failed));
        assert_eq!(loads.failed_lately(), BTreeSet::from([failed]));

        tokio::time::advance(FAILURE_MEMORY).await;
        assert!(loads.failed_lately().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_tries_a_failed_load_again_after_some_minutes_but_no_spoiled_model() {
        let (folder, mut tasks) = (tempfile::tempdir().unwrap(), JoinSet::new());
        let mut loads = empty(folder.path(), &mut tasks);
        let [failed, spoiled] = ["a", "b"].map(|name| name.parse::<ModelName>().unwrap());
        loads.on_spoiled(&spoiled);
        for model in [&failed, &spoiled] {
            loads.on_failed(model.clone(), "no memory".to_owned());
        }
        assert!(!loads.forget_old_failure(&failed));

        tokio::time::advance(FAILURE_MEMORY).await;
        assert!(loads.forget_old_failure(&failed) && loads.is_untried(&failed));
        assert!(!loads.forget_old_failure(&spoiled));
    }
}
