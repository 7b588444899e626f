//! Makes the models in the engine follow the target and the store.

mod dormant;
mod loads;
mod names;
mod options;
mod room;
mod versions;

use std::collections::BTreeSet;
use std::sync::Arc;

use pomona_common::machine::report::EngineReport;
use pomona_common::protocol::engine::EngineEvent;
use pomona_common::{Class, Failure, ModelName, ModelRecord, Request, Task};
use pomona_node_decide::reload::Remedy;
use pomona_node_decide::turns::{Activity, Target, Turns};
use tokio::sync::watch;
use tokio::time::Instant;

use super::machine_now::MachineNow;
use super::process::EngineProcess;
use super::status::EngineStatus;
use super::view::EngineView;
use crate::store::{Store, Versions};
use dormant::DormantModels;
use loads::Loads;
use room::Room;
use versions::VersionChanges;

pub(crate) use options::ModelSettings;

pub(super) struct Models {
    turns: Turns,
    /// The last target of a coordinator.
    planned: Target,
    /// `None` before the first target.
    target_generation: Option<u64>,
    /// Whether this node has changed its target by itself since.
    has_left_plan: bool,
    /// Whether it asks for that target again, by reporting generation 0.
    awaits_plan: bool,
    /// Origin of the times in `turns`.
    started: Instant,
    loads: Loads,
    changes: VersionChanges,
    dormant: DormantModels,
}

/// The effect of an event about a model's second version.
pub(super) enum SecondOutcome {
    /// No such version was expected.
    Ignored,
    CanAnswer,
    CannotAnswer,
}

impl Models {
    pub(super) fn new(store: Store, settings: ModelSettings) -> Self {
        Self {
            turns: Turns::default(),
            planned: Target::new(),
            target_generation: None,
            has_left_plan: false,
            awaits_plan: false,
            started: Instant::now(),
            loads: Loads::new(store, settings),
            changes: VersionChanges::default(),
            dormant: DormantModels::default(),
        }
    }

    /// The models that are to be loaded now, or after others have had their turn.
    pub(super) fn target(&self) -> Target {
        self.turns.wanted()
    }

    pub(super) fn turns(&self) -> &Turns {
        &self.turns
    }

    /// Adopts a target, unless it is outdated. Returns whether it did.
    pub(super) fn set_target(&mut self, generation: u64, models: Target) -> bool {
        if self.target_generation == Some(u64::MAX) {
            return false;
        }
        self.target_generation = Some(generation);
        self.planned.clone_from(&models);
        self.awaits_plan = false;
        let has_left_plan = std::mem::take(&mut self.has_left_plan);
        match generation {
            // A lease has ended, so no model gets a further turn.
            u64::MAX => self.turns = Turns::default(),
            // The planner did not see the answers of models that it has not placed.
            _ if has_left_plan => self.turns.queue(models, self.started.elapsed()),
            _ => self.turns.follow(models, self.started.elapsed()),
        }
        self.forget_failures();
        true
    }

    /// Follows this node's own target until a coordinator's, which may have the same generation. False before the first
    /// target, and after the end of a lease. `class` is the urgency of the change.
    pub(super) fn set_own_target(&mut self, models: Target, class: Class, awaits_plan: bool) -> bool {
        if self.target_generation.is_none_or(|generation| generation == u64::MAX) {
            return false;
        }
        self.has_left_plan = true;
        self.awaits_plan |= awaits_plan;
        self.turns.queue_for(models, class, self.started.elapsed());
        true
    }

    /// Notes a request. Returns whether it brings back a planned model that this node had given up by itself.
    pub(super) fn on_request(&mut self, request: &Request) -> bool {
        let (model, now) = (&request.model, self.started.elapsed());
        // A standby copy runs no step, and so does not use its model.
        if matches!(request.task, Task::Copy { .. }) {
            return false;
        }

        self.turns.on_request(model, request, now);
        let returns = self.planned.contains(model) && !self.turns.admits(model);
        if returns {
            (self.has_left_plan, self.awaits_plan) = (false, false);
            self.turns.queue_for(self.planned.clone(), request.class, now);
        }
        self.loads.forget_old_failure(model) || returns
    }

    /// Notes a request that this node has taken. Returns whether it wakes a dormant model.
    pub(super) fn on_accepted(&mut self, request: &Request) -> bool {
        // Copies and stages are refused at once unless the model is in memory.
        if matches!(request.task, Task::Copy { .. } | Task::Stage(_)) {
            return false;
        }

        self.dormant.note_use(&request.model);
        self.dormant.wake(&request.model)
    }

    pub(super) fn dormant(&mut self) -> &mut DormantModels {
        &mut self.dormant
    }

    pub(super) fn free(&mut self, model: &ModelName, status: &EngineStatus, engine: &EngineProcess) {
        self.dormant.free(model, &mut self.loads, status, engine);
    }

    pub(super) fn forget_outdated_dormancy(&mut self, stored: &[ModelRecord]) {
        self.dormant.retain(self.turns.current(), stored, &self.loads);
    }

    /// Whether a model's next version has yet to be tested, or is taking its place.
    pub(super) fn is_updating(&self, model: &ModelName) -> bool {
        let has_next = self.stored_versions().borrow().get(model).is_some_and(|stored| stored.next.is_some());
        (has_next && !self.changes.test_loads().contains_key(model)) || self.changes.is_under_way(model)
    }

    /// Ends the turns that are over, and returns whether anything has changed. `activity` is also told whether the model
    /// is loaded.
    pub(super) fn advance_turns(&mut self, activity: impl Fn(&ModelName, bool) -> Activity) -> bool {
        let loaded = self.loads.loaded();
        self.turns.advance(self.started.elapsed(), |model| activity(model, loaded.contains(model)))
    }

    pub(super) fn loaded(&self) -> &BTreeSet<ModelName> {
        self.loads.loaded()
    }

    /// Whether a model's first version is being loaded.
    pub(super) fn is_loading(&self) -> bool {
        self.loads.is_loading()
    }

    pub(super) fn is_reloading(&self, model: &ModelName) -> bool {
        self.loads.is_reloading(model)
    }

    pub(super) fn is_any_reloading(&self) -> bool {
        self.loads.is_any_reloading()
    }

    pub(super) fn is_loading_second(&self) -> bool {
        self.changes.is_loading()
    }

    /// Whether requests for a model wait for its turn, its load or a change of version, which may take longer than a
    /// restart.
    pub(super) fn is_changing(&self, model: &ModelName) -> bool {
        let is_loading = !self.loads.is_untried(model) && !self.loads.is_settled(model);
        is_loading
            || !self.turns.is_open(model)
            || self.changes.is_under_way(model)
            || (self.is_reloading(model) && self.is_loading())
    }

    /// Why a new request is refused, if it is.
    pub(super) fn refusal_of(&self, request: &Request) -> Option<Failure> {
        let model = &request.model;
        if !self.turns.admits(model) && (self.turns.takes(request) || request.hints.awaits_place) {
            return None;
        }
        // It has a target already, and would only wait here.
        if request.seek.is_optional() && self.turns.in_the_way(model).is_some() && !self.turns.takes(request)
        {
            return Some(Failure::not_loaded(model, "it waits for its turn on this node"));
        }
        if request.seek.is_optional() && self.dormant.contains(model) {
            return Some(Failure::not_loaded(model, "it is dormant on this node"));
        }
        self.refusal(model)
    }

    pub(super) fn has_failed_lately(&self, model: &ModelName) -> bool {
        self.loads.failed_lately().contains(model)
    }

    /// Why requests for a model are refused, if they are.
    pub(super) fn refusal(&self, model: &ModelName) -> Option<Failure> {
        let detail = if self.turns.admits(model) {
            self.loads.failure(model)?
        } else {
            "it is not placed on this node"
        };
        Some(Failure::not_loaded(model, detail))
    }

    pub(super) fn name_in_engine(&self, model: &ModelName) -> ModelName {
        self.loads.name_in_engine(model)
    }

    /// The engine's name of the version that answers a request, which keeps that version loaded. `None` if the request
    /// has to wait.
    pub(super) fn use_version_for(&mut self, request: &Request) -> Option<ModelName> {
        let Request { model, digests, .. } = request;
        if !self.turns.takes(request) {
            return None;
        }
        // A canary names no weights.
        let is_serving = self
            .loads
            .serving(model)
            .is_some_and(|serving| digests.weights.is_empty() || serving.digests.loads_like(digests));
        if is_serving {
            return (!self.changes.holds_back(model)).then(|| self.name_in_engine(model));
        }
        let has_second = self.changes.use_second(model, digests);
        has_second.then(|| self.name_in_engine(&model.next_version()))
    }

    /// The engine's name of a request's model, if that version serves from memory and is to stay.
    pub(super) fn serving_name(&self, Request { model, digests, .. }: &Request) -> Option<ModelName> {
        let is_serving = self.loads.serving(model).is_some_and(|serving| serving.digests.loads_like(digests));
        let stays =
            self.turns.is_open(model) && !self.dormant.contains(model) && !self.changes.holds_back(model);
        (is_serving && stays).then(|| self.name_in_engine(model))
    }

    /// Whether the engine was told to load other weights under this name.
    pub(super) fn has_other_weights(&self, model: &ModelName, weights: &str) -> bool {
        let requested = self.loads.requested(model);
        requested.is_some_and(|record| record.digests.weights != weights)
    }

    /// The model that an engine most likely dies of. Those that work go first if `by_work` is set.
    pub(super) fn suspect(&self, report: Option<&EngineReport>, by_work: bool) -> Option<&ModelName> {
        self.loads.suspect(report, by_work)
    }

    pub(super) fn stored_models(&self) -> Arc<Vec<ModelRecord>> {
        self.loads.stored()
    }

    pub(super) fn stored_versions(&self) -> watch::Receiver<Arc<Versions>> {
        self.loads.store().versions()
    }

    /// Has a model loaded again after its draft model changed, once no answer runs.
    pub(super) fn follow_drafts(&mut self, stored: &[ModelRecord], is_idle: bool, engine: &EngineProcess) {
        self.loads.follow_drafts(stored, is_idle, engine);
    }

    /// Unloads and loads models to match the target.
    pub(super) fn follow_target(&mut self, stored: &[ModelRecord], engine: &EngineProcess) {
        // Unloads first, so that a new model is checked against the memory that it will have.
        self.loads.unload_all_but(self.turns.current(), engine);
        self.dormant.send_reserves(&self.loads, engine);
        // Missing models come from other nodes; the next tick checks again.
        for record in stored {
            let model = &record.name;
            // A spoiled version had room beside the second one.
            let has_room = !self.changes.has_second(model) || self.is_reloading(model);
            let is_wanted = self.turns.current().contains(model) && !self.dormant.contains(model);
            if is_wanted && self.loads.is_untried(model) && has_room {
                self.turns.on_load(model, self.started.elapsed());
                self.loads.load(record, engine);
            }
        }
    }

    /// Forgets the test loads of versions that are not stored as the next one any more.
    pub(super) fn forget_outdated_tests(&mut self, stored: &Versions) {
        self.changes.forget_outdated_tests(stored);
    }

    pub(super) fn with_second_version(&self) -> Vec<ModelName> {
        self.changes.with_second()
    }

    /// Keeps a model's second version, unloads it, or lets it serve. Returns whether it serves from now on.
    pub(super) fn manage_second(
        &mut self,
        model: &ModelName,
        stored: &Versions,
        running: &[&Request],
        engine: &EngineProcess,
    ) -> bool {
        let is_wanted = self.turns.current().contains(model);
        self.changes.manage_second(model, stored.get(model), is_wanted, running, &mut self.loads, engine)
    }

    /// Advances the versions that wait for their load. Returns the models of those that were withdrawn, which hold no
    /// requests back any more.
    pub(super) fn load_waiting_versions(
        &mut self,
        stored: &Versions,
        running: &[&Request],
        status: &EngineStatus,
        machine: &MachineNow,
        engine: &EngineProcess,
    ) -> Vec<ModelName> {
        self.changes.release_withheld(self.turns.current(), &self.loads);
        let room = Room { status, machine };
        self.changes.load_waiting(stored, self.turns.current(), running, &room, &mut self.loads, engine)
    }

    /// Has the store replace the versions whose successors are due.
    pub(super) fn promote_due(&self, stored: &Versions, catalogue: &[ModelRecord]) {
        // Before the first target the saved catalogue may not be read yet.
        if self.target_generation.is_none() {
            return;
        }
        for (model, versions) in stored {
            let listed = catalogue.iter().find(|listed| listed.name == *model);
            let is_wanted = self.turns.current().contains(model);
            if self.changes.is_promotion_due(model, versions, listed, is_wanted) {
                self.loads.store().promote(model);
            }
        }
    }

    /// Gives an event the node's names. Reports lose the models that drain, so that coordinators prefer other nodes.
    pub(super) fn translate_event(&self, event: &mut EngineEvent) {
        self.loads.translate_event(event);
        if let EngineEvent::Report(readings) = event {
            readings.report.models.retain(|model, _| !self.changes.is_draining(model));
        }
    }

    /// Returns whether the progress is that of a load under way.
    pub(super) fn on_loading(&mut self, model: &ModelName, done: u64, total: u64) -> bool {
        self.loads.on_loading(model, done, total)
    }

    /// Returns whether the model answers from now on.
    pub(super) fn on_loaded(&mut self, model: &ModelName, engine: &EngineProcess) -> bool {
        self.turns.on_loaded(model, self.started.elapsed());
        self.loads.on_loaded(model, engine)
    }

    pub(super) fn on_load_failed(&mut self, model: ModelName, reason: String) {
        self.loads.on_failed(model, reason);
    }

    pub(super) fn on_spoiled(&mut self, model: &ModelName) -> Remedy {
        self.loads.on_spoiled(model)
    }

    pub(super) fn on_unloaded(&mut self, model: &ModelName) {
        self.loads.on_unloaded(model);
    }

    /// The model whose second version an event concerns: its load, its test request or its unload.
    pub(super) fn second_version_in(&self, event: &EngineEvent) -> Option<ModelName> {
        match event {
            EngineEvent::Loaded { model }
            | EngineEvent::LoadFailed { model, .. }
            | EngineEvent::Unloaded(model) => model.next_version_of(),
            EngineEvent::Sequence { sequence, .. } => self.changes.tested_by(*sequence),
            _ => None,
        }
    }

    /// Handles an event for which [`Self::second_version_in`] has named this model. `sequence` is an unused number.
    pub(super) fn on_second_event(
        &mut self,
        model: &ModelName,
        event: &EngineEvent,
        sequence: u64,
        engine: &EngineProcess,
    ) -> SecondOutcome {
        if !self.changes.has_second(model) {
            SecondOutcome::Ignored
        } else if self.changes.on_event(model, event, sequence, &self.loads, engine) {
            SecondOutcome::CanAnswer
        } else {
            SecondOutcome::CannotAnswer
        }
    }

    pub(super) fn on_report(&mut self) {
        self.dormant.on_report(&self.loads);
    }

    pub(super) fn on_engine_exit(&mut self) {
        self.dormant.on_engine_exit();
        self.loads.on_engine_exit();
        self.changes.on_engine_exit();
    }

    pub(super) fn forget_failures(&mut self) {
        self.loads.forget_failures();
    }

    /// Forgets failures of versions that left the store, so that repaired folders are tried again.
    pub(super) fn forget_outdated_failures(&mut self) {
        self.loads.forget_outdated_failures();
    }

    pub(super) fn describe(&self, view: &mut EngineView) {
        view.generation = self.target_generation.filter(|_| !self.awaits_plan).unwrap_or(0);
        view.wanted = self.target();
        view.wanted.retain(|model| self.turns.admits(model));
        view.closed =
            self.loaded().iter().filter(|model| self.turns.in_the_way(model).is_some()).cloned().collect();
        view.uses = self.turns.uses(self.started.elapsed());
        self.loads.describe(view);
        view.test_loads.clone_from(self.changes.test_loads());
        let serving = self.loaded().iter().filter_map(|model| self.loads.serving(model));
        view.loaded_versions = serving.chain(self.changes.loaded()).cloned().collect();
        self.dormant.describe(view);
    }
}
