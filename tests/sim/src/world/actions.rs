//! What happens to the world from outside.

use pomona_common::machine::gate_counters::FirstToken;
use pomona_common::{ModelName, Share};
use pomona_decide::{Command, SpillId};

use crate::cluster::model;
use crate::engine::Wedged;
use crate::mac::Person;
use crate::machine::Machine;
use crate::wire::Id;
use crate::world::client::{ClientRequest, End};
use crate::world::{World, addresses};

/// Clock changes up to this many seconds do not affect recorded usage.
const NOTICED_S: u64 = 900;

#[derive(Debug, Clone)]
pub enum Action {
    Sleep(Id),
    Wake(Id),
    Stall(Id, bool),
    Kill(Id),
    Start(Id),
    /// Cuts the link from the first to the second, or restores it.
    Cut(Id, Id, bool),
    /// Starts or stops packet loss on a link: messages arrive late.
    Loses(Id, Id, bool),
    /// Approves the cloud for so many seconds and tokens, or revokes that.
    Approve(Option<(u64, u64)>),
    /// Whether the second model is private.
    SetPrivate(bool),
    /// Asks for a cloud at this coordinator.
    Spill(u64),
    /// A cloud's answer took so many tokens.
    Settle(SpillId, u64),
    /// A request with a key takes so many tokens at a node's endpoint.
    Take(usize, u64),
    /// Sets the error of a machine's wall clock, in seconds.
    Steps(Id, i64),
    Commit(Command),
    /// What a person does at a node from now on.
    Person(usize, Person),
    /// Overrides the power reading in watts, or restores the real one.
    OverrideWatts(usize, Option<f32>),
    /// Overrides the memory pressure in percent, or restores the real one.
    OverridePressure(usize, Option<f32>),
    /// Overrides the engine's footprint, in percent of the memory, or restores the real one.
    OverrideResident(usize, Option<f32>),
    /// Overrides the swap in use in MB, and whether it grows, likewise.
    OverrideSwap(usize, Option<(f32, bool)>),
    /// Reports a made-up first token of an interactive answer.
    InjectFirstToken(usize, FirstToken),
    /// Overrides total and available memory, as shares of the real total.
    OverrideMemory(usize, Option<(f64, f64)>),
    /// Its battery holds so many percent.
    Battery(usize, f64),
    /// Wedges the engine, or resumes it.
    Wedge(usize, Option<Wedged>),
    /// Crashes and restarts the engine.
    Crash(usize),
    /// The system kills its engine, for want of memory.
    Kills(usize),
    /// Sets `node.share`.
    Share(usize, Share),
    /// `pomona model prune` for one model.
    Prune(usize, ModelName),
    /// `pomona leave`.
    Leave(usize),
    Ask(Id, ClientRequest),
}

impl World {
    pub fn act(&mut self, action: Action) {
        if !matches!(action, Action::Ask(..) | Action::InjectFirstToken(..)) {
            self.log_event(format_args!("{action:?}"));
        }
        let now = self.now;
        match action {
            Action::Sleep(id) => self.machine(id).sleep(now),
            Action::Wake(id) => self.machine(id).wake(now),
            Action::Stall(id, stalled) => self.machine(id).stall(stalled, now),
            Action::Kill(id) => self.kill(id),
            Action::Start(id) => {
                let machine = self.machine(id);
                if std::mem::take(&mut machine.off) {
                    machine.boots += 1;
                }
            }
            Action::Cut(from, to, true) => {
                self.cuts.insert((from, to));
            }
            Action::Cut(from, to, false) => {
                self.cuts.remove(&(from, to));
            }
            Action::Person(node, person) => self.set_person(node, person),
            Action::Battery(node, percent) => self.nodes[node].mac.charge(percent),
            Action::Wedge(node, wedged) => {
                if self.nodes[node].machine.runs() {
                    let effects = self.nodes[node].wedge(wedged, now);
                    self.apply_node_effects(node, effects);
                }
            }
            Action::OverrideMemory(node, memory) => self.nodes[node].mac.overrides.memory = memory,
            Action::OverrideWatts(node, watts) => self.nodes[node].mac.overrides.watts = watts,
            Action::OverridePressure(node, percent) => self.nodes[node].mac.overrides.pressure = percent,
            Action::OverrideResident(node, percent) => self.nodes[node].mac.overrides.resident = percent,
            Action::OverrideSwap(node, swap) => self.nodes[node].mac.overrides.swap = swap,
            Action::InjectFirstToken(node, first) => self.nodes[node].engine.note(Some(first)),
            Action::Crash(node) => self.crash(node),
            Action::Kills(node) => {
                if self.nodes[node].machine.runs() {
                    self.nodes[node].count_kill();
                }
                self.crash(node);
            }
            Action::Loses(from, to, true) => {
                self.lossy.insert((from, to));
            }
            Action::Loses(from, to, false) => {
                self.lossy.remove(&(from, to));
            }
            Action::Approve(approval) => self.approve(approval),
            Action::SetPrivate(private) => self.set_private(private),
            Action::Spill(number) => self.spill(number),
            Action::Settle(id, tokens) => self.settle(id, tokens),
            Action::Take(node, tokens) => {
                if self.nodes[node].machine.runs() {
                    let now_s = self.nodes[node].now_s(now);
                    self.nodes[node].quota.take(&model(0), tokens, now_s);
                }
            }
            Action::Steps(Id::Coordinator(number), seconds) => self.coordinator(number).clock_off_s = seconds,
            Action::Steps(Id::Node(node), seconds) => self.set_clock_offset(node, seconds),
            Action::Share(node, share) => self.nodes[node].share = share,
            Action::Prune(node, model) => self.prune(node, &model),
            Action::Leave(node) => self.leave(node),
            Action::Commit(command) => self.log.commit(command, &mut self.random),
            Action::Ask(entry, request) => {
                self.ask(entry, request, None);
            }
        }
    }

    fn set_person(&mut self, node: usize, person: Person) {
        let now = self.now;
        self.nodes[node].mac.person = person;
        if !person.unplugged && self.nodes[node].mac.has_gone_out() {
            self.nodes[node].mac.charge(1.0);
            self.machine(Id::Node(node)).wake(now);
        }
    }

    fn set_clock_offset(&mut self, node: usize, seconds: i64) {
        let before = std::mem::replace(&mut self.nodes[node].clock_off_s, seconds);
        if before.abs_diff(seconds) > NOTICED_S {
            self.nodes[node].quota.stepped();
        }
    }

    fn crash(&mut self, node: usize) {
        if self.nodes[node].machine.runs() {
            let effects = self.nodes[node].crash(self.now);
            self.apply_node_effects(node, effects);
        }
    }

    fn machine(&mut self, id: Id) -> &mut Machine {
        match id {
            Id::Node(node) => &mut self.nodes[node].machine,
            Id::Coordinator(number) => &mut self.coordinator(number).machine,
        }
    }

    fn kill(&mut self, id: Id) {
        let known = addresses(self.coordinators.len() as u64);
        let now = self.now;
        match id {
            Id::Node(node) => self.nodes[node].restart(&known, now),
            Id::Coordinator(number) => self.coordinator(number).restart(),
        }
        for client in self.clients.values_mut() {
            if client.entry == id && client.end.is_none() {
                client.end = Some(End::WithEntry);
            }
        }
        self.machine(id).off = true;
        self.channels.retain(|(from, to), _| *from != id && *to != id);
    }
}
