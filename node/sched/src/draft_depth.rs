//! Chooses where drafts come from and how many, from measured times and acceptance: what a wider step costs depends on
//! model, device and context.
//!
//! Forecasts can be wrong, so each source also has a credit, counted in plain steps. It gains what the source's drafts
//! save and [`LOSS_SHARE`] of every step, and pays what they waste. A source without credit does not draft.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::draft_cost::{DraftCost, MAX_DEPTH};

/// Running sequences beyond which no drafter runs: it drafts for one after the other.
pub const MAX_DRAFTER_SEQUENCES: usize = 2;
/// Share of the decode time that one source may lose in the long run.
const LOSS_SHARE: f64 = 0.01;
/// Greatest debt in steps, so that one stall of the machine does not stop drafts for long.
const MAX_DEBT_STEPS: f64 = 8.0;
/// Greatest credit from savings, in steps. One long draft that fails wastes up to ten, and a few in a row are chance.
const MAX_SAVED_STEPS: f64 = 64.0;
/// Factor on the usual time of some work beyond which it has stalled, or has loaded its kernels.
const STALL_FACTOR: f64 = 2.0;
/// Assumed cost of doubling a step's width where that is not measured: low, so that it is tried.
const ASSUMED_GROWTH: f64 = 1.15;
/// Assumed time of a drafter for one token, as a share of a plain step.
const ASSUMED_DRAFTING_SHARE: f64 = 0.1;
/// Assumed chance that a drafter's token is accepted, and the number of tokens over which that is averaged.
const ASSUMED_ACCEPTANCE: f64 = 0.7;
const ACCEPTANCE_MEMORY: f64 = 32.0;
/// Chance below which a drafter does not pay on any device, whatever noisy times say.
const MIN_ACCEPTANCE: f64 = 0.25;
/// Samples before a time counts. The first of a new shape includes the loading of its kernels.
const MIN_SAMPLES: u32 = 2;
/// Steps after which a measurement is forgotten, so that drafts that did not pay are tried again.
const MEASUREMENT_LIFETIME_STEPS: u64 = 512;
/// Steps after which a drafter is timed again.
const DRAFTER_TIMING_INTERVAL_STEPS: u64 = 32;
/// Contexts below twice this many tokens cost about the same.
const SHORT_CONTEXT: u64 = 1024;

/// Number of tokens that are drafted for a row of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DraftDepth {
    /// As many as pay and fit.
    Measured(DraftCost),
    /// Whatever they cost, for tests that must not depend on times.
    Fixed(u32),
}

impl DraftDepth {
    pub(crate) fn cost(self) -> DraftCost {
        match self {
            Self::Measured(cost) => cost,
            Self::Fixed(_) => DraftCost::default(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The n-gram lookup.
    Lookup,
    /// An MTP head or a draft model, which the engine runs.
    Drafter,
}

struct Rules {
    /// Depths that are compared, beside the device's short depth.
    depths: &'static [u32],
    /// Least expected gain.
    min_gain: f64,
    /// Credit at first, and at most without savings.
    base_credit: f64,
    /// Credit from which it drafts again after a debt.
    resume_credit: f64,
}

impl Source {
    fn rules(self) -> Rules {
        match self {
            Self::Lookup => Rules {
                // With the last token, steps are a power of two wide.
                depths: &[1, 3, 7, 15, MAX_DEPTH],
                // A single draft also interrupts the pipeline of a GPU for the step after it.
                min_gain: 1.15,
                base_credit: 8.0,
                resume_credit: 0.0,
            },
            Self::Drafter => Rules {
                depths: &[1, 2, 3, 5, 7],
                min_gain: 1.05,
                base_credit: 16.0,
                // A draft model has to catch up before it gains anything.
                resume_credit: 8.0,
            },
        }
    }
}

/// The part that speculation has in a step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Drafting {
    /// The source that pays for the step; `None` for a plain one.
    pub(crate) source: Option<Source>,
    /// Time in which the drafter caught up with the text.
    pub catch_up: Duration,
    /// Whether the engine is to wait for the drafter, and so learn its time. A GPU then idles while the step is built.
    pub wants_time: bool,
    /// Time in which the drafter drafted, if the engine has waited for it.
    pub took: Option<Duration>,
}

/// Key of steps that take about equally long without drafts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Load {
    rows: usize,
    context_log2: u32,
}

impl Load {
    pub(crate) fn new(rows: usize, context: u64) -> Self {
        Self { rows, context_log2: context.max(SHORT_CONTEXT).ilog2() }
    }
}

/// Drafts of all rows of a step, and the number that is or will probably be accepted.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Drafts {
    pub(crate) drafted: u32,
    pub(crate) accepted: f64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) source: Source,
    pub(crate) depth: u32,
    /// Expected tokens a second, relative to plain steps.
    pub(crate) gain: f64,
}

/// Work that is timed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    /// A step of the model with so many drafts.
    Step(u32),
    /// One token of the drafter.
    Draft,
}

#[derive(Debug, Clone, Copy)]
struct Timing {
    seconds: f64,
    samples: u32,
    /// The step of the latest sample.
    step: u64,
}

#[derive(Debug, Clone, Copy)]
struct Credit {
    steps: f64,
    is_exhausted: bool,
}

/// Measurements of one model's decode steps.
#[derive(Debug, Clone)]
pub(crate) struct DepthChooser {
    pub(crate) depth: DraftDepth,
    pub(crate) has_drafter: bool,
    /// Source for which the last step did not queue the next one ahead.
    pub(crate) expected: Option<Source>,
    steps: u64,
    times: BTreeMap<(Load, Work), Timing>,
    /// By source.
    credits: [Credit; 2],
    /// Chance that a token of the drafter is accepted, and the step that last measured it.
    acceptance: (f64, u64),
}

impl DepthChooser {
    pub(crate) fn new(depth: DraftDepth) -> Self {
        let credit = |source: Source| Credit { steps: source.rules().base_credit, is_exhausted: false };
        Self {
            depth,
            has_drafter: false,
            expected: None,
            steps: 0,
            times: BTreeMap::new(),
            credits: [Source::Lookup, Source::Drafter].map(credit),
            acceptance: (ASSUMED_ACCEPTANCE, 0),
        }
    }

    /// Forgets the times, and the credits that follow from them.
    pub(crate) fn relearn(&mut self) {
        self.times.clear();
        self.credits = Self::new(self.depth).credits;
    }

    /// Learns from a decode step; `took` includes the drafting.
    pub(crate) fn note(&mut self, load: Load, drafting: Drafting, drafts: Drafts, took: Duration) {
        self.steps += 1;
        let of_drafter = self.drafter_time(load, drafting, drafts.drafted);
        let of_model = took.saturating_sub(drafting.catch_up + of_drafter);
        let saved = self.seconds(load, Work::Step(0)).map_or(0.0, |plain| {
            let charged = self.charged_seconds(load, drafts.drafted, of_drafter, of_model, plain)
                + drafting.catch_up.as_secs_f64();
            1.0 + drafts.accepted / load.rows as f64 - charged / plain
        });
        for (source, credit) in [Source::Lookup, Source::Drafter].into_iter().zip(&mut self.credits) {
            let rules = source.rules();
            let own = if drafting.source == Some(source) { saved } else { 0.0 };
            let share = (rules.base_credit - credit.steps).clamp(0.0, LOSS_SHARE);
            credit.steps = (credit.steps + share + own).clamp(-MAX_DEBT_STEPS, MAX_SAVED_STEPS);
            credit.is_exhausted = credit.steps < if credit.is_exhausted { rules.resume_credit } else { 0.0 };
        }
        // A step that waited for drafts in vain is slower than a plain one.
        if drafts.drafted > 0 || drafting.source.is_none() {
            self.record(load, Work::Step(drafts.drafted), of_model);
        }
        if let Some(took) = drafting.took.filter(|_| drafts.drafted > 0) {
            self.record(load, Work::Draft, took / drafts.drafted);
        }
    }

    /// Whether the drafter's time is unknown or old.
    pub(crate) fn wants_drafter_time(&self, load: Load) -> bool {
        self.timing(load, Work::Draft).is_none_or(|timing| {
            timing.samples < MIN_SAMPLES || self.steps - timing.step >= DRAFTER_TIMING_INTERVAL_STEPS
        })
    }

    /// The drafter's part in the time of a step: as measured, or else as usual.
    fn drafter_time(&self, load: Load, drafting: Drafting, drafted: u32) -> Duration {
        let usual = self.seconds(load, Work::Draft).filter(|_| drafting.source == Some(Source::Drafter));
        drafting.took.unwrap_or_else(|| Duration::from_secs_f64(usual.unwrap_or(0.0)) * drafted)
    }

    /// Time of a step that its source pays for. A stall is not the fault of the drafts, and a debt would stop them for
    /// hundreds of steps.
    fn charged_seconds(
        &self,
        load: Load,
        drafted: u32,
        of_drafter: Duration,
        of_model: Duration,
        plain: f64,
    ) -> f64 {
        // Old and single samples count, so that work which is always slow is excused only once.
        let known = |work: Work| self.times.get(&(load, work)).map(|timing| timing.seconds);
        let step = known(Work::Step(drafted)).or_else(|| self.step_seconds(load, drafted));
        let draft = known(Work::Draft).unwrap_or(ASSUMED_DRAFTING_SHARE * plain);
        let bounded = |took: Duration, usual: f64| took.as_secs_f64().min(STALL_FACTOR * usual);
        bounded(of_model, step.unwrap_or(plain)) + bounded(of_drafter, f64::from(drafted.max(1)) * draft)
    }

    /// Learns from the drafter's tokens for one row. Those after the first wrong one say nothing.
    pub(crate) fn note_acceptance(&mut self, drafted: usize, accepted: usize) {
        for nth in 0..drafted.min(accepted + 1) {
            let (chance, seen) = (self.acceptance(), f64::from(u8::from(nth < accepted)));
            self.acceptance = (chance + (seen - chance) / ACCEPTANCE_MEMORY, self.steps);
        }
    }

    fn acceptance(&self) -> f64 {
        let (chance, step) = self.acceptance;
        if self.is_recent(step) { chance } else { ASSUMED_ACCEPTANCE }
    }

    /// Expected number of accepted tokens, of `depth` from the drafter.
    pub(crate) fn expected_of_drafter(&self, depth: u32) -> f64 {
        (1..=depth as i32).map(|nth| self.acceptance().powi(nth)).sum()
    }

    fn is_recent(&self, step: u64) -> bool {
        self.steps - step < MEASUREMENT_LIFETIME_STEPS
    }

    fn timing(&self, load: Load, work: Work) -> Option<Timing> {
        let timing = self.times.get(&(load, work))?;
        self.is_recent(timing.step).then_some(*timing)
    }

    fn record(&mut self, load: Load, work: Work, took: Duration) {
        let (seen, known) = (took.as_secs_f64(), self.timing(load, work));
        let seconds = match known {
            None => seen,
            Some(known) if known.samples < MIN_SAMPLES => known.seconds.min(seen),
            // A step is slow by accident more often than fast.
            Some(Timing { seconds, .. }) if seen > seconds => {
                (3.0 * seconds + seen.min(STALL_FACTOR * seconds)) / 4.0
            }
            Some(known) => known.seconds.midpoint(seen),
        };
        let timing = Timing {
            seconds,
            samples: known.map_or(1, |known| known.samples.saturating_add(1)),
            step: self.steps,
        };
        if seconds > 0.0 {
            self.times.insert((load, work), timing);
        }
    }

    fn seconds(&self, load: Load, work: Work) -> Option<f64> {
        let timing = self.timing(load, work)?;
        (timing.samples >= MIN_SAMPLES).then_some(timing.seconds)
    }

    /// Time of a step with drafts: measured, or assumed from the next narrower one that is.
    fn step_seconds(&self, load: Load, drafted: u32) -> Option<f64> {
        let width = |drafted: u32| load.rows as f64 + f64::from(drafted);
        (0..=drafted).rev().find_map(|narrower| {
            let seconds = self.seconds(load, Work::Step(narrower))?;
            Some(seconds * ASSUMED_GROWTH.powf((width(drafted) / width(narrower)).log2()))
        })
    }

    /// The depth up to `most` with the most expected tokens a second, if that pays and plain steps are measured.
    pub(crate) fn choose(
        &self,
        load: Load,
        source: Source,
        most: u32,
        forecast: impl Fn(u32) -> Drafts,
    ) -> Option<Plan> {
        let is_mostly_wrong = source == Source::Drafter && self.acceptance() < MIN_ACCEPTANCE;
        if self.credits[source as usize].is_exhausted || is_mostly_wrong {
            return None;
        }
        let (rules, plain) = (source.rules(), self.seconds(load, Work::Step(0))?);
        let each_draft = match source {
            Source::Lookup => 0.0,
            Source::Drafter => self.seconds(load, Work::Draft).unwrap_or(ASSUMED_DRAFTING_SHARE * plain),
        };
        let mut best: Option<Plan> = None;
        let depths = rules.depths.iter().copied().chain([self.depth.cost().short_depth]);
        for depth in depths.map(|depth| most.min(depth)) {
            let Drafts { drafted, accepted } = forecast(depth);
            let seconds = self.step_seconds(load, drafted)? + f64::from(drafted) * each_draft;
            let gain = (1.0 + accepted / load.rows as f64) * plain / seconds;
            if gain > best.map_or(rules.min_gain, |best| best.gain) {
                best = Some(Plan { source, depth, gain });
            }
        }
        best
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The depths of `steps` steps of one row, whose drafts continue with this chance and take `ms` by depth.
    fn depths(limit: u32, chance: f64, steps: usize, ms: impl Fn(u32) -> u64) -> Vec<u32> {
        depths_on(DraftCost::default(), limit, chance, steps, ms)
    }

    fn depths_on(
        cost: DraftCost,
        limit: u32,
        chance: f64,
        steps: usize,
        ms: impl Fn(u32) -> u64,
    ) -> Vec<u32> {
        let (mut chooser, load) = (DepthChooser::new(DraftDepth::Measured(cost)), Load::new(1, 500));
        let forecast = |drafted: u32| Drafts {
            drafted,
            accepted: (1..=drafted as i32).map(|nth| chance.powi(nth)).sum(),
        };
        let step = |_| {
            let plan = chooser.choose(load, Source::Lookup, limit, forecast);
            let depth = plan.map_or(0, |plan| plan.depth);
            let drafting = Drafting { source: plan.map(|plan| plan.source), ..Drafting::default() };
            chooser.note(load, drafting, forecast(depth), Duration::from_millis(ms(depth)));
            depth
        };
        (0..steps).map(step).collect()
    }

    #[test]
    fn depth_follows_cost_acceptance_and_the_limit() {
        let cheap = |depth: u32| 50 + u64::from(depth);
        assert_eq!(depths(31, 0.98, 20, cheap)[19], 31);
        assert_eq!(depths(4, 0.98, 20, cheap)[19], 4);
        assert_eq!(depths(31, 0.05, 20, cheap), [0; 20]);
        let slow_beyond_7 = |depth: u32| if depth > 7 { 500 } else { cheap(depth) };
        assert_eq!(depths(31, 0.98, 20, slow_beyond_7)[19], 7);
    }

    #[test]
    fn the_short_depth_wins_where_longer_drafts_are_slow() {
        let cost = DraftCost { short_depth: 4, ..DraftCost::default() };
        let ms = |depth: u32| if depth > 4 { 350 } else { 50 };
        assert_eq!(depths_on(cost, 31, 0.9, 20, ms)[19], 4);
    }

    #[test]
    fn drafts_that_do_not_pay_stop_and_are_tried_again() {
        let depths = depths(7, 0.9, 1000, |depth| 50 * (1 + u64::from(depth)));
        assert!(depths[10..500].iter().all(|depth| *depth == 0), "{depths:?}");
        assert!(depths[500..].iter().any(|depth| *depth > 0));
        assert!(depths.iter().filter(|depth| **depth > 0).count() <= 12);
    }

    #[test]
    fn a_drafter_is_timed_rarely_and_its_usual_time_is_not_the_models() {
        let mut chooser = DepthChooser::new(DraftDepth::Measured(DraftCost::default()));
        let (load, ms, mut timed) = (Load::new(1, 500), Duration::from_millis, Vec::new());
        for step in 0..100 {
            let took = chooser.wants_drafter_time(load).then_some(ms(12));
            timed.extend(took.map(|_| step));
            let drafting = Drafting { source: Some(Source::Drafter), took, ..Drafting::default() };
            chooser.note(load, drafting, Drafts { drafted: 3, accepted: 2.0 }, ms(62));
        }

        assert_eq!(timed, [0, 1, 34, 67]);
        let known =
            [Work::Draft, Work::Step(3)].map(|work| (chooser.seconds(load, work).unwrap() * 1e3).round());
        assert_eq!(known, [4.0, 50.0]);
    }

    #[test]
    fn a_slow_first_step_of_a_width_costs_neither_its_time_nor_credit() {
        let is_first = std::cell::Cell::new(true);
        let ms = |depth: u32| {
            if depth == 7 && is_first.replace(false) { 5000 } else { 50 }
        };
        assert_eq!(depths(7, 0.9, 10, ms)[2..], [7; 8]);
    }
}
