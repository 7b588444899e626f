//! Tests the next versions of models, and changes the engine over to them. `version_change` decides the steps.

use std::collections::BTreeMap;

use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};
use pomona_common::model_versions::{ModelVersion, ModelVersions, TestLoad};
use pomona_common::protocol::engine::EngineEvent;
use pomona_common::{Class, Generation, ModelDigests, ModelName, ModelRecord};
use pomona_node_decide::version_change::{
    AGENT_CONTEXT, SecondRole, SecondStep, SecondVersion, WaitingStep, WaitingVersion,
};
use tokio::time::Instant;

use super::Actor;
use crate::supervisor::engine_names::EngineNames;

/// The changes of version that are under way in the running engine, by model.
#[derive(Debug, Default)]
pub(super) struct VersionChanges {
    second: BTreeMap<ModelName, Second>,
    waiting: BTreeMap<ModelName, Waiting>,
    /// Outcomes of test loads that are withheld until the serving version is back.
    withheld: BTreeMap<ModelName, (ModelRecord, TestLoad)>,
}

#[derive(Debug)]
struct Second {
    record: ModelRecord,
    state: SecondState,
    /// Whether the serving version was unloaded for it.
    is_alone: bool,
    since: Instant,
    used: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SecondState {
    Loading,
    Loaded,
    Unloading,
}

#[derive(Debug)]
struct Waiting {
    record: ModelRecord,
    is_test: bool,
    since: Instant,
    is_draining: bool,
    has_failed_beside: bool,
}

impl VersionChanges {
    /// Whether new requests for the serving version are held. Without a test it does not return, so they run.
    pub(super) fn holds_back(&self, model: &ModelName) -> bool {
        let waiting = self.waiting.get(model);
        waiting.is_some_and(|waiting| waiting.is_draining && waiting.is_test)
    }

    pub(super) fn is_draining(&self, model: &ModelName) -> bool {
        self.waiting.get(model).is_some_and(|waiting| waiting.is_draining)
    }

    /// Whether parked requests wait for a change, which may take longer than a restart.
    pub(super) fn is_under_way(&self, model: &ModelName) -> bool {
        self.waiting.contains_key(model) || self.withheld.contains_key(model) || self.has_second(model)
    }

    pub(super) fn has_second(&self, model: &ModelName) -> bool {
        self.second.contains_key(model)
    }

    pub(super) fn is_loading(&self) -> bool {
        self.second
            .values()
            .any(|second| second.state == SecondState::Loading)
    }

    /// The loaded second versions.
    pub(super) fn loaded(&self) -> impl Iterator<Item = &ModelRecord> {
        let loaded = self
            .second
            .values()
            .filter(|second| second.state == SecondState::Loaded);
        loaded.map(|second| &second.record)
    }

    /// Whether a second version can answer a request, which keeps it loaded.
    pub(super) fn use_second(&mut self, model: &ModelName, digests: &ModelDigests) -> bool {
        let second = self.second.get_mut(model).filter(|second| {
            second.state == SecondState::Loaded
                && !second.is_alone
                && second.record.digests.loads_like(digests)
        });
        second.map(|second| second.used = Instant::now()).is_some()
    }
}

impl Actor {
    pub(super) fn change_versions(&mut self) {
        let stored = self.store.versions().borrow().clone();
        self.view.test_loads.retain(|model, (tested, _)| {
            let next = stored.get(model).and_then(|versions| versions.next.as_ref());
            next.is_some_and(|next| next.record == *tested)
        });
        for model in Vec::from_iter(self.changes.second.keys().cloned()) {
            self.manage_second(&model, stored.get(&model));
        }
        let (loaded, failed, target) = (&self.view.loaded, &self.view.failed, &self.target);
        let is_back = |model: &ModelName| {
            loaded.contains(model) || failed.contains_key(model) || !target.contains(model)
        };
        let due = self.changes.withheld.extract_if(.., |model, _| is_back(model));
        self.view.test_loads.extend(due);
        let mut waiting = std::mem::take(&mut self.changes.waiting);
        for (model, versions) in stored.iter() {
            if let Some(record) = self.version_to_load(model, versions) {
                let before = waiting.remove(model).filter(|before| before.record == *record);
                self.load_version(
                    record,
                    versions.next.as_ref().is_some_and(|next| next.record == *record),
                    before,
                );
            }
            self.promote_if_due(model, versions);
        }
        // A withdrawn version holds nothing back any more.
        for model in waiting.keys() {
            self.resume_parked(model);
        }
    }

    fn manage_second(&mut self, model: &ModelName, stored: Option<&ModelVersions>) {
        let Some(second) = self
            .changes
            .second
            .get_mut(model)
            .filter(|second| second.state == SecondState::Loaded)
        else {
            return;
        };
        let digests = &second.record.digests;
        if self
            .sequences
            .any_with_engine(|one| one.model == *model && one.digests.loads_like(digests))
        {
            second.used = Instant::now();
        }
        let is_this = |version: &Option<ModelVersion>| {
            version
                .as_ref()
                .is_some_and(|version| version.record.digests.loads_like(digests))
        };
        let role = match stored {
            Some(stored) if is_this(&stored.current) => SecondRole::Current,
            Some(stored) if is_this(&stored.next) => SecondRole::Next,
            _ => SecondRole::Replaced,
        };
        let version = SecondVersion {
            role,
            idle_for: second.used.elapsed(),
            age: second.since.elapsed(),
        };
        let serving = self
            .loaded_versions
            .get_mut(model)
            .filter(|_| self.view.loaded.contains(model));
        let is_outdated = serving
            .as_ref()
            .is_some_and(|serving| !serving.digests.loads_like(digests));
        let step = match second.is_alone || !self.target.contains(model) {
            true => SecondStep::Unload,
            false => version.step(is_outdated),
        };
        match (step, serving) {
            (SecondStep::Swap, Some(serving)) => {
                tracing::info!(%model, "the new version serves, and running answers finish on the old one");
                std::mem::swap(serving, &mut second.record);
                (second.since, second.used) = (Instant::now(), Instant::now());
                self.names.exchange(model);
                self.prompts.forget(model);
                self.resume_parked(model);
            }
            (SecondStep::Unload, _) => self.unload_second(model),
            _ => {}
        }
    }

    fn unload_second(&mut self, model: &ModelName) {
        if self.send_unload(&model.next_version())
            && let Some(second) = self.changes.second.get_mut(model)
        {
            second.state = SecondState::Unloading;
        }
    }

    /// The current version if another one serves, else a next version that has not been tested.
    fn version_to_load<'a>(
        &mut self,
        model: &ModelName,
        stored: &'a ModelVersions,
    ) -> Option<&'a ModelRecord> {
        let is_loaded = self.view.loaded.contains(model);
        let is_settled = is_loaded || self.view.failed.contains_key(model);
        if self.engine.is_none() || !self.target.contains(model) || !is_settled {
            return None;
        }
        let serving = self.loaded_versions.get(model).filter(|_| is_loaded);
        let is_serving =
            |record: &ModelRecord| serving.is_some_and(|serving| serving.digests.loads_like(&record.digests));
        let current = &stored.current.as_ref()?.record;
        if is_loaded && !is_serving(current) {
            return Some(current);
        }
        let next = &stored.next.as_ref()?.record;
        if self.view.test_loads.contains_key(model) {
            return None;
        }
        if is_serving(next) || self.changes.use_second(model, &next.digests) {
            self.view
                .test_loads
                .insert(model.clone(), (next.clone(), TestLoad::Passed));
            return None;
        }
        Some(next)
    }

    fn load_version(&mut self, record: &ModelRecord, is_test: bool, before: Option<Waiting>) {
        let model = &record.name;
        let mut waiting = before.unwrap_or_else(|| Waiting {
            record: record.clone(),
            is_test,
            since: Instant::now(),
            is_draining: false,
            has_failed_beside: false,
        });
        let is_loaded = self.view.loaded.contains(model);
        let version = WaitingVersion {
            is_test,
            fits_beside: !is_loaded || (!waiting.has_failed_beside && self.fits_beside(record)),
            is_answering: self
                .sequences
                .any_with_engine(|one: &Generation| one.model == *model && one.class != Class::Batch),
            waited: waiting.since.elapsed(),
        };
        // The engine has room for one further version.
        let step = if self.changes.has_second(model) {
            WaitingStep::Wait
        } else {
            version.step()
        };
        waiting.is_draining = step == WaitingStep::Drain;
        match step {
            WaitingStep::LoadBeside => self.load_second(record, false),
            WaitingStep::UnloadFirst if self.unload_for_reload(model) && is_test => {
                self.load_second(record, true)
            }
            WaitingStep::UnloadFirst | WaitingStep::Wait | WaitingStep::Drain => {}
        }
        self.changes.waiting.insert(model.clone(), waiting);
    }

    fn load_second(&mut self, record: &ModelRecord, is_alone: bool) {
        if self.send_load(record, &record.name.next_version()) {
            tracing::info!(model = %record.name, is_alone, "loading another version of the model");
            let second = Second {
                record: record.clone(),
                state: SecondState::Loading,
                is_alone,
                since: Instant::now(),
                used: Instant::now(),
            };
            self.changes.second.insert(record.name.clone(), second);
        }
    }

    /// Whether a version fits beside the loaded models, and leaves an agent its context.
    fn fits_beside(&self, record: &ModelRecord) -> bool {
        let (Some(report), Some(memory)) = (&self.view.report, pomona_probe::usable_memory()) else {
            return false;
        };
        let backend = report.build.backend.as_str();
        let bytes_of = |version: &ModelRecord| match backend {
            "cpu" => version.dequantized_bytes,
            _ => version.weight_bytes,
        };
        let need = bytes_of(record);
        let gpu = self.view.capacity.gpu_limit.map(|bytes| match backend {
            "cuda" => GpuLimit::Dedicated(bytes),
            _ => GpuLimit::Unified(bytes),
        });
        // The report lacks a model that drains, or that has only just loaded.
        let loaded = self.view.loaded.iter().filter_map(|model| {
            let reported = report.models.get(model).map(|one| one.weight_bytes);
            reported.or_else(|| self.loaded_versions.get(model).map(bytes_of))
        });
        let weights = loaded.fold(need, u64::saturating_add);
        let kv = match self.view.capacity.is_automatic {
            true => record
                .kv_bytes_per_token
                .saturating_mul(record.context.min(AGENT_CONTEXT).into()),
            false => self.knobs.kv_budget_bytes,
        };
        let available = self.machine.memory_available().unwrap_or(u64::MAX);
        MemoryBudget::for_machine(memory, gpu, weights).kv >= kv.max(1)
            && need <= available.saturating_add(self.view.capacity.evictable())
            && !self.machine.is_short_of_memory()
    }

    /// Replaces the stored version once the catalogue has the next one. Without a catalogue, the test load decides.
    fn promote_if_due(&self, model: &ModelName, stored: &ModelVersions) {
        // Before the first target the saved catalogue may not be read yet.
        let Some(next) = stored.next.as_ref().filter(|_| self.has_target) else {
            return;
        };
        let catalogue = self.instructions.borrow().catalogue.clone();
        let listed = catalogue.iter().find(|listed| listed.name == *model);
        let is_due = listed.is_none_or(|listed| listed.digests == next.record.digests);
        let is_tested = match self.view.test_loads.get(model) {
            Some((_, outcome)) => *outcome == TestLoad::Passed,
            None => stored.current.is_none() || (listed.is_some() && !self.target.contains(model)),
        };
        if is_due && is_tested {
            self.store.promote(model);
        }
    }

    /// Handles an event about a second version. Returns false for any other event.
    pub(super) fn on_second_event(&mut self, event: &EngineEvent) -> bool {
        let (EngineEvent::Loaded { model }
        | EngineEvent::LoadFailed { model, .. }
        | EngineEvent::Unloaded(model)) = event
        else {
            return false;
        };
        let Some(model) = model.next_version_of() else {
            return false;
        };
        let Some(mut second) = self.changes.second.remove(&model) else {
            return true;
        };
        match event {
            EngineEvent::LoadFailed { reason, .. } => self.on_second_failed(second, reason),
            EngineEvent::Loaded { .. } => {
                let is_intact = self.store.folder_of(&second.record).is_some();
                if is_intact {
                    self.record_test_load(&second, TestLoad::Passed);
                }
                (second.state, second.used) = (SecondState::Loaded, Instant::now());
                self.changes.second.insert(model.clone(), second);
                match is_intact {
                    true => self.resume_parked(&model),
                    false => self.unload_second(&model),
                }
            }
            _ => {}
        }
        self.reconcile();
        self.publish();
        true
    }

    fn on_second_failed(&mut self, second: Second, reason: &str) {
        let model = &second.record.name;
        tracing::error!(%model, reason, "failed to load the model's new version");
        if let Some(waiting) = self.changes.waiting.get_mut(model) {
            waiting.has_failed_beside = true;
        }
        self.record_test_load(&second, TestLoad::failed(reason));
    }

    fn record_test_load(&mut self, second: &Second, outcome: TestLoad) {
        let outcomes = match second.is_alone {
            true => &mut self.changes.withheld,
            false => &mut self.view.test_loads,
        };
        outcomes.insert(second.record.name.clone(), (second.record.clone(), outcome));
    }

    /// Forgets an engine's versions. One that was being loaded counts as failed, so that it ends no further engine.
    pub(super) fn forget_versions(&mut self) {
        let changes = std::mem::take(&mut self.changes);
        self.view.test_loads.extend(changes.withheld);
        for (model, second) in changes.second {
            if second.state == SecondState::Loading {
                let outcome = TestLoad::failed("the engine ended while it loaded this version");
                self.view.test_loads.insert(model, (second.record, outcome));
            }
        }
        self.names = EngineNames::default();
    }
}
