//! A node's own endpoint: takes its clients' requests, and carries out what their answers ask for.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::machine::report::EngineReport;
use pomona_common::{Class, Fallback, MachineRole, Request, Watts};
use pomona_node_decide::IngressTarget;
use pomona_node_decide::offload::{LocalEngine, Location, PowerReading};

use super::ingress::View;
use super::{Effect, Node};
use crate::answers;
use crate::engine::Requester;
use crate::wire::Wire;

impl Node {
    /// Handles a client's request.
    pub fn ask(&mut self, number: u64, mut request: Request, now: u64) -> Vec<Effect> {
        request.hints.origin = Some(self.id);
        let mut effects = self.catch_up(now);
        let (class, model) = (request.class, request.model.clone());
        let hold = Fallback::of(class).hold().as_millis() as u64;
        let is_busy = self.admit(number, &request, now);
        let is_late = self.is_late(&request, 0, now);
        let may_leave = is_busy || self.is_offloadable(&request) || self.may_leave(number, &request, now);
        let slowdown = self.true_slowdown(number, &request, now);
        self.answers.ask(number, request, hold, now);
        let within = self.offload.as_ref().and_then(|offload| offload.finish_within(number));
        let bounds = within.filter(|_| !is_late).map(|within| (number, within));
        let mut answers = std::mem::take(&mut self.answers);
        let view = View { is_late, is_busy, bounds: bounds.into_iter().collect(), ..self.view(now) };
        let next = answers.advance_one(number, &view, now);
        self.answers = answers;
        let strays = class == Class::Interactive
            && !may_leave
            && self.engine.has(&model)
            && !self.engine.is_wedged()
            && next
                .iter()
                .any(|effect| matches!(effect, answers::Effect::Open(IngressTarget::Coordinator(_), ..)));
        if strays {
            effects.push(Effect::Strays(number, slowdown));
        }
        effects.extend(self.follow(next, now));
        effects
    }

    /// Cancels a client's request.
    pub fn give_up(&mut self, number: u64, now: u64) -> Vec<Effect> {
        let mut effects = self.catch_up(now);
        let next = self.answers.drop_answer(number);
        effects.extend(self.follow(next, now));
        effects
    }

    /// Lets its answers look for targets.
    pub(super) fn advance_answers(&mut self, now: u64) -> Vec<Effect> {
        let late = self.late(now);
        let leavers = self.offload.as_ref().map(|offload| offload.leavers());
        let leavers = leavers.unwrap_or_default();
        let mut bounds = BTreeMap::new();
        for number in leavers.iter().copied() {
            bounds.extend(self.handover_within(number, now).map(|within| (number, within)));
        }
        let mut answers = std::mem::take(&mut self.answers);
        let view = View { late, leavers, bounds, ..self.view(now) };
        let next = answers.tick(&view, now);
        self.answers = answers;
        self.follow(next, now)
    }

    /// Carries out its answers' actions.
    pub(super) fn follow(&mut self, next: Vec<answers::Effect<IngressTarget>>, now: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        for one in next {
            match one {
                answers::Effect::Open(IngressTarget::Here, number, request) => {
                    if let Some(event) = self.start((Requester::Here, number), *request, now) {
                        let place = IngressTarget::Here;
                        let next = self.answers.on_event(place, self.id, number, event, now);
                        effects.extend(self.follow(next, now));
                    }
                }
                answers::Effect::Open(IngressTarget::Coordinator(to), number, request) => {
                    let is_made_here = self.engine.makes((Requester::Here, number)).is_some();
                    if request.class == Class::Interactive
                        && is_made_here
                        && !self.is_offloadable(&request)
                        && !self.may_leave(number, &request, now)
                    {
                        effects.push(Effect::Strays(number, self.true_slowdown(number, &request, now)));
                    }
                    effects.push(Effect::Send(to, Wire::Open(number, request)));
                }
                answers::Effect::Cancel(IngressTarget::Here, number) => {
                    self.cancel((Requester::Here, number));
                }
                answers::Effect::Cancel(IngressTarget::Coordinator(to), number) => {
                    effects.push(Effect::Send(to, Wire::Cancel(number)));
                }
                answers::Effect::Deliver(number, event) => effects.push(Effect::Deliver(number, event, None)),
                answers::Effect::End(number, event, moves) => {
                    effects.push(Effect::Deliver(number, event, Some(moves)));
                }
            }
        }
        self.locate_answers(now);
        effects
    }

    /// Gives the offload rules a reading of the machine.
    pub(super) fn observe_load(&mut self, now: u64) {
        let at = self.clock(now);
        if let Some(offload) = &mut self.offload {
            let budget = self.comfort.map(|watts| Watts(watts as f32));
            let reading = PowerReading::of(&self.mac.report(), budget);
            let is_laptop = self.mac.kind.role == MachineRole::Laptop;
            offload.observe(is_laptop, reading, self.shedding.shed_level, at);
        }
    }

    fn view(&self, now: u64) -> View<'_> {
        View {
            id: self.id,
            now: self.clock(now),
            shed_level: self.shedding.shed_level,
            illness: self.illness(now),
            loaded: self
                .engine
                .models()
                .map(|record| &record.name)
                .chain(self.dormancy.listed.keys())
                .cloned()
                .collect(),
            expected: self.loading.keys().cloned().collect(),
            reachable: self.sessions.keys().copied().collect(),
            offload: self.offload.as_ref(),
            is_late: false,
            is_busy: false,
            late: Default::default(),
            leavers: Default::default(),
            bounds: BTreeMap::new(),
        }
    }

    pub(super) fn clock(&self, now: u64) -> Duration {
        Duration::from_millis(self.machine.awake(now))
    }

    fn is_offloadable(&self, request: &Request) -> bool {
        self.offload.is_some() && request.has_default_class()
    }

    /// Registers a new answer with the offload rules, and returns whether other machines are asked first.
    fn admit(&mut self, number: u64, request: &Request, now: u64) -> bool {
        if self.offload.is_none() {
            return false;
        }
        let (report, at) = (self.engine.report(), self.clock(now));
        let engine = self.local_engine(request, &report, at);
        let offload = self.offload.as_mut();
        offload.is_some_and(|offload| offload.admit(number, request, engine, at))
    }

    fn handover_within(&mut self, number: u64, now: u64) -> Option<Duration> {
        let (report, at) = (self.engine.report(), self.clock(now));
        let rest = self.answers.asked(number)?;
        let engine = self.local_engine(rest, &report, at);
        self.offload.as_mut()?.handover_within(rest, engine, at)
    }

    fn local_engine<'a>(
        &self,
        request: &Request,
        report: &'a EngineReport,
        at: Duration,
    ) -> Option<LocalEngine<'a>> {
        let record = self.engine.models().find(|record| record.name == request.model)?;
        Some(LocalEngine {
            report,
            context: self.engine.capacity().context(&request.model),
            kv_bytes_per_token: record.kv_bytes_per_token,
            speed: self.engine.model_speeds().remove(&request.model),
            stored_tokens: self.offload.as_ref()?.tokens_at(request, self.id, at),
        })
    }

    /// Tells the offload rules where each answer is now.
    fn locate_answers(&mut self, now: u64) {
        let at = self.clock(now);
        let Some(offload) = &mut self.offload else {
            return;
        };
        for number in offload.numbers() {
            let Some(rest) = self.answers.asked(number) else {
                offload.remove(number, at);
                continue;
            };
            let location = match self.answers.maker(number) {
                Some(node) if node == self.id => Location::Local,
                Some(node) => Location::Remote(node),
                None => Location::Pending,
            };
            offload.locate(number, rest, location, self.id, at);
        }
    }
}
