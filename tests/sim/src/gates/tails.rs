//! Tests the tail gate: it must trip in time for late answers, and for nothing that only resembles them. Engines report
//! made-up first tokens beside lasting batch work, and a reference that knows them checks the gate.

use std::collections::BTreeMap;

use pomona_common::machine::gate_counters::FirstToken;
use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::{Class, ShedLevel};
use pomona_decide::Command;

use super::level::REACTION_DELAY_S;
use super::reference::{RESET_AFTER_S, SESSION_TIMEOUT_S, TRANSITION_MARGIN_S};
use super::{LENGTH, RECOVERY_MS, disturb, led_by, spread};
use crate::cluster::{BEGAN_S, model, node_id};
use crate::trouble::{COORDINATORS, NODES, ask, heal, world};
use crate::world::World;
use crate::world::actions::Action;

/// The table's line, in seconds: window of answers, lateness until the gate trips and until it escalates, and time
/// without lateness until it clears.
const WINDOW_S: usize = 300;
const TRIP_AFTER_S: usize = 30;
const ESCALATE_AFTER_S: usize = 60;
const CLEAR_AFTER_S: usize = 120;
/// One reported answer in this many is late; seconds until these are one in twenty of the window.
const ONE_IN: usize = 4;
const DETECTION_DELAY_S: usize = WINDOW_S * ONE_IN / 20;
/// Number of answers needed for a verdict.
const MIN_ANSWERS: usize = 20;
/// Batch work is tightened first: after a minute of lateness, in two steps ten seconds apart.
const TIGHTEN_AFTER_S: usize = 60 + 2 * 10;
/// Seconds after its end in which batch work is blamed, and seconds without any that excuse it for an hour.
const BLAME_WINDOW_S: usize = 60;
const EXCUSE_AFTER_S: usize = 300;

/// Milliseconds before a run's end without new requests.
const QUIET_END_MS: u64 = 900_000;

/// Latency pattern of answers.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum LatencyPattern {
    /// All begin at once.
    #[default]
    Fine,
    /// Some begin far later.
    Late,
    /// Some are a little over 2.8 times as late as most, and a little over the budget.
    Just,
    /// Some are given up after that time.
    GivenUp,
    /// All begin late: the machine is slow. No tail by itself, but one together with faster answers.
    Slow,
    /// Some begin three times as late, but within the budget.
    Within,
    /// Some have long prompts, which all begin equally late.
    Long,
    /// All have long prompts; some begin 2.5 times as late as most, and over the budget.
    Nearly,
}

impl LatencyPattern {
    const ALL: [Self; 8] = [
        Self::Late,
        Self::Just,
        Self::Just,
        Self::GivenUp,
        Self::Slow,
        Self::Within,
        Self::Long,
        Self::Nearly,
    ];

    /// Whether they have a tail.
    fn is_tail(self) -> bool {
        matches!(self, Self::Late | Self::Just | Self::GivenUp)
    }

    /// The answer reported in this second.
    fn answer(self, second: usize) -> FirstToken {
        let is_one = second.is_multiple_of(ONE_IN);
        let usual = 270.0 + (second % 7) as f32;
        let (uncached, ttft_ms) = match self {
            Self::Slow => (20, 3_000.0),
            Self::Late if is_one => (20, 5_000.0),
            Self::Just | Self::GivenUp if is_one => (20, 830.0),
            Self::Within => (20, if is_one { 780.0 } else { 250.0 }),
            Self::Nearly => (3_000, if is_one { 1_500.0 } else { 600.0 }),
            Self::Long if is_one => (3_000, 3_000.0),
            _ => (20, usual),
        };
        FirstToken {
            model: model(0),
            uncached,
            ttft_ms,
            took_ms: 0,
            given_up: self == Self::GivenUp && is_one,
        }
    }
}

/// A node at the end of a second.
#[derive(Debug, Clone, Copy)]
struct Second {
    pattern: LatencyPattern,
    /// Whether its reported answer was late.
    is_late: bool,
    /// Batch sequences there, and those in slots.
    batch: u32,
    running: u32,
    /// The leader and its election, and whether it hears the node.
    leader: Option<(u64, u64)>,
    is_reporting: bool,
    shed_level: ShedLevel,
}

/// Number of judged seconds, by expected stage.
pub(super) type Judged = BTreeMap<&'static str, usize>;

#[derive(Default)]
struct History {
    nodes: [Vec<Second>; NODES],
    /// Last stage of each gate, and whether batch work was excused when it cleared: for an hour, longer than a run.
    stages: [Stage; NODES],
    excused: [bool; NODES],
    judged: Judged,
}

pub(super) fn judge(seed: u64) -> (World, Judged) {
    let mut world = world(seed);
    let patterns = excursions(&mut world);
    disturb(&mut world, seed);
    spread(&mut world);
    heal(&mut world, LENGTH - RECOVERY_MS);
    let mut history = History::default();
    for (second, patterns) in (1..).zip(patterns) {
        world.run_until(second as u64 * 1000);
        for (node, pattern) in patterns.into_iter().enumerate().skip(1) {
            let answer = pattern.answer(second);
            let is_late = pattern == LatencyPattern::Slow || pattern.is_tail() && answer.ttft_ms > 800.0;
            let is_up = world.nodes[node].machine.runs();
            if is_up {
                world.act(Action::InjectFirstToken(node, answer));
            }
            let broken = history.observe(&world, node, pattern, is_late && is_up);
            world.broken.extend(broken);
        }
    }
    (1..=COORDINATORS).for_each(|number| world.apply(number));
    let broken = history.unjustified_transitions(&world);
    world.broken.extend(broken);
    (world, history.judged)
}

/// Draws each node's latency pattern for every second, and schedules constant batch work.
fn excursions(world: &mut World) -> Vec<[LatencyPattern; NODES]> {
    let length = (LENGTH / 1000) as usize;
    let until = length - 3 * (RECOVERY_MS / 1000) as usize;
    let mut patterns = vec![[LatencyPattern::Fine; NODES]; length];
    for node in 1..NODES {
        let mut draw = |low: usize, high: usize| world.random.between(low as u64, high as u64) as usize;
        let mut at = draw(60, 200);
        while at < until {
            let (pattern, span) = (LatencyPattern::ALL[draw(0, LatencyPattern::ALL.len())], draw(20, 420));
            let seconds = &mut patterns[at..(at + span).min(until)];
            seconds.iter_mut().for_each(|second| second[node] = pattern);
            at += span + draw(60, 600);
        }
    }
    // The last ones have time to end.
    for at in (9_000..LENGTH - QUIET_END_MS).step_by(5_000) {
        let tokens = world.random.between(800, 2_600) as u32;
        let entry = 1 + world.random.between(0, COORDINATORS);
        world.at(at, ask(entry, model(0), Class::Batch, tokens));
    }
    patterns
}

impl History {
    /// Records a second and returns a violation.
    fn observe(
        &mut self,
        world: &World,
        node: usize,
        pattern: LatencyPattern,
        is_late: bool,
    ) -> Option<String> {
        let (one, id) = (&world.nodes[node], node_id(node));
        let (leader, is_reporting) = led_by(world, node);
        let known = leader.map(|(leader, _)| &world.coordinators[leader as usize - 1].state);
        self.nodes[node].push(Second {
            pattern,
            is_late,
            batch: one.engine.of_class(Class::Batch),
            running: one.engine.running_of(Class::Batch),
            leader,
            is_reporting,
            shed_level: known.map_or(ShedLevel::Normal, |state| state.shedding(id).shed_level),
        });
        let stage = known?.gates.stage(id, &(Gate::Tail, None));
        let before = std::mem::replace(&mut self.stages[node], stage);
        let is_cleared = before != Stage::Clear && stage == Stage::Clear;
        self.excused[node] |= is_cleared && self.is_gone(node, self.nodes[node].len());
        let must = self.must_be(node)?;
        if must != Stage::Clear || pattern != LatencyPattern::Fine {
            *self.judged.entry(must.as_str()).or_default() += 1;
        }
        let is_right = match must {
            Stage::Tripped => stage != Stage::Clear,
            must => stage == must,
        };
        (!is_right).then(|| {
            let (is, must) = (stage.as_str(), must.as_str());
            format!("{}: tail of node {node} is {is}, and must be {must}", world.now)
        })
    }

    /// The stage that the table demands, if any.
    fn must_be(&self, node: usize) -> Option<Stage> {
        let seconds = &self.nodes[node];
        let leader = seconds.last()?.leader?;
        let lasts = |window: usize, is_so: &dyn Fn(&Second) -> bool| {
            let is_so = |one: &Second| one.leader == Some(leader) && one.is_reporting && is_so(one);
            seconds.len() > window && seconds[seconds.len() - window..].iter().all(is_so)
        };
        let is_blamed = |one: &Second| one.pattern.is_tail() && one.running > 0;
        let trips = DETECTION_DELAY_S + TIGHTEN_AFTER_S + MIN_ANSWERS + TRIP_AFTER_S + 4 * REACTION_DELAY_S;
        // A slow phase spoils the baseline.
        let is_plain = lasts(WINDOW_S + trips, &|one| one.pattern != LatencyPattern::Slow);
        if is_plain && !self.excused[node] && lasts(trips, &is_blamed) {
            let escalates = trips + MIN_ANSWERS + ESCALATE_AFTER_S + 4 * REACTION_DELAY_S;
            return Some(if lasts(escalates, &is_blamed) { Stage::Escalated } else { Stage::Tripped });
        }
        // What is between the two limits neither trips it nor clears it.
        let is_calm = |one: &Second| {
            !one.pattern.is_tail() && !matches!(one.pattern, LatencyPattern::Slow | LatencyPattern::Nearly)
        };
        lasts(WINDOW_S + CLEAR_AFTER_S + 2 * REACTION_DELAY_S, &is_calm).then_some(Stage::Clear)
    }

    /// Checks that no tail gate acted before its delay was over.
    fn unjustified_transitions(&mut self, world: &World) -> Vec<String> {
        let mut broken = Vec::new();
        let mut last = [(Stage::Clear, 0); NODES];
        for entry in &world.log.entries {
            let Command::PassGate(one) = &entry.command else {
                continue;
            };
            let at = (one.at_s - BEGAN_S) as usize;
            let Some(node) = (0..NODES).find(|node| node_id(*node) == one.node) else {
                continue;
            };
            let (stage, since) = last[node];
            if one.subject.0 == Gate::Tail && stage != one.from {
                // Proposed again before it was applied.
                continue;
            }
            let holds = match (one.subject.0, one.to) {
                (Gate::Tail, Stage::Tripped) => self.may_trip(node, at),
                (Gate::Tail, Stage::Escalated) => {
                    let meanwhile = at.saturating_sub(since) + TRANSITION_MARGIN_S;
                    meanwhile >= ESCALATE_AFTER_S && self.lateness(node, at, meanwhile) > 1
                }
                (Gate::Tail, Stage::Clear) => self.may_clear(node, at, since),
                // Made-up answers are all that happens.
                (Gate::Swap | Gate::Residency | Gate::Kills, _) => false,
                (Gate::Comfort, _) => true,
            };
            if one.subject.0 == Gate::Tail {
                last[node] = (one.to, at);
            }
            if !holds {
                let (gate, to) = (one.subject.0, one.to.as_str());
                broken.push(format!("{at} s: {gate} of node {node} is {to}: {}", one.reason));
            }
        }
        broken
    }

    /// Number of late answers in these seconds before a transition.
    fn lateness(&self, node: usize, at: usize, window: usize) -> usize {
        self.before(node, at, window).iter().filter(|one| one.is_late).count()
    }

    /// The seconds before a transition.
    fn before(&self, node: usize, at: usize, window: usize) -> &[Second] {
        let seconds = &self.nodes[node];
        &seconds[at.saturating_sub(window).min(seconds.len())..at.min(seconds.len())]
    }

    /// Whether more than one in twenty answers were late, beside tightened batch work, or held work that has ended.
    fn may_trip(&self, node: usize, at: usize) -> bool {
        let has_tail = |at: usize| {
            let seconds = self.before(node, at, WINDOW_S + TRANSITION_MARGIN_S);
            let lately = seconds.iter().rev().scan(0, |late, one| {
                *late += usize::from(one.is_late);
                Some(*late)
            });
            (1..).zip(lately).any(|(all, late)| {
                all + TRANSITION_MARGIN_S >= MIN_ANSWERS && 20 * late + TRANSITION_MARGIN_S > all
            })
        };
        let lasted = (at.saturating_sub(TRIP_AFTER_S - TRANSITION_MARGIN_S)..=at).all(has_tail);
        let had_batch = |window: usize| {
            self.before(node, at, window + TRANSITION_MARGIN_S).iter().any(|one| one.batch > 0)
        };
        let lately = self.before(node, at, 1 + TRANSITION_MARGIN_S);
        let is_small = lately.iter().any(|one| one.shed_level >= ShedLevel::Tighten);
        let is_emptied = lately.iter().any(|one| one.shed_level >= ShedLevel::Hold && one.batch == 0);
        lasted && (is_small && had_batch(BLAME_WINDOW_S) || is_emptied && had_batch(EXCUSE_AFTER_S))
    }

    /// Whether at most one in twenty answers were late for two minutes, batch work was long gone, or the node was
    /// unheard.
    fn may_clear(&self, node: usize, at: usize, since: usize) -> bool {
        let is_calm = |at: usize| {
            let window = at.saturating_sub(since.max(self.anew_since(node, at))).min(WINDOW_S);
            let seconds = self.before(node, at, window);
            // Those that are all slow are no tail by themselves.
            let late = seconds.iter().filter(|one| one.is_late && one.pattern.is_tail()).count();
            late <= seconds.len() / 20 + TRANSITION_MARGIN_S
        };
        let is_away =
            self.before(node, at, RESET_AFTER_S - SESSION_TIMEOUT_S).iter().all(|one| !one.is_reporting);
        (at.saturating_sub(CLEAR_AFTER_S - TRANSITION_MARGIN_S)..=at).all(is_calm)
            || is_away
            || self.is_gone(node, at)
    }

    /// Start of the answers that count, besides the gate's transitions: counting restarts with a new leader, an unheard
    /// node, and the tightening of batch work.
    fn anew_since(&self, node: usize, at: usize) -> usize {
        let is_anew = |pair: &[Second]| {
            let is_small = |one: &Second| one.shed_level >= ShedLevel::Tighten;
            let is_new = pair[0].leader != pair[1].leader || !pair[0].is_reporting;
            is_new || is_small(&pair[1]) && !is_small(&pair[0])
        };
        let seconds = self.before(node, at, at);
        seconds.windows(2).rposition(is_anew).map_or(0, |last| last + 1)
    }

    fn is_gone(&self, node: usize, at: usize) -> bool {
        self.before(node, at, EXCUSE_AFTER_S - TRANSITION_MARGIN_S).iter().all(|one| one.batch == 0)
    }
}
