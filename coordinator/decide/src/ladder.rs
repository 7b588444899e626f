//! The offload ladder: decides from a node's reports how much batch work it sheds. It climbs step by step, each with a
//! reason, and comes back down once the node has been calm for long enough. Interactive work is not affected.
//!
//! Every coordinator keeps in a [`Ladder`] since when nodes are stressed or calm. Their levels are replicated
//! ([`Offload`](crate::Offload)), so the next leader continues from there.
//!
//! - Every half second the leader gives each node at most one step, with its reason.
//! - Batch that gets no time for three seconds moves at once, where others have room for all of it.
//! - Routers ask a node that sheds work last, and it refuses new batch work itself. *Tighten* and *pause* are knobs
//!   of its engine.
//! - Answers are moved by the endpoint that relays them. It leaves the present target only when another one has
//!   promised to continue, and a quarter of the nodes may do so at once.
//! - A node forgets its level when no coordinator was in reach for five minutes.

mod present_reason;
mod signals;
mod standing;
mod stress;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::machine::chip::Tier;
use pomona_common::{Class, MachineRole, ModelName, NodeId, Pools, ShedLevel, Shedding};
use pomona_routing::Purpose;

pub use signals::NodeSignals;
pub use standing::{StalledBatch, standing};

use crate::command::Command;
use crate::fallback::RequestScope;
use crate::records::offload::{Comfort, ShedRecord};
use crate::smoothing::{Ewma, Sustained};
use crate::state::ClusterState;
use stress::{LITTLE_COMFORT, Limits, PreviousVerdict, Stress, stress};

/// Time for which a node is stressed before the ladder acts. It pauses batch by itself within seconds
/// (`Pacer` in `pomona_node_decide`), and most builds are over before then.
const STRESS_DELAY: Duration = Duration::from_mins(1);
/// The same for stress that hardly ends sooner, such as running on battery.
const LASTING_STRESS_DELAY: Duration = Duration::from_secs(20);
/// The same where waiting does harm: memory is short, or the chip throttles.
const URGENT_STRESS_DELAY: Duration = Duration::from_secs(3);
/// Time between two steps up: long enough for the smoothed watts to show seven eighths of the last step's effect.
const STEP_UP_INTERVAL: Duration = Duration::from_secs(10);
/// The same where waiting does harm.
const URGENT_STEP_UP_INTERVAL: Duration = Duration::from_secs(3);
/// Time after which stalled batch work moves, if other nodes have room for all of it. Where little is free, prefilling
/// it again costs others more (5 % of the simulated day's tokens).
const STALLED_MOVE_DELAY: Duration = Duration::from_secs(3);
/// Time of calm after which such a node takes batch again: most builds are over within a minute.
const QUICK_RECOVERY_DELAY: Duration = Duration::from_secs(5);
/// Beginning of the reason for such a move. Stored plans have this text.
pub const STALLED_REASON: &str = "batch gets no time";
/// Time for which paused work stays when the stress may soon be over, as with a build. Its new node has to prefill it
/// again, which costs more than a minute's pause. Outside the engine it is unknown whether a request without a token is
/// still queued or mostly prefilled: moving these at once lost 1 % of all prefilling in the simulated day (`sim day`,
/// 70 %).
const PAUSED_MOVE_DELAY: Duration = Duration::from_secs(90);
/// Time for which a node is calm before it steps down; doubled each time that it stepped down too early.
const RECOVERY_DELAY: Duration = Duration::from_secs(20);
/// Time between two steps down.
const STEP_DOWN_INTERVAL: Duration = Duration::from_secs(10);
/// Seconds after a step down within which new stress means that it came too early.
const RELAPSE_S: u64 = 1800;
/// Number of times that [`RECOVERY_DELAY`] is doubled at most: up to 80 s, during which clients wait for paused work.
const MAX_RELAPSES: u8 = 2;
/// Age above which a node's last report says neither stressed nor calm. Until then, a late report stops the timers.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between unloading two models: another node may have to load the first one before it goes.
const UNLOAD_INTERVAL: Duration = Duration::from_mins(5);
/// Seconds for which an unloaded model stays away: a program that needs the memory is usually open for long.
const UNLOADED_S: u64 = 3600;
/// One in this many nodes moves batch work at a time, so that its effect on the receiving nodes shows first.
const MOVING_SHARE: usize = 4;
/// Time after which a node no longer counts towards that limit.
const MOVE_WINDOW: Duration = Duration::from_mins(1);

#[derive(Debug, Clone, Default)]
pub struct Ladder {
    nodes: BTreeMap<NodeId, ShedTracker>,
}

#[derive(Debug, Clone, Default)]
struct ShedTracker {
    watts: Ewma,
    stressed: Sustained,
    calm: Sustained,
    /// Since when there is stress that counts only if it lasts.
    sustained: Sustained,
    /// The current level and since when, as far as this coordinator knows.
    level_since: Option<(ShedLevel, Duration)>,
    /// Since when its level pauses batch, likewise.
    stands: Sustained,
    /// Since when the node itself gives batch no time.
    still: Sustained,
    /// Since when it is short of memory.
    short: Sustained,
    /// Whether the last step up moved stalled batch work. After a restart that is unknown, and the usual pace holds.
    moved_stalled: bool,
    /// When it was looked at last.
    looked: Duration,
}

impl Ladder {
    /// The steps that are due: at most one a node. `now` is of a clock that stands still while the machine
    /// sleeps; `signals` are of the nodes that are connected.
    pub fn steps(
        &mut self,
        state: &ClusterState,
        signals: &BTreeMap<NodeId, NodeSignals>,
        now: Duration,
        now_s: u64,
    ) -> Vec<Command> {
        self.nodes.retain(|id, _| signals.contains_key(id));
        let is_moving = |(id, node): &(&NodeId, &NodeSignals)| {
            let shed_level = state.shedding(**id).shed_level;
            let moves = shed_level >= ShedLevel::MoveQueued && node.batch() > 0;
            // Work that no node has taken by then does not block other moves.
            let watched = self.nodes.get(id);
            let is_young = watched.is_none_or(|watched| watched.at_level_for(shed_level, now) < MOVE_WINDOW);
            moves && is_young && room(**id, node, state, signals, now_s) > 0
        };
        let mut moving = signals.iter().filter(is_moving).count();
        let at_once = (signals.len() / MOVING_SHARE).max(1);
        let mut steps = Vec::new();
        // If two nodes would unload the same model, one keeps it.
        let mut leaving = BTreeSet::new();
        for (id, node) in signals {
            let Some(record) = state.nodes.get(id) else {
                continue;
            };
            let watched = self.nodes.entry(*id).or_default();
            let before = state.offload.shed.get(id).cloned().unwrap_or_default();
            let room = room(*id, node, state, signals, now_s);
            let can_go = room > 0;
            let limits = Limits {
                watts: watched.smooth(node, now),
                can_go,
                ..limits(*id, record.role, node, state, signals, now_s)
            };
            let stress = watched.observe(node, limits, before.shedding.shed_level, now);
            let may_move = before.shedding.shed_level >= ShedLevel::MoveQueued || moving < at_once;
            let has_room = can_go && may_move;
            let has_room_for_all = may_move && room >= node.batch();
            let step = watched
                .up(node, &before, stress.as_ref(), (has_room, has_room_for_all), now, now_s)
                .inspect(|shed_level| watched.moved_stalled = skips_pause(&before, *shed_level))
                .map(|shed_level| climbed(&before, shed_level, stress.as_ref(), node.occupied, now_s))
                .or_else(|| {
                    let shed_level = watched.down(node, &before, stress.as_ref(), now)?;
                    Some(descended(&before, shed_level, now_s))
                });
            let unloads = |shed: &ShedRecord| shed.shedding.shed_level == ShedLevel::Unload;
            let is_taken = |shed: &ShedRecord| !unloads(shed) || leaving.insert(node.spare.clone());
            if let Some(shed) = step.filter(is_taken) {
                moving += usize::from(shed.shedding.shed_level >= ShedLevel::MoveQueued);
                steps.push(command(*id, node, before.shedding.shed_level, shed, now_s));
            }
        }
        steps
    }
}

impl ShedTracker {
    fn smooth(&mut self, node: &NodeSignals, now: Duration) -> Option<f32> {
        Some(self.watts.add(node.power.value()?.get(), now))
    }

    /// Updates the timers for stress and calm. A node without recent reports is neither.
    fn observe(
        &mut self,
        node: &NodeSignals,
        limits: Limits,
        shed_level: ShedLevel,
        now: Duration,
    ) -> Option<Stress> {
        if self.level_since.is_none_or(|(known, _)| known != shed_level) {
            self.level_since = Some((shed_level, now));
        }
        self.stands.note(shed_level >= ShedLevel::Pause, now);
        let passed = now.saturating_sub(std::mem::replace(&mut self.looked, now));
        if node.report_age.is_late() {
            let is_gone = Duration::from_millis(node.report_age.age_ms) > SILENCE_TIMEOUT;
            self.stressed.pause(passed, is_gone);
            self.calm.pause(passed, is_gone);
            self.sustained.pause(passed, is_gone);
            self.short.pause(passed, is_gone);
            self.still.pause(passed, is_gone);
            return None;
        }
        let before = PreviousVerdict {
            stressed: self.stressed.is_so() || shed_level > ShedLevel::Normal,
            short: self.short.is_so(),
        };
        let stress = stress(node, limits, before);
        let is_short = stress.as_ref().is_some_and(|stress| stress.frees_memory);
        self.short.note(is_short, now);
        self.still.note(node.stands, now);
        // Stress that justifies only a lower level counts as calm, so that the node can step down. Levels above a pause
        // are treated as a pause, because the way down skips it.
        let justified = shed_level.min(ShedLevel::Pause);
        let is_stressed = stress.as_ref().is_some_and(|stress| stress.up_to >= justified);
        self.stressed.note(is_stressed, now);
        self.calm.note(!is_stressed, now);
        let waits = |stress: &Stress| stress.up_to > stress.sudden_to.max(shed_level);
        self.sustained.note(is_stressed && stress.as_ref().is_some_and(waits), now);
        stress
    }

    /// How long it has been on this level, as far as it was looked at since.
    fn at_level_for(&self, shed_level: ShedLevel, now: Duration) -> Duration {
        let since = self.level_since.filter(|(known, _)| *known == shed_level);
        since.map_or(Duration::ZERO, |(_, since)| now.saturating_sub(since))
    }

    /// The next level up, if it is due and would have an effect. The same level again means to free memory as well, or to
    /// unload one more model.
    fn up(
        &self,
        node: &NodeSignals,
        before: &ShedRecord,
        stress: Option<&Stress>,
        (has_room, has_room_for_all): (bool, bool),
        now: Duration,
        now_s: u64,
    ) -> Option<ShedLevel> {
        let shed_level = before.shedding.shed_level;
        let is_sudden = stress.is_some_and(|stress| stress.sudden_to > shed_level);
        let lasts = stress.is_some_and(|stress| stress.lasts);
        let frees_memory = stress.is_some_and(|stress| stress.frees_memory);
        if shed_level >= ShedLevel::Pause && frees_memory && !before.shedding.frees_memory {
            return Some(shed_level);
        }
        let has_lasted = |since: &Sustained, wanted| since.lasted(now).is_some_and(|lasted| lasted >= wanted);
        let has_settled = self.at_level_for(shed_level, now) >= STALLED_MOVE_DELAY;
        let gets_none = node.stands && has_lasted(&self.still, STALLED_MOVE_DELAY) && has_settled;
        if gets_none && has_room_for_all && shed_level < ShedLevel::MoveRunning {
            return Some(ShedLevel::MoveRunning);
        }
        let unloads = unloads(node) && has_lasted(&self.short, STRESS_DELAY);
        let since_last = Duration::from_secs(now_s.saturating_sub(before.since_s));
        if shed_level == ShedLevel::Unload && unloads && since_last >= UNLOAD_INTERVAL {
            return Some(shed_level);
        }
        // Paused work moves where it can, whether or not the pause has helped.
        let is_stranded = shed_level >= ShedLevel::Pause && node.batch() > 0 && !node.report_age.is_late();
        let sustained = if lasts { LASTING_STRESS_DELAY } else { STRESS_DELAY };
        let begins = shed_level == ShedLevel::Normal || before.fell;
        let up_to = match stress {
            Some(stress) if stress.up_to > shed_level && has_lasted(&self.sustained, sustained) => {
                stress.up_to
            }
            // Harmful stress acts early, but only up to its own level.
            Some(stress) if is_sudden && (!begins || has_lasted(&self.stressed, URGENT_STRESS_DELAY)) => {
                stress.sudden_to
            }
            _ if is_stranded => ShedLevel::MoveRunning,
            _ => return None,
        };
        let step = if is_sudden { URGENT_STEP_UP_INTERVAL } else { STEP_UP_INTERVAL };
        if shed_level > ShedLevel::Normal && self.at_level_for(shed_level, now) < step {
            return None;
        }
        // After a relapse, another pause would not help either, so work may move at once. Not so while a person's own
        // work is the cause, or once the stress is over: such pauses are short.
        let relapses = before.relapses > 0 && stress.is_some() && !node.occupied;
        let stood_for = self.stands.lasted(now).unwrap_or_default();
        let stood = is_sudden || lasts || relapses || stood_for >= PAUSED_MOVE_DELAY;
        let mut above = ShedLevel::ALL.into_iter().filter(|next| *next > shed_level && *next <= up_to);
        above.find(|next| match next {
            ShedLevel::Normal => false,
            ShedLevel::Hold => true,
            // Tightening speeds up interactive work but does not cool: a machine is as warm with a quarter of the slots.
            ShedLevel::Tighten => node.running > 0 && up_to == ShedLevel::Tighten,
            ShedLevel::Pause => node.running > 0,
            ShedLevel::MoveQueued => node.waiting > 0 && has_room && (stood || node.running == 0),
            ShedLevel::MoveRunning => node.batch() > 0 && has_room && stood,
            ShedLevel::Unload => unloads,
        })
    }

    /// The level below, when the node has been calm for long enough.
    fn down(
        &self,
        node: &NodeSignals,
        before: &ShedRecord,
        stress: Option<&Stress>,
        now: Duration,
    ) -> Option<ShedLevel> {
        let shed_level = before.shedding.shed_level;
        let calm_for = self.calm.lasted(now)?;
        if shed_level == ShedLevel::MoveRunning && self.moved_stalled {
            let is_over = !node.stands
                && calm_for >= QUICK_RECOVERY_DELAY
                && self.at_level_for(shed_level, now) >= QUICK_RECOVERY_DELAY;
            return is_over.then_some(ShedLevel::Normal);
        }
        let asked = RECOVERY_DELAY * (1 << before.relapses.min(MAX_RELAPSES));
        if shed_level == ShedLevel::Normal
            || calm_for < asked
            || self.at_level_for(shed_level, now) < STEP_DOWN_INTERVAL
        {
            return None;
        }
        Some(match shed_level {
            _ if shed_level <= ShedLevel::Hold => ShedLevel::Normal,
            // No batch work is left to throttle.
            _ if node.batch() == 0 => ShedLevel::Hold,
            ShedLevel::Tighten => ShedLevel::Hold,
            // Above, work is paused. It resumes in all slots, or in few while there is still some stress.
            _ if stress.is_none() => ShedLevel::Hold,
            _ => ShedLevel::Tighten,
        })
    }
}

/// A node's limits with its latest power reading, and without another node that takes its work.
fn limits(
    id: NodeId,
    role: MachineRole,
    node: &NodeSignals,
    state: &ClusterState,
    signals: &BTreeMap<NodeId, NodeSignals>,
    now_s: u64,
) -> Limits {
    Limits {
        role,
        // The power budget does not apply to unattended machines.
        comfort: state.comfort(id, &node.chip).filter(|_| !node.is_alone),
        watts: node.power.value().map(|watts| watts.get()),
        is_needless: is_cramped(id, node, state) && has_substitutes(node, state, signals, now_s),
        can_go: false,
        gates: state.gates.shed_levels(id).collect(),
    }
}

/// Whether a step up moves work that the ladder has not paused: the node itself gives it no time.
fn skips_pause(before: &ShedRecord, shed_level: ShedLevel) -> bool {
    shed_level == ShedLevel::MoveRunning && before.shedding.shed_level < ShedLevel::Pause
}

fn climbed(
    before: &ShedRecord,
    shed_level: ShedLevel,
    stress: Option<&Stress>,
    occupied: bool,
    now_s: u64,
) -> ShedRecord {
    let relapsed = before.fell && now_s.saturating_sub(before.since_s) < RELAPSE_S;
    let relapses = match before.shedding.shed_level {
        // Stress from a person's own work is no relapse.
        _ if relapsed && occupied => before.relapses,
        _ if relapsed => before.relapses.saturating_add(1).min(MAX_RELAPSES),
        ShedLevel::Normal => 0,
        _ => before.relapses,
    };
    let reason = match (stress, skips_pause(before, shed_level)) {
        (Some(stress), true) => format!("{STALLED_REASON}: {}", stress.reason),
        (Some(stress), false) => stress.reason.clone(),
        (None, true) => format!("{STALLED_REASON} here, so it moves to other nodes"),
        (None, false) => "paused batch work moves to other nodes".to_owned(),
    };
    // Memory that was freed below a pause does not count for the next one.
    let freed = before.shedding.frees_memory && before.shedding.shed_level >= ShedLevel::Pause;
    ShedRecord {
        shedding: Shedding {
            shed_level,
            frees_memory: freed || stress.is_some_and(|stress| stress.frees_memory),
        },
        since_s: now_s,
        reason,
        fell: false,
        relapses,
    }
}

fn descended(before: &ShedRecord, shed_level: ShedLevel, now_s: u64) -> ShedRecord {
    ShedRecord {
        shedding: Shedding {
            shed_level,
            frees_memory: before.shedding.frees_memory && shed_level >= ShedLevel::Pause,
        },
        since_s: now_s,
        reason: "the overload has ended".to_owned(),
        fell: true,
        relapses: before.relapses,
    }
}

/// Whether a model can be unloaded: batch work has to leave first.
fn unloads(node: &NodeSignals) -> bool {
    node.batch() == 0 && node.spare.is_some()
}

/// The step to a level.
fn command(id: NodeId, node: &NodeSignals, seen: ShedLevel, shed: ShedRecord, now_s: u64) -> Command {
    match &node.spare {
        Some(model) if shed.shedding.shed_level == ShedLevel::Unload => {
            Command::Unload { node: id, model: model.clone(), until_s: now_s + UNLOADED_S, seen, shed }
        }
        _ => Command::Shed { node: id, seen, shed },
    }
}

/// Free slots of other nodes that accept batch and have one of the models in use here. Each request stays until another
/// node has accepted it.
fn room(
    from: NodeId,
    node: &NodeSignals,
    state: &ClusterState,
    signals: &BTreeMap<NodeId, NodeSignals>,
    now_s: u64,
) -> u32 {
    let takes = |(id, other): &(&NodeId, &NodeSignals)| {
        let is_fit = |model| is_fit_for(Purpose::TakesWork(Class::Batch), (**id, other), model, state, now_s);
        **id != from && node.busy.iter().any(is_fit)
    };
    signals.iter().filter(takes).map(|(_, other)| other.free_slots).sum()
}

/// Whether a node has a model loaded, may run batch on it by its owner and the fallback list, and is fit for a purpose.
/// Limits of API keys are unknown here: they are checked for each request when it moves.
fn is_fit_for(
    purpose: Purpose,
    (id, node): (NodeId, &NodeSignals),
    model: &ModelName,
    state: &ClusterState,
    now_s: u64,
) -> bool {
    node.loaded.contains(model)
        && state.rank_for(RequestScope::of_batch(model, &Pools::default(), None), id, node.audience).is_some()
        && node.drawbacks(id, state, model, now_s).allow(purpose)
}

/// Whether a person is known to be at a machine that may have no fan, or whose owner has set a small power budget.
/// Without a fan, the heat that batch adds slows down the person's requests for minutes.
fn is_cramped(id: NodeId, node: &NodeSignals, state: &ClusterState) -> bool {
    let is_usual = state.offload.comfort.get(&id).is_none_or(|comfort| *comfort == Comfort::Usual);
    let may_lack_fan = is_usual && Tier::of(&node.chip) == Some(Tier::Base);
    let comfort = state.comfort(id, &node.chip).filter(|_| node.is_attended);
    comfort.is_some_and(|comfort| may_lack_fan || comfort < LITTLE_COMFORT)
}

/// Whether batch can do without a node with a small power budget: for each of its models, at least as many other nodes
/// take batch as there are such nodes.
fn has_substitutes(
    node: &NodeSignals,
    state: &ClusterState,
    signals: &BTreeMap<NodeId, NodeSignals>,
    now_s: u64,
) -> bool {
    let is_done_elsewhere = |model: &ModelName| {
        let count = |purpose, are_cramped| {
            let fit =
                signals.iter().filter(|(id, other)| is_fit_for(purpose, (**id, other), model, state, now_s));
            fit.filter(|(id, other)| is_cramped(**id, other, state) == are_cramped).count()
        };
        count(Purpose::TakesWork(Class::Batch), false) >= count(Purpose::ReplacesReplica, true).max(1)
    };
    !node.loaded.is_empty() && node.loaded.iter().all(is_done_elsewhere)
}

#[cfg(test)]
mod tests;
