//! Loads, turns and parked requests: the product's `Turns`, driven as `node/src/supervisor` does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::selftest_problem::{SelftestEffect, SelftestProblem};
use pomona_common::{Failure, GenerationEvent, ModelName, Request};
use pomona_node_decide::turns::{Activity, RunningRequest, Target, Turns};

use super::{Effect, Node};
use crate::engine::{EngineEvent, Requester};

type Asker = (Requester, u64);

#[derive(Default)]
pub(super) struct ModelTurns {
    turns: Turns,
    parked: BTreeMap<Asker, Parked>,
    /// Requests that the engine got although their model was closed.
    latecomers: BTreeSet<Asker>,
}

struct Parked {
    request: Request,
    /// Whether its sender was told that it waits behind another model.
    is_behind: bool,
}

impl ModelTurns {
    pub(super) fn parked(&self) -> impl Iterator<Item = (Asker, &Request)> {
        self.parked.iter().map(|(asker, parked)| (*asker, &parked.request))
    }

    pub(super) fn forget(&mut self, is_gone: impl Fn(Asker) -> bool) {
        self.parked.retain(|asker, _| !is_gone(*asker));
    }
}

impl Node {
    pub(super) fn set_target(&mut self, target: Target, now: u64) -> Vec<Effect> {
        let at = self.clock(now);
        self.turns.turns.follow(target, at);
        self.advance_turns(now)
    }

    pub(crate) fn is_switching(&self) -> bool {
        self.turns.turns.is_switching()
    }

    pub(super) fn cancel(&mut self, asker: Asker) {
        self.turns.parked.remove(&asker);
        self.engine.cancel(asker);
    }

    /// Returns the grant or the refusal; `None` while the engine is wedged.
    pub(super) fn start_or_park(
        &mut self,
        asker: Asker,
        request: Request,
        now: u64,
    ) -> Option<GenerationEvent> {
        let at = self.clock(now);
        self.turns.turns.on_request(&request.model, &request, at);
        if self.turns.turns.is_switching() {
            self.end_turns(at);
        }

        let turns = &self.turns.turns;
        if turns.takes(&request) && self.engine.has(&request.model) {
            return self.submit(asker, request);
        }

        let is_answer = request.task == pomona_common::Task::Generate && !request.seek.is_optional();
        if !is_answer || !(turns.admits(&request.model) || request.hints.awaits_place) {
            return Some(not_placed(&request.model));
        }
        self.dormancy.on_request(&request.model, now);
        self.turns.parked.insert(asker, Parked { request, is_behind: false });
        Some(GenerationEvent::Granted)
    }

    pub(super) fn advance_turns(&mut self, now: u64) -> Vec<Effect> {
        self.end_turns(self.clock(now));
        let mut effects = self.follow_target(now);
        let events = self.review_parked();
        effects.extend(self.pass_on(events, now));
        effects
    }

    pub(super) fn end_loads(&mut self, awake: u64) {
        for (model, _) in self.loading.extract_if(.., |_, ready| awake >= *ready).collect::<Vec<_>>() {
            if let Some(record) = self.stored.iter().find(|record| record.name == model) {
                self.engine.add_model(record);
                self.promptness.forget(&model);
                self.turns.turns.on_loaded(&model, Duration::from_millis(awake));
            }
        }
    }

    /// Loads and unloads models to match the current turn.
    pub(super) fn follow_target(&mut self, now: u64) -> Vec<Effect> {
        let (mut target, awake) = (self.turns.turns.current().clone(), self.machine.awake(now));
        self.review_dormancy(&target, now);
        target.retain(|model| !self.is_dormant(model) && !self.computes_wrongly);
        self.loading.retain(|model, _| target.contains(model));
        for model in &target {
            let is_stored = self.stored.iter().any(|record| record.name == *model);
            if is_stored && !self.engine.has(model) && !self.loading.contains_key(model) {
                self.loading.insert(model.clone(), awake + self.load_ms);
                self.turns.turns.on_load(model, Duration::from_millis(awake));
            }
        }

        let mut unwanted: Vec<_> = self.engine.models().map(|record| record.name.clone()).collect();
        unwanted.retain(|model| !target.contains(model));
        let events = unwanted.iter().flat_map(|model| self.engine.remove_model(model)).collect();
        self.pass_on(events, now)
    }

    pub(super) fn facts(&self, now: u64) -> NodeFacts {
        let uses = if self.reports_use { self.turns.turns.uses(self.clock(now)) } else { Default::default() };
        NodeFacts {
            uses,
            illness: self.illness(now),
            dormant: self.dormancy.asleep.clone(),
            without_room_to_wake: self.without_room_to_wake(),
            selftest_problem: self
                .computes_wrongly
                .then(|| SelftestProblem { effect: SelftestEffect::BarsAllModels, found: String::new() }),
            ..NodeFacts::default()
        }
    }

    fn submit(&mut self, asker: Asker, request: Request) -> Option<GenerationEvent> {
        if !self.turns.turns.is_open(&request.model) {
            self.turns.latecomers.insert(asker);
        }
        self.engine.start(asker, request)
    }

    fn end_turns(&mut self, at: Duration) {
        // Without a switch, only reports need the times of use, and a simulated day has many ticks.
        if !self.turns.turns.is_switching() && !self.reports_use {
            return;
        }

        let (engine, ModelTurns { turns, parked, latecomers }) = (&self.engine, &mut self.turns);
        latecomers.retain(|asker| engine.makes(*asker).is_some());
        turns.advance(at, |model| {
            let computed = || engine.asked().filter(|(_, request)| request.model == *model);
            let waiting =
                parked.values().map(|parked| &parked.request).filter(|request| request.model == *model);
            let requests = computed().map(|(_, request)| request).chain(waiting);
            let running = computed().map(|(asker, request)| RunningRequest {
                class: request.class,
                has_answered: engine.has_answered(asker),
                is_latecomer: latecomers.contains(&asker),
            });
            Activity::of(engine.has(model), requests, running)
        });
    }

    /// Submits the parked requests whose turn has come, and fails those whose model is no longer wanted.
    fn review_parked(&mut self) -> Vec<EngineEvent> {
        let mut events = Vec::new();
        for (asker, Parked { request, is_behind }) in std::mem::take(&mut self.turns.parked) {
            let turns = &self.turns.turns;
            if turns.takes(&request) && self.engine.has(&request.model) {
                events.extend(self.submit(asker, request).map(|event| (asker, event)));
            } else if turns.wanted().contains(&request.model) || request.hints.awaits_place {
                let behind = turns.in_the_way(&request.model).cloned();
                self.turns.parked.insert(asker, Parked { request, is_behind: behind.is_some() });
                if behind.is_some() != is_behind {
                    events.push((asker, GenerationEvent::Parked { behind }));
                }
            } else {
                events.push((asker, not_placed(&request.model)));
            }
        }
        events
    }
}

fn not_placed(model: &ModelName) -> GenerationEvent {
    GenerationEvent::Failed(Failure::not_loaded(model, "it is not placed on this node"))
}
