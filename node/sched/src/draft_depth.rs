//! Chooses how many speculative tokens to draft (the *depth*) and from which *source*, using measured step times and
//! acceptance rates. A source is either n-gram lookup or a *drafter* (an MTP head or a draft model). The cost of
//! verifying more tokens depends on model, device and context. A *plain step* is a decode step without drafts.
//!
//! Predictions can be wrong, so each source also has a *credit*: a time budget, measured in plain steps. The credit
//! grows by the time that the source's drafts save and by [`LOSS_SHARE`] of every step, and shrinks by the time that
//! they waste. A source without credit does not draft.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::draft_cost::{DraftCost, MAX_DEPTH};

/// Maximum number of running sequences for speculative decoding. Larger batches already use the device well.
pub const MAX_DRAFTING_SEQUENCES: usize = 4;
/// Share of the decode time that one draft source may waste in the long run.
const LOSS_SHARE: f64 = 0.01;
/// Maximum amount by which a draft source's credit can go negative, in decode steps. The limit keeps a single stall of
/// the machine from disabling speculation for long.
const MAX_DEBT_STEPS: f64 = 8.0;
/// Maximum credit that a draft source can accumulate, in decode steps. A rejected long draft wastes up to ten steps'
/// time, and a few such rejections in a row happen by chance.
const MAX_SAVED_STEPS: f64 = 64.0;
/// A measured duration above this multiple of the usual duration is an outlier: the machine stalled, or kernels were
/// being loaded.
const STALL_FACTOR: f64 = 2.0;
/// Assumed factor by which a step slows down when its token count doubles, until that is measured. The value is
/// optimistic, so that longer drafts get tried.
const ASSUMED_GROWTH: f64 = 1.15;
/// Assumed time to draft one token, as a share of a decode step without drafts.
const ASSUMED_DRAFTING_SHARE: f64 = 0.1;
/// Assumed acceptance rate of an MTP head or draft model until it is measured. The measured rate is a moving average
/// over about `ACCEPTANCE_MEMORY` draft tokens.
const ASSUMED_ACCEPTANCE: f64 = 0.7;
const ACCEPTANCE_MEMORY: f64 = 32.0;
/// An MTP head or draft model is not used below this acceptance rate. Drafting then loses time on every device, even if
/// noisy timings suggest a gain.
const MIN_ACCEPTANCE: f64 = 0.25;
/// Number of measurements needed before a duration is trusted, since the first step of a new shape includes the time to
/// load its kernels.
const MIN_SAMPLES: u32 = 2;
/// Number of steps after which a measurement expires, so that draft lengths that gave no speed-up are tried again.
const MEASUREMENT_LIFETIME_STEPS: u64 = 512;
/// Steps after which the MTP head or draft model is timed again.
const DRAFTER_TIMING_INTERVAL_STEPS: u64 = 32;
/// All contexts shorter than twice this many tokens share one set of timings, since they cost about the same.
const SHORT_CONTEXT: u64 = 1024;

/// How a model's number of draft tokens per sequence is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DraftDepth {
    /// The number that gives the best measured speed-up and fits in memory.
    Measured(DraftCost),
    /// A fixed number regardless of cost, for tests that must not depend on timing.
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
    /// N-gram lookup in the sequence's own tokens.
    Lookup,
    /// An MTP head or a draft model, which the engine runs.
    Drafter,
}

struct Rules {
    /// Draft lengths to compare, in addition to the device's `short_depth`.
    depths: &'static [u32],
    /// Minimum expected speed-up for the source to be used.
    min_gain: f64,
    /// Initial credit, in decode steps. The per-step allowance (`LOSS_SHARE`) refills the credit only up to this value;
    /// beyond it, only time saved by accepted drafts adds credit.
    base_credit: f64,
    /// Credit, in decode steps, that a source must regain after running out before it may draft again.
    resume_credit: f64,
}

impl Source {
    fn rules(self) -> Rules {
        match self {
            Self::Lookup => Rules {
                // Together with the sequence's last token, these lengths make the step's token count a power of two.
                depths: &[1, 3, 7, 15, MAX_DEPTH],
                // Higher than for a drafter, because any lookup draft keeps the next step from being queued ahead.
                min_gain: 1.15,
                base_credit: 8.0,
                resume_credit: 0.0,
            },
            Self::Drafter => Rules {
                depths: &[1, 2, 3, 5, 7],
                min_gain: 1.05,
                base_credit: 16.0,
                // After a pause, a draft model must first process the tokens that it missed, which costs time.
                resume_credit: 8.0,
            },
        }
    }
}

/// The draft source and the drafting times of one step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Drafting {
    /// The draft source whose credit is updated with this step's time; `None` without speculation.
    pub(crate) source: Option<Source>,
    /// Time that the draft model took to process the tokens generated while it was not drafting.
    pub catch_up: Duration,
    /// Whether the engine should wait for the device after drafting, to measure the drafting time. Waiting has a cost:
    /// the GPU idles while the verification step is built.
    pub wants_time: bool,
    /// Time spent drafting, if the engine measured it.
    pub took: Option<Duration>,
}

/// The key under which timings are stored: batch size and context-length bucket. Decode steps with the same key take
/// about equally long without drafts.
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

/// The number of draft tokens in a step, and how many of them were or probably will be accepted.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Drafts {
    pub(crate) drafted: u32,
    pub(crate) accepted: f64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) source: Source,
    pub(crate) depth: u32,
    /// Expected speed-up over decoding without drafts.
    pub(crate) gain: f64,
}

/// Work that is timed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    /// A forward pass of the target model with this many draft tokens.
    Step(u32),
    /// Drafting one token with the MTP head or draft model.
    Draft,
}

#[derive(Debug, Clone, Copy)]
struct Timing {
    seconds: f64,
    samples: u32,
    /// The step at which this duration was last measured.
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
    /// Number of running sequences up to which the model's MTP head or draft model drafts; 0 without one.
    pub(crate) drafter_sequences: usize,
    /// The source that is expected to draft in the next step. Expecting drafts keeps the engine from queuing that step
    /// ahead, so the step's time is charged to this source's credit even if it drafts nothing.
    pub(crate) expected: Option<Source>,
    steps: u64,
    times: BTreeMap<(Load, Work), Timing>,
    /// Each draft source's allowance for wasted time, indexed by `Source`.
    credits: [Credit; 2],
    /// Acceptance rate of the MTP head or draft model, and the step at which the rate was last measured.
    acceptance: (f64, u64),
}

impl DepthChooser {
    pub(crate) fn new(depth: DraftDepth) -> Self {
        let credit = |source: Source| Credit { steps: source.rules().base_credit, is_exhausted: false };
        Self {
            depth,
            drafter_sequences: 0,
            expected: None,
            steps: 0,
            times: BTreeMap::new(),
            credits: [Source::Lookup, Source::Drafter].map(credit),
            acceptance: (ASSUMED_ACCEPTANCE, 0),
        }
    }

    /// Resets the timings, and the credits that were derived from them.
    pub(crate) fn relearn(&mut self) {
        self.times.clear();
        self.credits = Self::new(self.depth).credits;
    }

    /// Updates timings and credits after a decode step. `took` includes the drafting.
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
        // Do not record a step for which drafts were expected but none were made. The engine did not queue it ahead, so
        // it would inflate the measured time of a plain step.
        if drafts.drafted > 0 || drafting.source.is_none() {
            self.record(load, Work::Step(drafts.drafted), of_model);
        }
        if let Some(took) = drafting.took.filter(|_| drafts.drafted > 0) {
            self.record(load, Work::Draft, took / drafts.drafted);
        }
    }

    /// Whether the time to draft a token is unknown or stale.
    pub(crate) fn wants_drafter_time(&self, load: Load) -> bool {
        self.timing(load, Work::Draft).is_none_or(|timing| {
            timing.samples < MIN_SAMPLES || self.steps - timing.step >= DRAFTER_TIMING_INTERVAL_STEPS
        })
    }

    /// The part of a step's time spent drafting: measured if available, otherwise estimated from earlier steps.
    fn drafter_time(&self, load: Load, drafting: Drafting, drafted: u32) -> Duration {
        let usual = self.seconds(load, Work::Draft).filter(|_| drafting.source == Some(Source::Drafter));
        drafting.took.unwrap_or_else(|| Duration::from_secs_f64(usual.unwrap_or(0.0)) * drafted)
    }

    /// The step's duration as charged to the draft source's credit, with outliers capped. Drafts do not cause machine
    /// stalls, and charging a stall in full would disable speculation for hundreds of steps.
    fn charged_seconds(
        &self,
        load: Load,
        drafted: u32,
        of_drafter: Duration,
        of_model: Duration,
        plain: f64,
    ) -> f64 {
        // Use even expired or one-off timings here, so that consistently slow work is capped as an outlier only once.
        let known = |work: Work| self.times.get(&(load, work)).map(|timing| timing.seconds);
        let step = known(Work::Step(drafted)).or_else(|| self.step_seconds(load, drafted));
        let draft = known(Work::Draft).unwrap_or(ASSUMED_DRAFTING_SHARE * plain);
        let bounded = |took: Duration, usual: f64| took.as_secs_f64().min(STALL_FACTOR * usual);
        bounded(of_model, step.unwrap_or(plain)) + bounded(of_drafter, f64::from(drafted.max(1)) * draft)
    }

    /// Updates the acceptance rate from one sequence's draft tokens. Tokens after the first rejected token are ignored,
    /// since they are discarded regardless of their quality.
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

    /// Expected number of accepted tokens among `depth` drafts of the MTP head or draft model.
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
            // Slow outliers are more common than fast ones, so the average rises more slowly than it falls.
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

    /// Duration in seconds of a step with `drafted` draft tokens. If that has not been measured, extrapolates from the
    /// largest smaller number of draft tokens that has.
    fn step_seconds(&self, load: Load, drafted: u32) -> Option<f64> {
        let width = |drafted: u32| load.rows as f64 + f64::from(drafted);
        (0..=drafted).rev().find_map(|narrower| {
            let seconds = self.seconds(load, Work::Step(narrower))?;
            Some(seconds * ASSUMED_GROWTH.powf((width(drafted) / width(narrower)).log2()))
        })
    }

    /// Chooses the draft length, up to `most`, with the highest expected throughput. Returns `None` if no length gives
    /// enough speed-up, or if plain steps have not been timed yet.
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

    /// Simulates `steps` decode steps of one sequence, and returns each one's draft length. `chance` is the acceptance
    /// rate, and `ms` gives a step's time from its draft length.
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
