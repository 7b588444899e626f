//! Checks gates against the table in docs/reference/thresholds.md, without any knowledge of their implementation. Not judged is what
//! lies between what must trip and what must not: readings at the limit, times in which no leader heard the node, and
//! swap with an unknown baseline.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::{Class, ModelName, NodeId};
use pomona_decide::{Command, Transition};

use super::led_by;
use super::level::{Level, Levels, Observation, REACTION_DELAY_S};
use crate::cluster::{BEGAN_S, node_id};
use crate::trouble::{COORDINATORS, NODES};
use crate::world::World;

/// Seconds before a transition in which changes may not have been seen.
pub(super) const TRANSITION_MARGIN_S: usize = 3;
/// Seconds over which watts are averaged here, and seconds by which the leaders' own smoothing delays changes.
const POWER_WINDOW_S: usize = 5;
const SMOOTHING_LAG_S: usize = 12;
/// Seconds after a write to swap that still count as writing.
const SWAP_WRITE_WINDOW_S: usize = 30;
/// Seconds away after which a node's gates reset, and from its last report to its session's end.
pub(super) const RESET_AFTER_S: usize = 600;
pub(super) const SESSION_TIMEOUT_S: usize = 30;

/// A line of the table: the gate trips after `trips_s` seconds above `above`, escalates after `second_s` more, and
/// clears after `clears_s` seconds at or below `clear_at`.
struct Line {
    gate: Gate,
    above: f64,
    trips_s: usize,
    second_s: Option<usize>,
    clear_at: f64,
    clears_s: usize,
    /// Delay of the measurement, in seconds.
    lag: usize,
    /// Tolerance around a limit, as a share of it.
    at_limit: f64,
}

/// Gates that depend on a machine's readings.
const TABLE: [Line; 3] = [
    Line {
        gate: Gate::Swap,
        above: 768.0,
        trips_s: 90,
        second_s: None,
        clear_at: 576.0,
        clears_s: 60,
        lag: 0,
        at_limit: 0.005,
    },
    Line {
        gate: Gate::Residency,
        above: 82.0,
        trips_s: 600,
        second_s: Some(300),
        clear_at: 78.0,
        clears_s: 120,
        lag: 0,
        at_limit: 0.005,
    },
    Line {
        gate: Gate::Comfort,
        above: 100.0,
        trips_s: 60,
        second_s: None,
        clear_at: 95.0,
        clears_s: 60,
        lag: SMOOTHING_LAG_S,
        at_limit: 0.12,
    },
];

/// A node at the end of a second.
#[derive(Debug, Clone, Copy)]
struct Second {
    /// Lower and upper bound for each line of the table: MB, percent of memory, percent of the power budget.
    counts: [(f64, f64); 3],
    watts: f64,
    /// Whether more is being written to swap.
    writes: bool,
    /// Tokens of batch answers so far.
    made: u64,
    /// The leader and its election, and whether it hears the node.
    leader: Option<(u64, u64)>,
    is_reporting: bool,
    /// The bounds of swap for each coordinator that hears the node, whether or not it leads.
    swap_by: [Option<(f64, f64)>; COORDINATORS as usize],
}

/// A kind of situation that the reference judges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Case {
    Tripped,
    Escalated,
    Clear,
    /// Tripped by swap in use, without new writes.
    AboveLevel,
    /// Cleared because the node was away.
    Away,
}

impl Case {
    fn allows(self, stage: Stage) -> bool {
        match self {
            Self::Escalated => stage == Stage::Escalated,
            Self::Clear => stage == Stage::Clear,
            _ => stage != Stage::Clear,
        }
    }
}

/// A run second by second, with its engine kills and the number of judged cases.
#[derive(Default)]
pub(super) struct History {
    nodes: [Vec<Second>; NODES],
    /// By node and coordinator: each keeps its own baselines, whether or not it leads.
    levels: [[Levels; COORDINATORS as usize]; NODES],
    kills: BTreeMap<(NodeId, ModelName), Vec<u64>>,
    /// Gates that have acted.
    opened: BTreeSet<(usize, Gate)>,
    pub(super) judged: BTreeMap<(Gate, Case), usize>,
}

impl Line {
    fn is_above(&self, (least, _): (f64, f64)) -> bool {
        least > self.above * (1.0 + self.at_limit)
    }

    fn may_be_above(&self, (_, most): (f64, f64)) -> bool {
        most > self.above * (1.0 - self.at_limit)
    }

    fn is_clear(&self, (_, most): (f64, f64)) -> bool {
        most < self.clear_at * (1.0 - self.at_limit)
    }

    fn may_be_clear(&self, (least, _): (f64, f64)) -> bool {
        least < self.clear_at * (1.0 + self.at_limit)
    }
}

impl History {
    pub(super) fn killed(&mut self, node: NodeId, model: &ModelName, now: u64) {
        let subject = (node, model.clone());
        self.kills.entry(subject).or_default().push(now);
    }

    /// Records a second and returns the violations.
    pub(super) fn observe(&mut self, world: &World, node: usize) -> Vec<String> {
        let seen = self.see(world, node);
        self.nodes[node].push(seen);
        self.missing_transitions(world, node)
    }

    fn see(&mut self, world: &World, node: usize) -> Second {
        let (one, before) = (&world.nodes[node], &self.nodes[node]);
        let overrides = &one.mac.overrides;
        let watts = overrides.watts.map_or(one.mac.watts, f64::from);
        let last = &before[before.len().saturating_sub(POWER_WINDOW_S - 1)..];
        let sum: f64 = last.iter().map(|one| one.watts).sum::<f64>() + watts;
        let mean = sum / (last.len() + 1) as f64;
        let comfort = one.comfort.map_or(0.0, |comfort| 100.0 * mean / comfort);
        let resident = 100.0 * one.mac.engine_bytes / one.mac.total();
        let resident = overrides.resident.map_or(resident, f64::from);
        let (used, writes) =
            overrides.swap.map_or((one.mac.swap / 1e6, false), |(mb, writes)| (mb.into(), writes));
        let (leader, is_reporting) = led_by(world, node);
        let made = one.engine.tokens[Class::Batch];
        let wrote = before.iter().rev().take(SWAP_WRITE_WINDOW_S + TRANSITION_MARGIN_S).any(|one| one.writes);
        let batch = one.engine.of_class(Class::Batch) > 0;
        let had_batch = batch || made != before.last().map_or(0, |last| last.made);
        let swap_at = |level| match level {
            _ if writes => (used, used),
            Level::Unknown => (0.0, used),
            Level::All if wrote => (0.0, used),
            Level::All => (0.0, 0.0),
            Level::Within(least, most) => {
                let rest = (used - least).max(0.0);
                ((used - most).max(0.0), if wrote { used } else { rest })
            }
        };

        let swap_by = std::array::from_fn(|index| {
            let coordinator = &world.coordinators[index];
            let is_heard = coordinator.machine.runs()
                && one.machine.runs()
                && coordinator.has_contact(one.id, world.now);
            let is_open = coordinator.state.gates.stage(one.id, &(Gate::Swap, None)) != Stage::Clear;
            let seen = Observation { is_heard, batch, had_batch, used, is_open };
            let level = self.levels[node][index].next(&seen);
            is_heard.then(|| swap_at(level))
        });
        let swap = leader.and_then(|(leader, _)| swap_by[leader as usize - 1]);
        let swap = swap.unwrap_or_else(|| swap_at(Level::Unknown));
        Second {
            counts: [swap, (resident, resident), (comfort, comfort)],
            watts,
            writes,
            made,
            leader,
            is_reporting,
            swap_by,
        }
    }

    /// Checks that conditions seen by one leader for long enough have tripped or cleared their gates.
    fn missing_transitions(&mut self, world: &World, node: usize) -> Vec<String> {
        let seconds = &self.nodes[node];
        let Some(leader) = seconds.last().and_then(|last| last.leader) else {
            return Vec::new();
        };
        let book = &world.coordinators[leader.0 as usize - 1].state.gates;
        let (id, now) = (node_id(node), world.now);
        let mut broken = Vec::new();
        let under_it = |window: usize, is_so: &dyn Fn(&Second) -> bool| {
            let is_so = |one: &Second| one.leader == Some(leader) && is_so(one);
            seconds.len() > window && seconds[seconds.len() - window..].iter().all(is_so)
        };
        let lasts = |window: usize, is_so: &dyn Fn(&Second) -> bool| {
            under_it(window, &|one| one.is_reporting && is_so(one))
        };
        let is_away =
            under_it(RESET_AFTER_S + SESSION_TIMEOUT_S + REACTION_DELAY_S, &|one| !one.is_reporting);
        for (i, line) in TABLE.iter().enumerate() {
            let passed = |one: &Second| line.is_above(one.counts[i]);
            let over = |one: &Second| line.is_clear(one.counts[i]);
            let trips = line.trips_s + REACTION_DELAY_S + line.lag;
            let must = match () {
                () if is_away => Case::Clear,
                () if line.second_s.is_some_and(|more| lasts(trips + more + REACTION_DELAY_S, &passed)) => {
                    Case::Escalated
                }
                () if lasts(trips, &passed) => Case::Tripped,
                () if lasts(line.clears_s + REACTION_DELAY_S + line.lag, &over) => Case::Clear,
                () => continue,
            };
            let is = book.stage(id, &(line.gate, None));
            if is != Stage::Clear {
                self.opened.insert((node, line.gate));
            }
            // A gate that never tripped proves nothing by being clear.
            if must != Case::Clear || self.opened.contains(&(node, line.gate)) {
                *self.judged.entry((line.gate, must)).or_default() += 1;
            }
            if line.gate == Gate::Swap && must == Case::Tripped && lasts(trips, &|one| !one.writes) {
                *self.judged.entry((line.gate, Case::AboveLevel)).or_default() += 1;
            }
            if !must.allows(is) {
                let counts = seconds.last().map_or((0.0, 0.0), |one| one.counts[i]);
                let is = is.as_str();
                broken.push(format!(
                    "{now}: {} of node {node} is {is}, and must be {must:?} at {counts:.0?}",
                    line.gate
                ));
            }
        }
        let is_known =
            |at: &u64| now > at + 1000 * REACTION_DELAY_S as u64 && lasts(REACTION_DELAY_S, &|_| true);
        for ((_, model), times) in self.kills.iter().filter(|((of, _), _)| *of == id) {
            if !times.get(1).is_some_and(is_known) {
                continue;
            }
            *self.judged.entry((Gate::Kills, Case::Tripped)).or_default() += 1;
            if book.stage(id, &(Gate::Kills, Some(model.clone()))) == Stage::Clear {
                broken.push(format!("{now}: {model} was killed twice on node {node}, and its gate is clear"));
            }
        }
        broken
    }

    /// Checks that no gate tripped or cleared before its delay was over.
    pub(super) fn unjustified_transitions(&mut self, world: &World) -> Vec<String> {
        let transitions = world.log.entries.iter().filter_map(|entry| match &entry.command {
            Command::PassGate(transition) => Some(transition),
            _ => None,
        });
        let mut broken = Vec::new();
        let mut last: BTreeMap<_, (Stage, Option<usize>)> = BTreeMap::new();
        for one in transitions {
            let at = (one.at_s - BEGAN_S) as usize;
            let Some(node) = (0..NODES).find(|node| node_id(*node) == one.node) else {
                continue;
            };
            let line = TABLE.iter().enumerate().find(|(_, line)| line.gate == one.subject.0);
            let is_above = |window, (i, line): (usize, &Line)| {
                self.all(node, at, window, line, &|one| line.may_be_above(one.counts[i]))
            };
            let is_calm = |(i, line): (usize, &Line)| {
                self.all(node, at, line.clears_s, line, &|one| line.may_be_clear(one.counts[i]))
            };
            let subject = (one.node, one.subject.clone());
            let (stage, before) = last.get(&subject).copied().unwrap_or((Stage::Clear, None));
            let is_again =
                one.from == one.to && before.is_some_and(|before| at <= before + TRANSITION_MARGIN_S);
            if stage != one.from || is_again {
                // Proposed again before it was applied: it has no effect.
                continue;
            }
            last.insert(subject, (one.to, Some(at)));
            let holds = match (line, one.from, one.to) {
                (Some((i, line)), Stage::Clear, Stage::Tripped) => is_above(line.trips_s, (i, line)),
                (Some(_), Stage::Clear, _) => false,
                (Some(line), _, Stage::Clear) if is_calm(line) => true,
                (Some((_, line)), _, Stage::Clear) => {
                    *self.judged.entry((line.gate, Case::Away)).or_default() += 1;
                    self.is_away(node, at)
                }
                (Some((i, line)), _, Stage::Escalated) => line.second_s.is_some_and(|more| {
                    let is_time = before.is_some_and(|before| at + TRANSITION_MARGIN_S >= before + more);
                    is_time && is_above(more, (i, line))
                }),
                (Some(_), _, Stage::Tripped) => false,
                (None, _, Stage::Clear) => false,
                (None, ..) => one.subject.0 == Gate::Kills && self.killed_by(one, at) >= 2,
            };
            if !holds {
                let (gate, to) = (one.subject.0, one.to.as_str());
                broken.push(format!("{at} s: {gate} of node {node} is {to}: {}", one.reason));
            }
        }
        broken
    }

    /// Whether a condition held in the `wanted` seconds before a transition, of those that some coordinator heard.
    fn all(
        &self,
        node: usize,
        at: usize,
        wanted: usize,
        line: &Line,
        is_so: &dyn Fn(&Second) -> bool,
    ) -> bool {
        let seconds = &self.nodes[node][..at.min(self.nodes[node].len())];
        (0..COORDINATORS as usize).any(|coordinator| {
            let as_heard = |one: &Second| {
                let [_, resident, comfort] = one.counts;
                Some(Second { counts: [one.swap_by[coordinator]?, resident, comfort], ..*one })
            };
            let heard: Vec<Second> = seconds.iter().filter_map(as_heard).collect();
            let from = heard.len().saturating_sub(wanted - TRANSITION_MARGIN_S);
            let until = heard.len().saturating_sub(TRANSITION_MARGIN_S.max(line.lag));
            !heard.is_empty() && heard[from..until.max(from)].iter().all(is_so)
        })
    }

    /// Whether a node was unheard for long enough to reset its gates.
    fn is_away(&self, node: usize, at: usize) -> bool {
        let seconds = &self.nodes[node][..at.min(self.nodes[node].len())];
        let last = &seconds[seconds.len().saturating_sub(RESET_AFTER_S - TRANSITION_MARGIN_S)..];
        last.iter().all(|one| !one.is_reporting)
    }

    fn killed_by(&self, one: &Transition, at: usize) -> usize {
        let subject = one.subject.1.clone().map(|model| (one.node, model));
        let times = subject.and_then(|subject| self.kills.get(&subject));
        times.map_or(0, |times| times.iter().filter(|time| **time / 1000 <= at as u64).count())
    }
}
