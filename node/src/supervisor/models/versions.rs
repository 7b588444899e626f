//! Tests the next versions of models, and changes the engine over to them. `version_change` decides the steps.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::model_versions::{ModelVersion, ModelVersions, TestLoad};
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::{Class, Failure, GenerationEvent, ModelDigests, ModelName, ModelRecord, Request};
use pomona_node_decide::version_change::{
    MAX_DRAIN, SecondRole, SecondStep, SecondVersion, WaitingStep, WaitingVersion,
};
use tokio::time::Instant;

use super::loads::Loads;
use super::room::Room;
use crate::store::Versions;
use crate::supervisor::process::EngineProcess;
use crate::supervisor::view::TestLoads;

/// The changes of version that are under way in the running engine, and the outcomes of test loads, by model.
#[derive(Debug, Default)]
pub(super) struct VersionChanges {
    second: BTreeMap<ModelName, Second>,
    waiting: BTreeMap<ModelName, Waiting>,
    test_loads: TestLoads,
    /// Outcomes that are withheld until the serving version is back.
    withheld: TestLoads,
}

#[derive(Debug)]
struct Second {
    record: ModelRecord,
    state: SecondState,
    /// Whether it was loaded as the next version.
    is_test: bool,
    /// Whether the serving version was unloaded for it.
    is_alone: bool,
    since: Instant,
    used: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SecondState {
    Loading,
    /// A loaded next version has yet to answer a request with this number. A busy engine gets it again.
    Testing {
        sequence: u64,
        is_sent: bool,
    },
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
        self.second.values().any(Second::is_unproven)
    }

    /// The model whose next version has a test request with this number.
    pub(super) fn tested_by(&self, number: u64) -> Option<ModelName> {
        let has_it = |second: &&Second| matches!(second.state, SecondState::Testing { sequence, .. } if sequence == number);
        self.second.values().find(has_it).map(|second| second.record.name.clone())
    }

    /// The loaded second versions.
    pub(super) fn loaded(&self) -> impl Iterator<Item = &ModelRecord> {
        let loaded = self.second.values().filter(|second| second.state == SecondState::Loaded);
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

    pub(super) fn with_second(&self) -> Vec<ModelName> {
        self.second.keys().cloned().collect()
    }

    pub(super) fn test_loads(&self) -> &TestLoads {
        &self.test_loads
    }

    pub(super) fn forget_outdated_tests(&mut self, stored: &Versions) {
        self.test_loads.retain(|model, (tested, _)| {
            let next = stored.get(model).and_then(|versions| versions.next.as_ref());
            next.is_some_and(|next| next.record == *tested)
        });
    }

    /// Releases the withheld outcomes of models that are back, or are not going to be.
    pub(super) fn release_withheld(&mut self, target: &BTreeSet<ModelName>, loads: &Loads) {
        let due = self.withheld.extract_if(.., |model, _| loads.is_settled(model) || !target.contains(model));
        self.test_loads.extend(due);
    }

    /// Keeps a loaded second version, unloads it, or lets it serve. Returns whether it serves from now on.
    pub(super) fn manage_second(
        &mut self,
        model: &ModelName,
        stored: Option<&ModelVersions>,
        is_wanted: bool,
        running: &[&Request],
        loads: &mut Loads,
        engine: &EngineProcess,
    ) -> bool {
        let Some(second) = self.second.get_mut(model) else {
            return false;
        };
        second.send_test_request(loads, engine);
        if second.state != SecondState::Loaded {
            return false;
        }
        let digests = &second.record.digests;
        if running.iter().any(|request| request.model == *model && request.digests.loads_like(digests)) {
            second.used = Instant::now();
        }
        let version = SecondVersion {
            role: role_of(digests, stored),
            idle_for: second.used.elapsed(),
            age: second.since.elapsed(),
        };
        let is_outdated = loads.serving(model).is_some_and(|serving| !serving.digests.loads_like(digests));
        let step = if second.is_alone || !is_wanted { SecondStep::Unload } else { version.step(is_outdated) };
        if step == SecondStep::Unload {
            second.unload(loads, engine);
        }
        let serves = step == SecondStep::Swap && loads.swap(model, &mut second.record);
        if serves {
            tracing::info!(%model, "the new version serves, and running answers finish on the old one");
            second.since = Instant::now();
            second.used = Instant::now();
        }
        serves
    }

    /// Advances the versions that wait for their load. Returns the models of those that were withdrawn.
    pub(super) fn load_waiting(
        &mut self,
        stored: &Versions,
        target: &BTreeSet<ModelName>,
        running: &[&Request],
        room: &Room<'_>,
        loads: &mut Loads,
        engine: &EngineProcess,
    ) -> Vec<ModelName> {
        let mut earlier = std::mem::take(&mut self.waiting);
        for (model, versions) in stored {
            if !target.contains(model) {
                continue;
            }
            let Some(record) = self.version_to_load(model, versions, loads) else {
                continue;
            };
            let is_test = versions.next.as_ref().is_some_and(|next| next.record == *record);
            let same = earlier.remove(model).filter(|waiting| waiting.record == *record);
            let mut waiting = same.unwrap_or_else(|| Waiting::new(record.clone(), is_test));
            // The engine has room for one further version.
            let step = if self.has_second(model) {
                WaitingStep::Wait
            } else {
                waiting.step(is_test, running, room, loads)
            };
            waiting.is_draining = step == WaitingStep::Drain;
            match step {
                WaitingStep::LoadBeside => self.load_second(&waiting, false, loads, engine),
                WaitingStep::UnloadFirst => {
                    let is_unloading = loads.unload_for_reload(model, engine);
                    if is_unloading && is_test {
                        self.load_second(&waiting, true, loads, engine);
                    }
                }
                WaitingStep::Wait | WaitingStep::Drain => {}
            }
            self.waiting.insert(model.clone(), waiting);
        }
        earlier.into_keys().collect()
    }

    /// Whether the next version replaces the stored one: once the catalogue lists it. Without a catalogue, the test
    /// load decides.
    pub(super) fn is_promotion_due(
        &self,
        model: &ModelName,
        stored: &ModelVersions,
        listed: Option<&ModelRecord>,
        is_wanted: bool,
    ) -> bool {
        let Some(next) = &stored.next else {
            return false;
        };
        let is_due = listed.is_none_or(|listed| listed.digests == next.record.digests);
        let is_tested = match self.test_loads.get(model) {
            Some((_, outcome)) => *outcome == TestLoad::Passed,
            None => stored.current.is_none() || (listed.is_some() && !is_wanted),
        };
        is_due && is_tested
    }

    /// Handles the end of a second version's load, test request or unload. Returns whether that version can answer.
    pub(super) fn on_event(
        &mut self,
        model: &ModelName,
        event: &EngineEvent,
        sequence: u64,
        loads: &Loads,
        engine: &EngineProcess,
    ) -> bool {
        let Some(mut second) = self.second.remove(model) else {
            return false;
        };
        match event {
            EngineEvent::Loaded { .. } if second.is_test => {
                second.state = SecondState::Testing { sequence, is_sent: false };
                second.used = Instant::now();
                second.send_test_request(loads, engine);
                self.second.insert(model.clone(), second);
                false
            }
            EngineEvent::Loaded { .. }
            | EngineEvent::Sequence { event: GenerationEvent::Finished { .. }, .. } => {
                second.state = SecondState::Loaded;
                second.used = Instant::now();
                let is_intact = loads.store().folder_of(&second.record).is_some();
                if is_intact {
                    self.record_test_load(&second, TestLoad::Passed);
                } else {
                    second.unload(loads, engine);
                }
                self.second.insert(model.clone(), second);
                is_intact
            }
            EngineEvent::Sequence { sequence, event } => {
                match event {
                    GenerationEvent::Failed(Failure::Overloaded { .. })
                        if second.used.elapsed() < MAX_DRAIN =>
                    {
                        second.state = SecondState::Testing { sequence: *sequence, is_sent: false };
                    }
                    GenerationEvent::Failed(failure) => {
                        self.fail_test_request(&second, &failure.to_string());
                        second.unload(loads, engine);
                    }
                    _ => {}
                }
                self.second.insert(model.clone(), second);
                false
            }
            EngineEvent::LoadFailed { reason, .. } if second.state != SecondState::Loading => {
                // Weights that are spoiled after the test request say nothing of the version.
                if second.is_unproven() {
                    self.fail_test_request(&second, reason);
                }
                second.state = SecondState::Unloading;
                self.second.insert(model.clone(), second);
                false
            }
            EngineEvent::LoadFailed { reason, .. } => {
                tracing::error!(%model, reason, "failed to load the model's new version");
                if let Some(waiting) = self.waiting.get_mut(model) {
                    waiting.has_failed_beside = true;
                }
                self.record_test_load(&second, TestLoad::failed(reason));
                false
            }
            _ => false,
        }
    }

    /// Forgets an engine's versions. One that was being loaded counts as failed, so that it ends no further engine.
    pub(super) fn on_engine_exit(&mut self) {
        self.waiting.clear();
        self.test_loads.append(&mut self.withheld);
        for (model, second) in std::mem::take(&mut self.second) {
            if second.is_unproven() {
                let outcome = TestLoad::failed("the engine ended while it loaded this version");
                self.test_loads.insert(model, (second.record, outcome));
            }
        }
    }

    /// The current version if another one serves, else a next version that has not been tested.
    fn version_to_load<'a>(
        &mut self,
        model: &ModelName,
        stored: &'a ModelVersions,
        loads: &Loads,
    ) -> Option<&'a ModelRecord> {
        if !loads.is_settled(model) {
            return None;
        }
        let current = &stored.current.as_ref()?.record;
        if loads.loaded().contains(model) && !is_serving(current, loads) {
            return Some(current);
        }
        let next = &stored.next.as_ref()?.record;
        if self.test_loads.contains_key(model) {
            return None;
        }
        if is_serving(next, loads) || self.use_second(model, &next.digests) {
            self.test_loads.insert(model.clone(), (next.clone(), TestLoad::Passed));
            return None;
        }
        Some(next)
    }

    fn load_second(&mut self, waiting: &Waiting, is_alone: bool, loads: &mut Loads, engine: &EngineProcess) {
        let record = &waiting.record;
        if loads.send_load(record, &record.name.next_version(), engine) {
            tracing::info!(model = %record.name, is_alone, "loading another version of the model");
            let second = Second {
                record: record.clone(),
                state: SecondState::Loading,
                is_test: waiting.is_test,
                is_alone,
                since: Instant::now(),
                used: Instant::now(),
            };
            self.second.insert(record.name.clone(), second);
        }
    }

    fn fail_test_request(&mut self, second: &Second, reason: &str) {
        tracing::error!(model = %second.record.name, reason, "the model's new version does not answer");
        self.record_test_load(second, TestLoad::failed(&format!("its first request failed: {reason}")));
    }

    fn record_test_load(&mut self, second: &Second, outcome: TestLoad) {
        let outcomes = if second.is_alone { &mut self.withheld } else { &mut self.test_loads };
        outcomes.insert(second.record.name.clone(), (second.record.clone(), outcome));
    }
}

impl Second {
    fn is_unproven(&self) -> bool {
        matches!(self.state, SecondState::Loading | SecondState::Testing { .. })
    }

    /// Does nothing unless one is due.
    fn send_test_request(&mut self, loads: &Loads, engine: &EngineProcess) {
        if let SecondState::Testing { sequence, is_sent: is_sent @ false } = &mut self.state {
            let request = Box::new(Request::canary(loads.name_in_engine(&self.record.name.next_version())));
            *is_sent = engine.send(EngineCommand::Start { sequence: *sequence, request });
        }
    }

    fn unload(&mut self, loads: &Loads, engine: &EngineProcess) {
        if loads.send_unload(&self.record.name.next_version(), engine) {
            self.state = SecondState::Unloading;
        }
    }
}

impl Waiting {
    fn new(record: ModelRecord, is_test: bool) -> Self {
        Self { record, is_test, since: Instant::now(), is_draining: false, has_failed_beside: false }
    }

    fn step(&self, is_test: bool, running: &[&Request], room: &Room<'_>, loads: &Loads) -> WaitingStep {
        let model = &self.record.name;
        let is_loaded = loads.loaded().contains(model);
        let version = WaitingVersion {
            is_test,
            fits_beside: !is_loaded || (!self.has_failed_beside && room.fits_beside(&self.record, loads)),
            is_answering: running
                .iter()
                .any(|request| request.model == *model && request.class != Class::Batch),
            waited: self.since.elapsed(),
        };
        version.step()
    }
}

fn is_serving(record: &ModelRecord, loads: &Loads) -> bool {
    let serving = loads.serving(&record.name);
    serving.is_some_and(|serving| serving.digests.loads_like(&record.digests))
}

fn role_of(digests: &ModelDigests, stored: Option<&ModelVersions>) -> SecondRole {
    match stored {
        Some(stored) if loads_like(stored.current.as_ref(), digests) => SecondRole::Current,
        Some(stored) if loads_like(stored.next.as_ref(), digests) => SecondRole::Next,
        _ => SecondRole::Replaced,
    }
}

fn loads_like(version: Option<&ModelVersion>, digests: &ModelDigests) -> bool {
    version.is_some_and(|version| version.record.digests.loads_like(digests))
}
