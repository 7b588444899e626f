//! Decision logic of the engine's auto-tuner: when it may run, which variants are enabled, and what is saved in the
//! tuning record on disk.
//!
//! A *variant* is an optional kernel or fast path. A *trial* checks its results and times it, and a *session* is a
//! period of idle time in which trials run.

mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::{StepTime, TuningKey, TuningRecord, Verdict};

pub use stalls::{StallWatch, slow_from};

/// Idle time before a tuning session starts. An agent's next request usually comes sooner.
const IDLE_DELAY: Duration = Duration::from_mins(1);
/// Idle time before a tuning session starts after a model load. Shorter than `IDLE_DELAY`, since the KV cache is still
/// empty.
const LOAD_DELAY: Duration = Duration::from_secs(5);
const MAX_SESSION: Duration = Duration::from_mins(1);
/// Pause after a tuning session, as a multiple of its length.
const REST_FACTOR: u32 = 4;
/// A variant keeps its default setting unless it changes the speed by more than this, since timings are noisy.
const MARGIN: f64 = 0.02;
/// Number of failed trials after which a kernel variant is disabled. A single failure may only mean that the process
/// was killed or memory was short.
const MAX_FAILED_TRIALS: u32 = 2;
/// Order of the tuning trials: variants that are on by default first, then by expected gain per trial time.
const TRIAL_ORDER: [FastPath; FastPath::VARIANTS.len()] = [
    FastPath::DeltaKernel,
    FastPath::JoinedExperts,
    FastPath::ProductKernel,
    FastPath::FoldedAttention,
    FastPath::AttentionKernel,
    FastPath::F16Products,
    FastPath::ForcedAttention,
];

/// Decides when the tuner may run.
#[derive(Debug, Clone, Default)]
pub struct TuningPace {
    is_allowed: bool,
    not_before: Duration,
    session_began: Option<Duration>,
}

impl TuningPace {
    /// Sets whether the machine's power state allows tuning.
    pub fn allow(&mut self, is_allowed: bool, now: Duration) {
        self.is_allowed = is_allowed;
        if !is_allowed {
            self.end_session(now);
        }
    }

    pub fn note_request(&mut self, now: Duration) {
        self.end_session(now);
        self.not_before = self.not_before.max(now + IDLE_DELAY);
    }

    pub fn note_load(&mut self, now: Duration) {
        self.end_session(now);
        self.not_before = self.not_before.max(now + LOAD_DELAY);
    }

    /// Whether a time slice of a tuning trial may run now. The first slice begins a session.
    pub fn begin_slice(&mut self, now: Duration) -> bool {
        if self.session_began.is_some_and(|began| now >= began + MAX_SESSION) {
            self.end_session(now);
        }
        let may_run = self.is_allowed && now >= self.not_before;
        if may_run {
            self.session_began.get_or_insert(now);
        }
        may_run
    }

    pub fn end_session(&mut self, now: Duration) {
        if let Some(began) = self.session_began.take() {
            self.not_before = now + REST_FACTOR * (now - began);
        }
    }
}

/// Timings of one kind of step with and without a kernel variant, in seconds per token.
#[derive(Debug, Clone, Default)]
pub struct Samples {
    /// Weight of these timings: the number of tokens that this kind of step processes in a typical request.
    pub weight: f64,
    pub without: Vec<f64>,
    pub with: Vec<f64>,
}

impl Samples {
    pub fn median_with(&self) -> Option<f64> {
        (!self.with.is_empty()).then(|| median(&self.with))
    }
}

/// Decides whether a kernel variant that passed its correctness check is faster, by comparing the time of a typical
/// request with and without it, estimated from the median timings.
pub fn judge(samples: &[Samples], is_default: bool) -> Verdict {
    let turn = |times: fn(&Samples) -> &Vec<f64>| -> f64 {
        samples.iter().map(|kind| kind.weight * median(times(kind))).sum()
    };
    let speed = turn(|kind| &kind.without) / turn(|kind| &kind.with).max(f64::MIN_POSITIVE);
    let required = if is_default { 1.0 - MARGIN } else { 1.0 + MARGIN };
    if speed >= required { Verdict::Faster { speed } } else { Verdict::NotFaster { speed } }
}

fn median(times: &[f64]) -> f64 {
    let mut times = times.to_vec();
    times.sort_by(f64::total_cmp);
    times.get(times.len() / 2).copied().unwrap_or(0.0)
}

/// The tuning state of the kernel variants for one model shape.
#[derive(Debug, Clone)]
pub struct Tuning {
    record: TuningRecord,
    /// The variants that apply to the model, each with whether it is on by default.
    candidates: BTreeMap<FastPath, bool>,
    /// Variants that are forced on: they get no trial, and are used unless they are faulty.
    forced: BTreeSet<FastPath>,
}

impl Tuning {
    /// Resumes from the `stored` record if its key equals `key`, and otherwise starts a new record. A trial still
    /// marked as running is counted as a crash. A new record keeps the `Stalled` verdicts from the same chip, since
    /// stalls show only in real requests and a trial would not find them again.
    pub fn open(stored: Option<TuningRecord>, key: TuningKey, candidates: BTreeMap<FastPath, bool>) -> Self {
        let same_chip = stored.iter().filter(|record| record.key.chip == key.chip);
        let verdicts = same_chip.flat_map(|record| record.verdicts.clone());
        let stalls: BTreeMap<FastPath, Verdict> =
            verdicts.filter(|(_, verdict)| matches!(verdict, Verdict::Stalled { .. })).collect();
        let record = stored.filter(|record| record.key == key).unwrap_or_else(|| TuningRecord {
            key,
            models: BTreeSet::new(),
            in_use: BTreeSet::new(),
            pending: BTreeSet::new(),
            verdicts: stalls,
            running: None,
            crashes: BTreeMap::new(),
            step_times: BTreeMap::new(),
        });
        let mut tuning = Self { record, candidates, forced: BTreeSet::new() };
        if let Some(variant) = tuning.record.running {
            tuning.note_failure(variant, Verdict::Crashed);
        }
        tuning.update();
        tuning
    }

    pub fn record(&self) -> &TuningRecord {
        &self.record
    }

    pub fn add_model(&mut self, model: &str) {
        self.record.models.insert(model.to_owned());
    }

    pub fn force(&mut self, variants: &BTreeSet<FastPath>) {
        self.forced.clone_from(variants);
        self.update();
    }

    /// The variants whose trial may run, in order. The `AttentionKernel` trial waits until `FoldedAttention` has been
    /// judged, since the kernel must be compared with the fastest alternative.
    pub fn due(&self) -> impl Iterator<Item = FastPath> {
        let pending = &self.record.pending;
        let has_rival = pending.contains(&FastPath::FoldedAttention);
        let variants = TRIAL_ORDER.into_iter().filter(|variant| pending.contains(variant));
        variants.filter(move |variant| *variant != FastPath::AttentionKernel || !has_rival)
    }

    /// Stores the step time measured in a trial that the variant won, as the reference for detecting stalls later.
    pub fn set_step_time(&mut self, variant: FastPath, time: StepTime) {
        self.record.step_times.insert(variant, time);
    }

    pub fn is_default(&self, variant: FastPath) -> bool {
        self.candidates.get(&variant) == Some(&true)
    }

    /// Records which variant's trial is running. Returns whether that changed the record.
    pub fn set_running(&mut self, variant: Option<FastPath>) -> bool {
        std::mem::replace(&mut self.record.running, variant) != variant
    }

    /// Records that a variant's trial did not finish. `verdict` takes effect only after `MAX_FAILED_TRIALS` failures.
    pub fn note_failure(&mut self, variant: FastPath, verdict: Verdict) {
        self.record.running = None;
        let failures = self.record.crashes.entry(variant).or_default();
        *failures = failures.saturating_add(1);
        if *failures >= MAX_FAILED_TRIALS {
            self.conclude(variant, verdict);
        }
    }

    pub fn conclude(&mut self, variant: FastPath, verdict: Verdict) {
        self.record.running = None;
        if verdict.is_win() {
            // Clear the failures of interrupted trials, so that they do not add to later failures in real steps.
            self.record.crashes.remove(&variant);
        }
        self.record.set_verdict(variant, verdict);
        self.update();
    }

    /// Variants that are on by default but gave wrong results in their trial. KV computed before the trial may be wrong
    /// too.
    pub fn wrong_defaults(&self) -> BTreeSet<FastPath> {
        let is_wrong =
            |variant: &FastPath| matches!(self.record.verdicts.get(variant), Some(Verdict::Wrong { .. }));
        let variants = self.candidates.keys().copied().filter(is_wrong);
        variants.filter(|variant| self.is_default(*variant)).collect()
    }

    fn update(&mut self) {
        let TuningRecord { in_use, pending, verdicts, .. } = &mut self.record;
        let variants = self.candidates.keys().copied();
        *pending = variants
            .clone()
            .filter(|variant| !verdicts.contains_key(variant) && !self.forced.contains(variant))
            .collect();
        *in_use = variants
            .filter(|variant| match verdicts.get(variant) {
                Some(Verdict::Spoiled) => self.candidates[variant],
                Some(verdict) if self.forced.contains(variant) => !verdict.is_fault(),
                Some(verdict) => verdict.is_win(),
                None => self.candidates[variant] || self.forced.contains(variant),
            })
            .collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KERNEL: FastPath = FastPath::DeltaKernel;
    const FORCED: FastPath = FastPath::ForcedAttention;
    const FOLDED: FastPath = FastPath::FoldedAttention;
    const TILED: FastPath = FastPath::AttentionKernel;
    const PRODUCT: FastPath = FastPath::ProductKernel;
    const WIN: Verdict = Verdict::Faster { speed: 1.2 };

    fn open(stored: Option<&Tuning>, chip: &str) -> Tuning {
        let key = TuningKey { chip: chip.into(), build: "build".into(), shape: "shape".into() };
        let stored = stored.map(|tuning| tuning.record.clone());
        Tuning::open(stored, key, [(KERNEL, true), (FORCED, false)].into())
    }

    /// The seconds before `end` in which the tuner runs. `event` is called before each second.
    fn running_seconds(end: u64, event: impl Fn(&mut TuningPace, Duration)) -> Vec<u64> {
        let mut pace = TuningPace::default();
        pace.allow(true, Duration::ZERO);
        pace.note_load(Duration::ZERO);
        let runs = |second: &u64| {
            event(&mut pace, Duration::from_secs(*second));
            pace.begin_slice(Duration::from_secs(*second))
        };
        (0..end).filter(runs).collect()
    }

    #[test]
    fn sessions_last_a_minute_and_resume_after_a_rest() {
        assert_eq!(running_seconds(400, |_, _| {}), (5..65).chain(305..365).collect::<Vec<_>>());
    }

    #[test]
    fn a_request_or_the_power_ends_a_session() {
        let request = |pace: &mut TuningPace, now: Duration| {
            if now.as_secs() == 10 {
                pace.note_request(now);
            }
        };
        assert_eq!(running_seconds(100, request), (5..10).chain(70..100).collect::<Vec<_>>());
        let power =
            |pace: &mut TuningPace, now: Duration| pace.allow(!(10..20).contains(&now.as_secs()), now);
        assert_eq!(running_seconds(50, power), (5..10).chain(30..50).collect::<Vec<_>>());
        assert!(!TuningPace::default().begin_slice(Duration::from_secs(1000)));
    }

    #[test]
    fn the_median_time_of_a_turn_decides() {
        let samples =
            |weight: f64, with: [f64; 3]| Samples { weight, without: vec![1.0; 3], with: with.into() };
        let wins = |kinds: &[Samples], is_default| matches!(judge(kinds, is_default), Verdict::Faster { .. });
        assert_eq!(judge(&[samples(1.0, [9.0, 0.5, 0.5])], false), Verdict::Faster { speed: 2.0 });
        assert!(!wins(&[samples(1.0, [0.5; 3]), samples(9.0, [1.2; 3])], true));
        assert!(wins(&[samples(1.0, [1.01; 3])], true) && !wins(&[samples(1.0, [0.99; 3])], false));
    }

    #[test]
    fn defaults_hold_until_a_verdict_and_a_foreign_record_is_measured_again() {
        let mut tuning = open(None, "M4");
        assert_eq!(tuning.record.in_use, [KERNEL].into());
        tuning.conclude(FORCED, Verdict::Faster { speed: 1.3 });
        tuning.conclude(KERNEL, Verdict::NotFaster { speed: 0.9 });
        let again = open(Some(&tuning), "M4").record;
        assert_eq!((again.in_use, again.pending), ([FORCED].into(), [].into()));
        assert_eq!(open(Some(&tuning), "M5").record, open(None, "M5").record);
    }

    fn on_probation(stored: Option<&Tuning>, chip: &str, build: &str) -> Tuning {
        let key = TuningKey { chip: chip.into(), build: build.into(), shape: "shape".into() };
        let candidates = FastPath::ON_PROBATION.map(|variant| (variant, false));
        Tuning::open(stored.map(|tuning| tuning.record.clone()), key, candidates.into())
    }

    fn stalled() -> Verdict {
        Verdict::Stalled { reason: "slow".into() }
    }

    #[test]
    fn the_attention_kernel_is_timed_after_folded_attention_and_again_when_that_is_dropped() {
        let mut tuning = on_probation(None, "M4", "1");
        let is_due = |tuning: &Tuning| tuning.due().any(|variant| variant == TILED);
        assert!(!is_due(&tuning));
        tuning.conclude(FOLDED, WIN);
        assert!(is_due(&tuning));
        tuning.conclude(TILED, Verdict::NotFaster { speed: 0.9 });
        assert!(!is_due(&tuning));
        tuning.conclude(FOLDED, stalled());
        assert!(is_due(&tuning) && tuning.record.in_use.is_empty());
    }

    #[test]
    fn the_short_trial_of_the_product_kernel_precedes_those_of_attention() {
        assert_eq!(BTreeSet::from(TRIAL_ORDER), FastPath::VARIANTS.into());
        assert_eq!(on_probation(None, "M4", "1").due().collect::<Vec<_>>(), [PRODUCT, FOLDED]);
    }

    #[test]
    fn a_stall_outlives_an_update_but_not_another_chip() {
        let mut tuning = on_probation(None, "M4", "1");
        tuning.conclude(FOLDED, WIN);
        tuning.conclude(TILED, stalled());
        let updated = on_probation(Some(&tuning), "M4", "2").record;
        assert_eq!(updated.verdicts, [(TILED, stalled())].into());
        assert!(updated.pending.contains(&FOLDED) && !updated.pending.contains(&TILED));
        assert!(on_probation(Some(&tuning), "M3", "1").record.verdicts.is_empty());
    }

    #[test]
    fn a_forced_variant_is_used_without_a_trial_unless_it_is_faulty() {
        let mut tuning = on_probation(None, "M4", "1");
        tuning.conclude(FOLDED, Verdict::NotFaster { speed: 0.9 });
        tuning.conclude(TILED, stalled());
        tuning.force(&[FOLDED, TILED, PRODUCT].into());
        assert_eq!(tuning.record.in_use, [FOLDED, PRODUCT].into());
        assert!(tuning.record.pending.is_empty());
        assert!(on_probation(Some(&tuning), "M4", "1").record.in_use.is_empty());
    }

    #[test]
    fn a_lost_step_drops_its_kernels_at_once_only_if_the_cause_is_certain() {
        let mut tuning = on_probation(None, "M4", "1");
        let variants = [TILED, PRODUCT, FOLDED];
        for variant in variants.into_iter().rev() {
            tuning.conclude(variant, WIN);
        }
        assert!(tuning.record.note_lost_step(&variants, false).is_empty());
        assert_eq!(tuning.record.note_lost_step(&variants, false), [TILED, PRODUCT]);
        assert_eq!(on_probation(Some(&tuning), "M4", "1").record.in_use, [FOLDED].into());
        assert_eq!(tuning.record.note_lost_step(&[FOLDED], true), [FOLDED]);
    }

    #[test]
    fn a_win_clears_the_count_of_interrupted_trials() {
        let mut tuning = on_probation(None, "M4", "1");
        tuning.note_failure(FOLDED, Verdict::Crashed);
        tuning.conclude(FOLDED, WIN);
        assert!(tuning.record.note_lost_step(&[FOLDED], false).is_empty());
        assert_eq!(tuning.record.note_lost_step(&[FOLDED], false), [FOLDED]);
    }

    #[test]
    fn a_variant_is_blamed_for_its_second_crash() {
        let mut tuning = open(None, "M4");
        for verdict in [None, Some(&Verdict::Crashed)] {
            tuning.set_running(Some(KERNEL));
            tuning = open(Some(&tuning), "M4");
            assert_eq!(tuning.record.verdicts.get(&KERNEL), verdict);
            assert_eq!(tuning.record.in_use.is_empty(), verdict.is_some());
        }
    }
}
