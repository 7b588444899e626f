//! A coordinator: sessions, reports, the leader's round, and answers that move.

mod errands;
mod events;
mod queueing;
mod switches;
mod view;

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use pomona_clocks::SleepWatch;
use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::gate_counters::{GateCounters, Speeds};
use pomona_common::machine::report::{NodeReport, REPORT_LAG};
use pomona_common::machine::speed::ModelSpeeds;
use pomona_common::policy::spending::{Batch, Charged, IngressId};
use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::instructions::Instructions;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::store_listing::StoreListing;
use pomona_common::{Audience, ModelRecord, NodeId, Request, limits};
use pomona_decide::dispatch::{InFlightRequests, RequestKind, shows_people};
use pomona_decide::gates::are_counted;
use pomona_decide::{
    ClusterState, Command, GateWatch, Inventory, Ladder, NodeInventory, NodeSessionView, NodeSignals,
    PlanningDelay, Presence, Telemetry, apply, instructions, lease, plan, presence,
};
use pomona_routing::{Affinity, ReportAge};

use crate::answers::{self, Answers};
use crate::machine::Machine;
use crate::policy::Router;
use crate::policy::by_load::ByLoad;
use crate::quotas;
use crate::wire::{End, IDLE_TIMEOUT_MS, KEEP_ALIVE, Wire};
use errands::Errands;
use view::View;

/// Milliseconds between two rounds of the leader.
const ROUND_INTERVAL_MS: u64 = 500;
/// Milliseconds to wait for a model that is loading.
const LOAD_TIMEOUT_MS: u64 = 5_000;

/// Milliseconds for which a report may still count an answer that has ended.
const REPORT_LAG_MS: u64 = REPORT_LAG.as_millis() as u64;

pub struct Connected {
    end: End,
    stored: Vec<ModelRecord>,
    audience: Audience,
    facts: NodeFacts,
    report: Option<(u64, Arc<NodeReport>)>,
    /// The coordinator's time awake at the latest report that showed people.
    people_seen_at: Option<u64>,
    /// The coordinator's open requests there when the report arrived.
    open_at_report: Vec<RequestKind>,
    gate_counters: Option<Arc<GateCounters>>,
    speeds: Option<Speeds>,
    model_speeds: ModelSpeeds,
    capacity: NodeCapacity,
    /// Key usage at its endpoint, and the counted part that it was told.
    spent: Option<Batch>,
    sent_spent: Option<Charged>,
    /// Identifies the node's current process.
    instance: u64,
    since: u64,
    /// The instructions that were sent last, and the log index at which they were last compared.
    sent: Option<(Instructions, usize)>,
    sent_evict: bool,
}

impl Connected {
    /// Age of its last report, or of the session while there is none.
    fn report_age(&self, awake: u64) -> ReportAge {
        let reported_at = self.report.as_ref().map_or(self.since, |(at, _)| *at);
        report_age(awake - reported_at)
    }

    /// The node's counts, given the coordinator's open requests on all nodes.
    fn in_flight(&self, id: NodeId, open: &[(NodeId, RequestKind)]) -> InFlightRequests {
        let mut counts = InFlightRequests::default();
        self.open_at_report.iter().for_each(|kind| counts.begin(*kind));
        counts.note_report();
        self.open_at_report.iter().for_each(|kind| counts.end(*kind));

        open.iter().filter(|(node, _)| *node == id).for_each(|(_, kind)| counts.begin(*kind));
        counts
    }
}

pub enum Effect {
    Send(NodeId, Wire),
    /// Tells the other end that its session has ended.
    Close(NodeId, u64),
    Commit(Command),
    /// Event for a client, and the number of moves if it is the last.
    Deliver(u64, GenerationEvent, Option<u32>),
}

pub struct Coordinator {
    pub number: u64,
    pub machine: Machine,
    pub state: ClusterState,
    pub applied: usize,
    pub sessions: BTreeMap<NodeId, Connected>,
    answers: Answers<NodeId>,
    /// Answers that a node's own endpoint asked for.
    asked_by: BTreeMap<u64, NodeId>,
    affinity: Affinity,
    /// When answers other than batch ended lately, and where.
    ends: Vec<(u64, NodeId)>,
    errands: Errands,
    telemetry: Telemetry,
    /// The earlier rule, if it replaces routing by finishing time.
    pub by_load: Option<ByLoad>,
    /// Router that replaces the product's.
    pub router: Option<Router>,
    watch: SleepWatch,
    planning_delay: PlanningDelay,
    gates: GateWatch,
    ladder: Ladder,
    planned: u64,
    /// When it last chose again for the parked answers.
    reviewed_parked: u64,
    last_keep_alive: u64,
    /// Error of its wall clock, in seconds.
    pub clock_off_s: i64,
}

impl Coordinator {
    pub fn new(number: u64) -> Self {
        Self {
            number,
            machine: Machine::default(),
            state: ClusterState::default(),
            applied: 0,
            sessions: BTreeMap::new(),
            answers: Answers::default(),
            asked_by: BTreeMap::new(),
            affinity: Affinity::default(),
            ends: Vec::new(),
            errands: Errands::default(),
            telemetry: Telemetry::new(limits::NODES),
            by_load: None,
            router: None,
            watch: SleepWatch::default(),
            planning_delay: PlanningDelay::default(),
            gates: GateWatch::default(),
            ladder: Ladder::default(),
            planned: 0,
            reviewed_parked: 0,
            last_keep_alive: 0,
            clock_off_s: 0,
        }
    }

    /// Restarts the process: committed state is on disk, the rest is lost.
    pub fn restart(&mut self) {
        let fresh = Self::new(self.number);
        let old = std::mem::replace(self, fresh);
        self.machine = old.machine;
        self.by_load = old.by_load.map(|_| ByLoad::default());
        (self.state, self.applied, self.router) = (old.state, old.applied, old.router);
    }

    pub fn presence(&self, node: NodeId, now: u64) -> Presence {
        let role = self.state.nodes.get(&node).map_or_else(Default::default, |node| node.role);
        let awake = self.machine.awake(now);
        let age = self.sessions.get(&node).map(|connected| connected.report_age(awake));
        presence(role, age)
    }

    pub fn inventory(&self, now: u64) -> Inventory {
        let awake = self.machine.awake(now);
        let seen = self.sessions.iter().filter_map(|(id, connected)| {
            let (at, report) = connected.report.as_ref()?;
            let node = NodeInventory::of(NodeSessionView {
                report,
                report_age: report_age(awake - at),
                facts: &connected.facts,
                capacity: Some(&connected.capacity),
                stored: &connected.stored,
                audience: connected.audience,
                joules_per_token: self.telemetry.joules_per_token(*id, awake / 1000),
                // Simulated nodes have one version of each model, and copy no weights.
                store: &StoreListing::default(),
                is_far: false,
                removed: &BTreeSet::new(),
                progress: &[],
                disk_free: None,
                copy_on_demand: false,
            });
            Some((*id, node))
        });
        seen.collect()
    }

    /// The session with a node; 0 when there is none.
    pub fn session(&self, node: NodeId) -> u64 {
        self.sessions.get(&node).map_or(0, |connected| connected.end.session)
    }

    pub fn answers(&self) -> usize {
        self.answers.len()
    }

    pub fn tick(&mut self, now: u64, leads: bool, now_s: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        let awake = self.machine.awake(now);
        if self.watch.look(self.machine.reading(now)).is_some() {
            for node in self.sessions.keys().copied().collect::<Vec<_>>() {
                effects.push(Effect::Close(node, self.session(node)));
                effects.extend(self.lose(node, now));
            }
        }
        let silent: Vec<NodeId> = self
            .sessions
            .iter()
            .filter(|(_, connected)| awake >= connected.end.last_received + IDLE_TIMEOUT_MS)
            .map(|(node, _)| *node)
            .collect();
        for node in silent {
            effects.extend(self.lose(node, now));
        }
        let shut_out = |node: &NodeId| !self.state.nodes.contains_key(node);
        let revoked: Vec<NodeId> = self.sessions.keys().copied().filter(shut_out).collect();
        for node in revoked {
            effects.push(Effect::Close(node, self.session(node)));
            effects.extend(self.lose(node, now));
        }
        if awake >= self.last_keep_alive + KEEP_ALIVE {
            self.last_keep_alive = awake;
            effects.extend(self.sessions.keys().map(|to| Effect::Send(*to, Wire::KeepAlive)));
        }
        effects.extend(self.updates());
        if !leads {
            self.planning_delay = PlanningDelay::default();
        }
        if awake >= self.planned + ROUND_INTERVAL_MS {
            self.planned = awake;
            if leads {
                effects.extend(self.lead(now, now_s));
            } else if self.router.is_none() {
                let signals = self.signals(now);
                self.gates.follow(
                    &mut self.ladder,
                    &self.state,
                    signals,
                    Duration::from_millis(awake),
                    now_s,
                );
            }
        }
        if !self.answers.is_empty() {
            effects.extend(self.make_room(now, now_s));
            effects.extend(self.move_parked(now, now_s));
            let next = self.with_view(now, now_s, |answers, view| answers.tick(view, now));
            effects.extend(self.follow(next, now));
        }
        effects.extend(self.start_copies(now, now_s));
        effects
    }

    /// The node of each open request.
    fn in_flight(&self) -> Vec<(NodeId, RequestKind)> {
        let mut open = self.answers.in_flight();
        open.extend(self.errands.in_flight());
        open
    }

    /// Gives the answers a view of the cluster.
    fn with_view<T>(
        &mut self,
        now: u64,
        now_s: u64,
        visit: impl FnOnce(&mut Answers<NodeId>, &View<'_>) -> T,
    ) -> T {
        let in_flight = self.in_flight();
        let mut answers = std::mem::take(&mut self.answers);
        let view = View {
            coordinator: self,
            in_flight: RefCell::new(in_flight),
            offered: RefCell::default(),
            now,
            now_s,
        };
        let done = visit(&mut answers, &view);
        let offered = view.offered.into_inner();
        self.errands.offered.extend(offered);
        self.answers = answers;
        done
    }

    /// Carries out the actions.
    fn follow(&mut self, next: Vec<answers::Effect<NodeId>>, now: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        for one in next {
            match one {
                answers::Effect::Open(node, number, request) => {
                    if let Some(router) = &mut self.router {
                        router.asked(node, number, request.class, now);
                    }
                    effects.push(Effect::Send(node, Wire::Open(number, request)));
                }
                answers::Effect::Cancel(node, number) => {
                    effects.extend(events::sent(self.errands.end_stages(number)));
                    effects.push(Effect::Send(node, Wire::Cancel(number)));
                }
                answers::Effect::Deliver(number, event) => effects.push(match self.asked_by.get(&number) {
                    Some(node) => Effect::Send(*node, Wire::Event(number, event)),
                    None => Effect::Deliver(number, event, None),
                }),
                answers::Effect::End(number, event, moves) => {
                    effects.extend(events::sent(self.errands.end_stages(number)));
                    if let Some(router) = &mut self.router {
                        router.ended(number, &event, now);
                    }
                    effects.push(match self.asked_by.remove(&number) {
                        Some(node) => Effect::Send(node, Wire::Event(number, event)),
                        None => Effect::Deliver(number, event, Some(moves)),
                    });
                }
            }
        }
        effects
    }

    /// Updates that nodes have not been sent yet.
    fn updates(&mut self) -> Vec<Effect> {
        let mut effects = Vec::new();
        for (id, connected) in &mut self.sessions {
            let mut send =
                |message| effects.push(Effect::Send(*id, Wire::FromCoordinator(Box::new(message))));
            if connected.sent.as_ref().is_none_or(|(_, compared_at)| *compared_at != self.applied) {
                // Simulated nodes read neither their power budget nor their drain from here.
                let wanted = instructions(&self.state, *id, "", 0);
                let former = connected.sent.replace((wanted.clone(), self.applied));
                if former.is_none_or(|(former, _)| former != wanted) {
                    let position = self.applied as u64;
                    send(CoordinatorMessage::Instructions { position, instructions: Box::new(wanted) });
                }
            }
            let charged = self.state.keys.charged.get(&IngressId::Node(*id));
            let charged = charged.map(|counted| counted.latest);
            if let Some(charged) = charged.filter(|_| connected.sent_spent != charged) {
                connected.sent_spent = Some(charged);
                send(quotas::updates(&self.state, *id, self.applied as u64, charged));
            }
            let lease = self.state.leases.of_nodes.get(id);
            if lease.is_some_and(|lease| lease.evicting) && !connected.sent_evict {
                connected.sent_evict = true;
                send(CoordinatorMessage::Evict);
            }
        }
        effects
    }

    /// As `coordinator/src/leader.rs`: each step sees the results of the earlier ones.
    fn lead(&mut self, now: u64, now_s: u64) -> Vec<Effect> {
        let missing = self.sessions.values().flat_map(|connected| &connected.stored);
        let missing = missing.filter(|record| !self.state.catalogue.contains_key(&record.name));
        let mut due: Vec<Command> = missing.map(|record| Command::AddModel(record.clone())).collect();
        due.extend(lease::due(&self.state, now_s));
        due.extend(self.charges(now, now_s));
        let (inventory, mut signals) = (self.inventory(now), self.signals(now));
        due.extend(self.uses_to_record(&inventory, now_s));
        let awake = Duration::from_millis(self.machine.awake(now));
        let mut known = RoundState::of(&self.state, &due);
        if self.router.is_none() {
            let killed = self.sessions.iter().filter_map(|(node, connected)| {
                let (instance, totals) = (connected.instance, &connected.gate_counters.as_ref()?.kills);
                let is_new = !are_counted(&known.state, *node, instance, totals);
                is_new.then(|| Command::CountKills { node: *node, instance, totals: totals.clone(), now_s })
            });
            let killed: Vec<Command> = killed.collect();
            known.take(killed, &mut due);
            let passed = self.gates.steps(&known.state, &signals, awake, now_s);
            known.take(passed, &mut due);
            self.gates.advise(&known.state, &mut signals, awake, now_s);
            let shed = self.ladder.steps(&known.state, &signals, awake, now_s);
            known.take(shed, &mut due);
        }
        if !self.planning_delay.waits(&known.state, &inventory, awake)
            && let Some(step) = plan(&known.state, &inventory, now_s).step
        {
            due.push(Command::Replan { step, now_s });
        }
        due.into_iter().map(Effect::Commit).collect()
    }

    /// Counts key usage at nodes' endpoints.
    fn charges(&self, now: u64, now_s: u64) -> Option<Command> {
        let awake = self.machine.awake(now);
        let of_node = |(node, connected): (&NodeId, &Connected)| {
            let (entry, batch) = (IngressId::Node(*node), connected.spent.clone()?);
            let (at, report) = connected.report.as_ref()?;
            let ago = Duration::from_millis(awake - at);
            let is_new = !self.state.keys.has_counted(entry, &batch);
            (is_new && self.state.keys_for(*node).is_some())
                .then(|| (entry, batch.dated(report.wall_ms, ago, now_s)))
        };
        let charges: Vec<(IngressId, Batch)> = self.sessions.iter().filter_map(of_node).collect();
        (!charges.is_empty()).then_some(Command::ChargeKeys { charges, now_s })
    }

    /// Whether a node's reports come, one a second.
    pub fn has_contact(&self, node: NodeId, now: u64) -> bool {
        let awake = self.machine.awake(now);
        let report = self.sessions.get(&node).and_then(|one| one.report.as_ref());
        report.is_some_and(|(at, _)| awake - at < 1_500)
    }

    /// Whether a node has last reported that its engine is silent.
    pub fn knows_silent(&self, node: NodeId) -> bool {
        let illness = self.sessions.get(&node).and_then(|connected| connected.facts.illness);
        illness.is_some_and(|illness| illness.kill_in().is_some())
    }

    fn signals(&self, now: u64) -> BTreeMap<NodeId, NodeSignals> {
        let awake = self.machine.awake(now);
        let seen = self.sessions.iter().filter_map(|(id, connected)| {
            let (at, report) = connected.report.as_ref()?;
            let age = report_age(awake - at);
            let mut signals = NodeSignals::of(report, connected.gate_counters.clone(), age);
            (signals.speeds, signals.audience) = (connected.speeds, connected.audience);
            let NodeFacts { illness, without_room_to_wake, .. } = &connected.facts;
            if illness.is_some() || !without_room_to_wake.is_empty() {
                let without_room_to_wake = without_room_to_wake.clone();
                signals.facts =
                    Arc::new(NodeFacts { illness: *illness, without_room_to_wake, ..NodeFacts::default() });
            }
            Some((*id, signals))
        });
        seen.collect()
    }

    /// A session begins, and replaces an older one of the node.
    pub fn accept(&mut self, node: NodeId, session: u64, now: u64) {
        let since = self.machine.awake(now);
        let connected = Connected {
            end: End { session, last_received: since },
            stored: Vec::new(),
            audience: Audience::Team,
            facts: NodeFacts::default(),
            report: None,
            people_seen_at: None,
            open_at_report: Vec::new(),
            gate_counters: None,
            speeds: None,
            model_speeds: ModelSpeeds::new(),
            capacity: NodeCapacity::default(),
            spent: None,
            sent_spent: None,
            instance: 0,
            since,
            sent: None,
            sent_evict: false,
        };
        self.sessions.insert(node, connected);
    }

    /// A session ended: its answers go on elsewhere.
    pub fn lose(&mut self, node: NodeId, now: u64) -> Vec<Effect> {
        self.sessions.remove(&node);
        let of_it = self.asked_by.iter().filter(|(_, by)| **by == node);
        let mut next = Vec::new();
        for number in of_it.map(|(number, _)| *number).collect::<Vec<u64>>() {
            self.asked_by.remove(&number);
            next.extend(self.answers.drop_answer(number));
        }
        next.extend(self.answers.lose(node, now));
        let mut effects = events::sent(self.errands.lose(node));
        effects.extend(self.follow(next, now));
        effects
    }

    pub fn on_message(
        &mut self,
        node: NodeId,
        session: u64,
        wire: Wire,
        now: u64,
        now_s: u64,
    ) -> Vec<Effect> {
        let awake = self.machine.awake(now);
        match self.sessions.get_mut(&node) {
            Some(connected) if connected.end.session == session => connected.end.last_received = awake,
            _ => return Vec::new(),
        }
        match wire {
            Wire::Close => self.lose(node, now),
            Wire::FromNode(message) => self.learn(node, *message, awake, now_s),
            Wire::Event(number, event) => self.on_event(node, number, event, now),
            Wire::Standby(turn) => {
                self.queue_copy(*turn, node, Some(node), now);
                Vec::new()
            }
            Wire::Open(answer, request) => {
                self.asked_by.insert(answer, node);
                // The client's own endpoint holds requests.
                self.ask(answer, *request, 0, now, now_s)
            }
            Wire::Cancel(answer) if self.asked_by.remove(&answer).is_some() => {
                let next = self.answers.drop_answer(answer);
                self.follow(next, now)
            }
            Wire::FromCoordinator(_) | Wire::Cancel(_) | Wire::KeepAlive => Vec::new(),
        }
    }

    fn learn(&mut self, node: NodeId, message: NodeMessage, awake: u64, now_s: u64) -> Vec<Effect> {
        let open = if matches!(message, NodeMessage::Report(_)) { self.in_flight() } else { Vec::new() };
        let Some(connected) = self.sessions.get_mut(&node) else {
            return Vec::new();
        };
        match message {
            NodeMessage::Hello(hello) => {
                (connected.stored, connected.instance) =
                    (hello.store.models().cloned().collect(), hello.instance)
            }
            NodeMessage::Store(store) => connected.stored = store.models().cloned().collect(),
            NodeMessage::Report(report) => {
                let mut report = *report;
                self.telemetry.ingest(awake / 1000, node, &mut report.readings);
                let own = open.into_iter().filter(|(target, _)| *target == node);
                connected.open_at_report = own.map(|(_, kind)| kind).collect();
                connected.people_seen_at =
                    shows_people(&report.readings).then_some(awake).or(connected.people_seen_at);
                connected.report = Some((awake, Arc::new(report.readings)));
                connected.gate_counters = Some(Arc::new(report.gate_counters));
                connected.audience = Audience::of(node, report.declines);
                connected.facts = report.facts;
                connected.speeds = Some(report.speeds);
                connected.model_speeds = report.model_speeds;
                connected.capacity = report.capacity;
            }
            NodeMessage::Spent(batch) => connected.spent = Some(batch),
            NodeMessage::Evicted => return vec![Effect::Commit(Command::RevokeNode { node, now_s })],
            _ => {}
        }
        Vec::new()
    }

    /// Adds a request that waits up to `hold` milliseconds for a target.
    pub fn ask(&mut self, number: u64, request: Request, hold: u64, now: u64, now_s: u64) -> Vec<Effect> {
        self.answers.ask(number, request, hold, now);
        let mut effects = self.make_room(now, now_s);
        let next = self.with_view(now, now_s, |answers, view| answers.advance_one(number, view, now));
        effects.extend(self.follow(next, now));
        effects
    }

    /// Cancels a client's request.
    pub fn give_up(&mut self, number: u64, now: u64) -> Vec<Effect> {
        if let Some(router) = &mut self.router {
            router.given_up(number);
        }
        let next = self.answers.drop_answer(number);
        self.follow(next, now)
    }

    /// Handles a client's request.
    pub fn on_client(&mut self, number: u64, request: Request, now: u64, now_s: u64) -> Vec<Effect> {
        let hold = self.state.fallback(request.class).hold().as_millis() as u64;
        self.ask(number, request, hold.max(LOAD_TIMEOUT_MS), now, now_s)
    }
}

/// Cluster state in the middle of a leader's round.
struct RoundState<'a> {
    state: Cow<'a, ClusterState>,
}

impl<'a> RoundState<'a> {
    fn of(state: &'a ClusterState, due: &[Command]) -> Self {
        let mut known = Self { state: Cow::Borrowed(state) };
        due.iter().for_each(|command| known.learn(command));
        known
    }

    fn learn(&mut self, command: &Command) {
        apply(self.state.to_mut(), command);
    }

    fn take(&mut self, commands: Vec<Command>, due: &mut Vec<Command>) {
        commands.iter().for_each(|command| self.learn(command));
        due.extend(commands);
    }
}

/// The simulated network is a LAN.
fn report_age(age_ms: u64) -> ReportAge {
    ReportAge { age_ms, ..ReportAge::NOW }
}
