//! A node: contacts, sessions, the target it follows, its engine, its reports, and its own endpoint.

mod dormancy;
mod endpoint;
mod ingress;
mod offload;
mod power;
mod prompts;
mod share;
mod turns;
mod watched;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use pomona_clocks::SleepWatch;
use pomona_common::machine::gate_counters::GateCounters;
use pomona_common::machine::report::{NodeReport, REPORT_VERSION};
use pomona_common::model_versions::{ModelVersion, ModelVersions};
use pomona_common::protocol::control::{CoordinatorMessage, Hello, NodeMessage, Report};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::instructions::Instructions;
use pomona_common::protocol::store_listing::StoreListing;
use pomona_common::unit::{Bytes, Reading};
use pomona_common::{
    Class, EngineKnobs, ModelName, ModelRecord, NodeId, Request, Share, ShedLevel, Shedding,
};
use pomona_link::{Contacts, Source};
use pomona_node_decide::{IngressTarget, Pacer, Promptness, Scarcity, Watchdog};

use crate::answers::Answers;
use crate::cluster::BEGAN_S;
use crate::engine::{Engine, EngineEvent, Requester};
use crate::mac::Mac;
use crate::machine::Machine;
use crate::policy::Rules;
use crate::quotas::Quota;
use crate::wire::{End, IDLE_TIMEOUT_MS, Wire};
use dormancy::Dormancy;
pub use offload::Offload;
use turns::ModelTurns;

/// Milliseconds that a load takes, unless a scenario is about loads.
const LOAD_MS: u64 = 400;
const REPORT_INTERVAL_MS: u64 = 1000;

pub struct Node {
    pub id: NodeId,
    pub machine: Machine,
    pub mac: Mac,
    /// Models on its disk.
    pub stored: Vec<ModelRecord>,
    knobs: EngineKnobs,
    contacts: Contacts,
    watch: SleepWatch,
    /// By the number of the coordinator.
    pub sessions: BTreeMap<u64, End>,
    slept_ms: Option<u64>,
    pub generation: u64,
    turns: ModelTurns,
    dormancy: Dormancy,
    pub load_ms: u64,
    /// Whether it reports the use of its models. That decides nothing where they fit side by side.
    pub reports_use: bool,
    /// Whether its self-test has found wrong values in a block that every model uses.
    pub computes_wrongly: bool,
    pub share: Share,
    /// Since when it declines other people's requests, while it does.
    pub declines_since: Option<u64>,
    loading: BTreeMap<ModelName, u64>,
    pub engine: Engine,
    /// Answers of its own endpoint.
    pub answers: Answers<IngressTarget>,
    /// The position of its newest instructions.
    position: u64,
    shedding: Shedding,
    pacer: Pacer,
    passed: u64,
    reported: u64,
    last_keep_alive: u64,
    /// Whether it went back to an older target.
    pub went_back: bool,
    /// Whether it was evicted.
    pub gone: bool,
    /// Seconds above the power budget, and those of them with recent aggregate work.
    pub hot_s: (f64, f64),
    /// Energy that the engine took, in joules.
    pub joules: f64,
    /// Seconds in which aggregate work ran.
    pub busy_s: f64,
    /// Key usage at its endpoint.
    pub quota: Quota,
    /// Engine kills by the system, by the model that is blamed.
    pub kills: BTreeMap<ModelName, u64>,
    /// Whether it takes only interactive requests when memory is short.
    pub guards_memory: bool,
    /// When aggregate work ran last.
    worked: Option<u64>,
    /// When its engine was last slowed down, and the true factor by which prompts took longer.
    slowed: Option<(u64, f64)>,
    /// Whether it keeps to its power budget.
    pub is_paced: bool,
    /// Power budget, in watts.
    pub comfort: Option<f64>,
    watchdog: Watchdog,
    diagnosis: watched::Diagnosis,
    /// Number of wedged engines found.
    pub wedged: u64,
    /// The share of the time for batch, in percent.
    pace: u32,
    scarcity: Scarcity,
    promptness: Promptness,
    /// Whether requests that would be late here go elsewhere first.
    pub leaves_late: bool,
    /// Rules for unmarked turns. With them, it also reports its contexts.
    pub offload: Option<Offload>,
    /// Error of its wall clock, in seconds.
    pub clock_off_s: i64,
}

/// The time of a prefill by a Mac's true speed.
#[derive(Debug, Clone, Copy)]
pub struct Slowdown {
    pub usual_ms: f64,
    pub times: f64,
}

pub enum Effect {
    Dial(SocketAddr),
    Send(u64, Wire),
    /// Tells the other end that its session has ended.
    Close(u64, u64),
    /// Event for a client of its endpoint, and the number of moves if it is the last.
    Deliver(u64, GenerationEvent, Option<u32>),
    /// An interactive answer of its own endpoint is asked for elsewhere first, although its engine has the model.
    Strays(u64, Slowdown),
}

impl Node {
    pub fn new(
        id: NodeId,
        mac: Mac,
        knobs: EngineKnobs,
        stored: Vec<ModelRecord>,
        coordinators: &[SocketAddr],
    ) -> Self {
        let mut contacts = Contacts::default();
        for address in coordinators {
            contacts.learn(*address, Source::Configured, None, Duration::ZERO);
        }
        Self {
            id,
            machine: Machine::default(),
            mac,
            stored,
            contacts,
            watch: SleepWatch::default(),
            sessions: BTreeMap::new(),
            slept_ms: None,
            generation: 0,
            turns: ModelTurns::default(),
            load_ms: LOAD_MS,
            reports_use: false,
            computes_wrongly: false,
            share: Share::Always,
            declines_since: None,
            loading: BTreeMap::new(),
            dormancy: Dormancy::default(),
            engine: Engine::new(knobs.clone(), 0),
            answers: Answers::default(),
            knobs,
            position: 0,
            shedding: Shedding::default(),
            pacer: Pacer::default(),
            passed: 0,
            reported: 0,
            last_keep_alive: 0,
            went_back: false,
            gone: false,
            hot_s: (0.0, 0.0),
            joules: 0.0,
            busy_s: 0.0,
            quota: Quota::new(id),
            kills: BTreeMap::new(),
            guards_memory: true,
            worked: None,
            slowed: None,
            is_paced: true,
            comfort: None,
            watchdog: Watchdog::default(),
            diagnosis: watched::Diagnosis::default(),
            wedged: 0,
            pace: 100,
            scarcity: Scarcity::default(),
            promptness: Promptness::new(id),
            leaves_late: true,
            offload: None,
            clock_off_s: 0,
        }
    }

    /// By its wall clock.
    pub fn now_s(&self, now: u64) -> u64 {
        (BEGAN_S + now / 1000).saturating_add_signed(self.clock_off_s)
    }

    /// Restarts the process: what is not on disk is lost.
    pub fn restart(&mut self, coordinators: &[SocketAddr], now: u64) {
        let (stored, knobs) = (std::mem::take(&mut self.stored), self.knobs.clone());
        let fresh = Self::new(self.id, self.mac.clone(), knobs, stored, coordinators);
        let old = std::mem::replace(self, fresh);
        self.machine = old.machine;
        self.quota = old.quota.restarted();
        self.engine = Engine::new(self.knobs.clone(), self.machine.running(now) * 1000);
        (self.gone, self.passed, self.went_back) = (old.gone, old.passed, old.went_back);
        (self.hot_s, self.joules) = (old.hot_s, old.joules);
        (self.comfort, self.is_paced) = (old.comfort, old.is_paced);
        (self.guards_memory, self.clock_off_s) = (old.guards_memory, old.clock_off_s);
        self.leaves_late = old.leaves_late;
        (self.load_ms, self.reports_use) = (old.load_ms, old.reports_use);
        (self.share, self.declines_since) = (old.share, old.declines_since);
        (self.wedged, self.computes_wrongly) = (old.wedged, old.computes_wrongly);
        self.engine.tokens = old.engine.tokens;
        (self.engine.prefilled, self.busy_s) = (old.engine.prefilled, old.busy_s);
        (self.engine.cached, self.engine.restored) = (old.engine.cached, old.engine.restored);
        self.engine.set_disk(old.engine.disk);
        self.offload = old.offload.map(|offload| Offload::new(offload.rules));
    }

    /// Time of its engine's next event, in milliseconds of the simulation.
    pub fn due(&self, now: u64) -> Option<u64> {
        let due = self.engine.due();
        (due < u64::MAX && self.machine.runs())
            .then(|| now + due.div_ceil(1000).saturating_sub(self.machine.running(now)))
    }

    /// Lets the engine work until now.
    pub fn catch_up(&mut self, now: u64) -> Vec<Effect> {
        let to = self.machine.running(now) * 1000;
        let out = self.engine.advance(&self.mac, to);
        self.note_prompts(now);
        self.pass_on(out, now)
    }

    fn pass_on(&mut self, out: Vec<EngineEvent>, now: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        for ((requester, number), mut event) in out {
            if let GenerationEvent::Finished { accounting, .. } = &mut event {
                accounting.node = Some(self.id);
                self.diagnosis.failures.on_answer();
                self.diagnosis.slowness.on_answer();
            }
            match requester {
                Requester::Coordinator(to) => effects.push(Effect::Send(to, Wire::Event(number, event))),
                Requester::Here => {
                    let place = IngressTarget::Here;
                    self.note_end(number, &event, now);
                    effects.extend(self.ask_for_copy(number, &event));
                    let next = self.answers.on_event(place, self.id, number, event, now);
                    effects.extend(self.follow(next, now));
                }
            }
        }
        effects
    }

    /// Asks for a standby copy of a turn that has ended here, if its owner wants that.
    fn ask_for_copy(&self, number: u64, event: &GenerationEvent) -> Option<Effect> {
        let is_asked = self.offload.as_ref()?.rules == Rules::OptedIn;
        if !is_asked || !matches!(event, GenerationEvent::Finished { .. }) {
            return None;
        }
        let turn = Box::new(self.answers.asked(number)?.clone());
        Some(Effect::Send(*self.sessions.keys().next()?, Wire::Standby(turn)))
    }

    pub fn tick(&mut self, now: u64) -> Vec<Effect> {
        let mut effects = self.catch_up(now);
        self.pass(now);
        let awake = self.machine.awake(now);
        if let Some(slept) = self.watch.look(self.machine.reading(now)) {
            self.slept_ms = Some(slept.as_millis() as u64);
            self.mac.cool(slept.as_millis() as u64);
            for (coordinator, end) in self.sessions.clone() {
                effects.push(Effect::Close(coordinator, end.session));
                effects.extend(self.lose(coordinator, now));
            }
        }
        let silent = |end: &End| awake >= end.last_received + IDLE_TIMEOUT_MS;
        let lost = self.sessions.iter().filter(|(_, end)| silent(end));
        for coordinator in lost.map(|(number, _)| *number).collect::<Vec<u64>>() {
            effects.extend(self.lose(coordinator, now));
        }
        if !self.gone {
            while let Some(address) = self.contacts.next_dial(Duration::from_millis(awake)) {
                effects.push(Effect::Dial(address));
            }
        }
        effects.extend(self.follow_share(now));
        self.end_loads(awake);
        effects.extend(self.advance_turns(now));
        if !self.answers.is_empty() {
            effects.extend(self.advance_answers(now));
        }
        if awake >= self.reported + REPORT_INTERVAL_MS {
            self.reported = awake;
            self.keep_pace(now);
            self.observe_load(now);
            effects.extend(self.watch(now));
            effects.extend(self.reports(now));
        }
        if awake >= self.last_keep_alive + crate::wire::KEEP_ALIVE {
            self.last_keep_alive = awake;
            effects.extend(self.sessions.keys().map(|to| Effect::Send(*to, Wire::KeepAlive)));
        }
        effects
    }

    /// Messages sent every second.
    fn reports(&mut self, now: u64) -> Vec<Effect> {
        let report = self.whole_report(now);
        let mut effects = Vec::new();
        for to in self.sessions.keys() {
            let spent = self.quota.unsent_batch(*to).map(NodeMessage::Spent);
            let messages = [report.clone()].into_iter().chain(spent);
            effects.extend(messages.map(|message| Effect::Send(*to, Wire::FromNode(Box::new(message)))));
        }
        effects
    }

    fn whole_report(&mut self, now: u64) -> NodeMessage {
        let readings = self.report(now);
        let (answers, first_tokens) = self.engine.first_tokens();
        let swapped_out = Reading::Measured(Bytes(self.mac.swapped_out as u64));
        NodeMessage::Report(Box::new(Report {
            readings,
            gate_counters: GateCounters { swapped_out, kills: self.kills.clone(), answers, first_tokens },
            speeds: self.engine.speeds(),
            model_speeds: self.diagnosis.slowness.correct(self.engine.model_speeds()),
            capacity: self.dormancy.add_to_capacity(self.engine.capacity()),
            facts: self.facts(now),
            declines: self.declines_since.is_some(),
            ..Report::default()
        }))
    }

    pub fn store_listing(&self) -> StoreListing {
        let listed = |record: &ModelRecord| {
            let version = ModelVersion { record: record.clone(), files: String::new(), replaces: Vec::new() };
            (record.name.clone(), ModelVersions { current: Some(version), ..ModelVersions::default() })
        };
        StoreListing { versions: self.stored.iter().map(listed).collect(), ..StoreListing::default() }
    }

    fn report(&mut self, now: u64) -> NodeReport {
        NodeReport {
            version: REPORT_VERSION,
            wall_ms: self.now_s(now) * 1000,
            machine: self.mac.report(),
            engine: Some(self.dormancy.add_to_report(self.engine.report())),
            reached_generation: self.generation,
            kv_budget_bytes: self.knobs.kv_budget_bytes,
            ..NodeReport::default()
        }
    }

    /// Ends a dial; `answered` is the coordinator and its session.
    pub fn dialled(&mut self, address: SocketAddr, answered: Option<(u64, u64)>, now: u64) -> Vec<Effect> {
        let awake = self.machine.awake(now);
        let at = Duration::from_millis(awake);
        self.contacts.dialled(address, answered.map(|(number, _)| number), at);
        let Some((number, session)) = answered.filter(|_| !self.gone) else {
            return Vec::new();
        };
        if !self.contacts.began(number) {
            self.contacts.ended(number);
            return Vec::new();
        }
        let end = End { session, last_received: awake };
        self.sessions.insert(number, end);
        self.quota.begins(number);
        let (instance, slept_ms) = (self.machine.boots, self.slept_ms);
        let hello = Hello { instance, slept_ms, store: self.store_listing(), ..Hello::default() };
        let messages = [NodeMessage::Hello(Box::new(hello)), self.whole_report(now)];
        messages.map(|message| Effect::Send(number, Wire::FromNode(Box::new(message)))).into()
    }

    /// Ends a session: cancels its answers here, and moves those that it had for clients here elsewhere.
    pub fn lose(&mut self, coordinator: u64, now: u64) -> Vec<Effect> {
        if self.sessions.remove(&coordinator).is_some() {
            self.contacts.ended(coordinator);
        }
        self.engine.cancel_all_of(Requester::Coordinator(coordinator));
        self.turns.forget(|(requester, _)| requester == Requester::Coordinator(coordinator));
        let next = self.answers.lose(IngressTarget::Coordinator(coordinator), now);
        self.follow(next, now)
    }

    /// Handles a message of a live session.
    pub fn on_message(&mut self, coordinator: u64, session: u64, wire: Wire, now: u64) -> Vec<Effect> {
        let awake = self.machine.awake(now);
        match self.sessions.get_mut(&coordinator) {
            Some(end) if end.session == session => end.last_received = awake,
            _ => return Vec::new(),
        }
        let mut effects = match wire {
            Wire::KeepAlive | Wire::FromNode(_) | Wire::Standby(_) => return Vec::new(),
            _ => self.catch_up(now),
        };
        match wire {
            Wire::Close => effects.extend(self.lose(coordinator, now)),
            Wire::Open(answer, request) => {
                let event = self.start((Requester::Coordinator(coordinator), answer), *request, now);
                effects.extend(event.map(|event| Effect::Send(coordinator, Wire::Event(answer, event))));
            }
            Wire::Cancel(answer) => self.cancel((Requester::Coordinator(coordinator), answer)),
            Wire::FromCoordinator(message) => effects.extend(self.obey(coordinator, *message, now)),
            Wire::Event(answer, event) => {
                let place = IngressTarget::Coordinator(coordinator);
                self.note_end(answer, &event, now);
                let node = match event {
                    GenerationEvent::GrantedBy(node) => node,
                    _ => self.id,
                };
                let next = self.answers.on_event(place, node, answer, event, now);
                effects.extend(self.follow(next, now));
            }
            Wire::KeepAlive | Wire::FromNode(_) | Wire::Standby(_) => {}
        }
        effects
    }

    fn is_short_of_memory(&self) -> bool {
        self.guards_memory && self.scarcity.is_short()
    }

    /// Passes work to the engine, unless the node declines or sheds it.
    fn start(&mut self, asked: (Requester, u64), request: Request, now: u64) -> Option<GenerationEvent> {
        if !self.audience().includes(request.hints.origin) {
            return Some(GenerationEvent::Failed(pomona_common::Failure::declined(
                &request.model,
                "its machine",
            )));
        }
        if request.class != Class::Interactive && self.is_short_of_memory() {
            return Some(GenerationEvent::Failed(pomona_common::Failure::Overloaded {
                detail: "this node is short of memory".into(),
                retry_after_s: 10,
            }));
        }
        let shed_level = self.shedding.shed_level;
        let is_held =
            shed_level > ShedLevel::Normal && (request.resume.is_empty() || shed_level >= ShedLevel::Pause);
        if request.class == Class::Batch && is_held {
            return Some(GenerationEvent::Failed(pomona_common::Failure::Overloaded {
                detail: "this node is relieved of batch work".into(),
                retry_after_s: 5,
            }));
        }
        self.start_or_park(asked, request, now)
    }

    fn obey(&mut self, coordinator: u64, message: CoordinatorMessage, now: u64) -> Vec<Effect> {
        match message {
            CoordinatorMessage::Instructions { position, instructions }
                if Instructions::replaces(position, self.position) && !self.gone =>
            {
                self.position = position;
                self.take_instructions(*instructions, now)
            }
            CoordinatorMessage::Spent { applied, spent, charged } => {
                let now_s = self.now_s(now);
                self.quota.learn(applied, spent, charged, now_s);
                Vec::new()
            }
            CoordinatorMessage::Evict => {
                self.stored.clear();
                self.generation = u64::MAX;
                self.gone = true;
                let mut effects = self.set_target(Default::default(), now);
                let evicted = Wire::FromNode(Box::new(NodeMessage::Evicted));
                effects.push(Effect::Send(coordinator, evicted));
                effects
            }
            _ => Vec::new(),
        }
    }

    fn take_instructions(
        &mut self,
        Instructions { target, kept, shedding, .. }: Instructions,
        now: u64,
    ) -> Vec<Effect> {
        self.dormancy.kept = kept.unwrap_or_default();
        if std::mem::replace(&mut self.shedding, shedding) != shedding {
            self.engine.set_knobs(self.knobs.shed(shedding));
        }
        let Some(target) = target.filter(|target| target.generation != self.generation) else {
            return Vec::new();
        };
        self.went_back |= target.generation < self.generation;
        self.generation = target.generation;
        self.set_target(target.models.into_keys().collect(), now)
    }

    /// Restarts the engine: started answers continue elsewhere, others are requested again, models are reloaded.
    pub fn crash(&mut self, now: u64) -> Vec<Effect> {
        let mut effects = self.catch_up(now);
        let fresh = Engine::new(self.knobs.shed(self.shedding), self.machine.running(now) * 1000);
        let mut old = std::mem::replace(&mut self.engine, fresh);
        (self.engine.tokens, self.engine.prefilled) = (old.tokens, old.prefilled);
        (self.engine.cached, self.engine.restored) = (old.cached, old.restored);
        self.engine.set_disk(old.disk.take());
        effects.extend(self.pass_on(old.die(), now));
        self.loading.clear();
        self.watchdog = Watchdog::default();
        self.diagnosis.slowness = Default::default();
        self.diagnosis.failures.on_crash(String::new(), true);
        effects.extend(self.follow_target(now));
        effects
    }

    /// Counts a kill, and blames the heaviest model.
    pub fn count_kill(&mut self) {
        let models = self.engine.models();
        if let Some(record) = models.max_by_key(|record| record.weight_bytes) {
            *self.kills.entry(record.name.clone()).or_default() += 1;
        }
    }

    /// Memory for KV caches, bytes.
    pub fn kv_budget(&self) -> u64 {
        self.knobs.kv_budget_bytes
    }

    /// Answers that run here for a session that has ended.
    pub fn orphans(&self) -> usize {
        let is_orphan = |requester: Requester| match requester {
            Requester::Coordinator(number) => !self.sessions.contains_key(&number),
            Requester::Here => false,
        };
        self.engine.asked().filter(|((requester, _), _)| is_orphan(*requester)).count()
    }
}
