//! Detects optional kernels (*variants*) that won their auto-tuning benchmark, but stall when serving real requests.
//!
//! A slow step alone proves nothing: the machine may be swapping or waking up, or the context may cost more than
//! expected. So the variant is suspended, and the next similar step runs without it for comparison. Only if that step
//! is far quicker does the variant get a *strike*; `MAX_STRIKES` strikes disable it. A step's *slowness* is its
//! duration divided by the threshold that `slow_from` computes.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::StepTime;

use crate::step::RowWork;

/// A step counts as slow if it takes at least this many times its expected duration. Thermal throttling and Low Power
/// Mode slow a step by a factor of only two or three.
const SLOW_FACTOR: f64 = 8.0;
/// A step shorter than this never counts as slow, since Metal compiles a kernel at its first use.
const MIN_SLOW_SECONDS: f64 = 2.0;
/// A kernel variant is blamed for a slow step only if the next step without it is this many times quicker.
const CONTRAST: f64 = 4.0;
const MAX_STRIKES: u32 = 3;
/// Number of steps that a variant must run at normal speed to cancel one strike.
const FORGIVING_STEPS: u32 = 1000;
/// Once this long has passed since a variant's last strike, a single normal step cancels all its strikes, since the
/// apparent stalls may have been pauses of the whole machine. The normal step is required because a rarely used variant
/// may stall every time that it runs.
const FORGIVING_TIME: Duration = Duration::from_mins(10);

/// Computes the duration above which a step with these `rows` counts as slow, by scaling the `measured` reference step.
/// `context_unit` is the context length at which attention costs as much as the weight matrix products.
pub fn slow_from(measured: &StepTime, rows: &[RowWork], context_unit: u32) -> Duration {
    let cost = |context: u32| 1.0 + f64::from(context) / f64::from(context_unit.max(1));
    let work: f64 = rows.iter().map(|row| f64::from(row.fed()) * cost(row.start)).sum();
    let longest = rows.iter().map(|row| cost(row.start)).fold(1.0, f64::max);
    // A step with few tokens still reads all weights and KV, so assume at least the cost of its longest context.
    let growth = (work / f64::from(measured.tokens.max(1))).max(longest) / cost(measured.context);
    let seconds = SLOW_FACTOR * measured.seconds * growth.max(1.0);
    Duration::try_from_secs_f64(seconds.max(MIN_SLOW_SECONDS)).unwrap_or(Duration::MAX)
}

/// Tracks the stalls of one model's kernel variants.
#[derive(Debug, Clone, Default)]
pub struct StallWatch {
    suspended: Vec<Suspension>,
    /// The slowness last seen with all variants off. A step must be `CONTRAST` times slower than this to be suspicious.
    baseline: f64,
    debts: BTreeMap<FastPath, Debt>,
}

/// A variant that is switched off until a step without it shows whether it caused a stall.
#[derive(Debug, Clone, Copy)]
struct Suspension {
    variant: FastPath,
    /// Slowness of the step that caused the suspension.
    stall: f64,
    /// Whether memory was short during or since the slow step, which would explain it.
    is_excused: bool,
}

#[derive(Debug, Clone, Default)]
struct Debt {
    /// Number of steps that the variant must still run at normal speed to cancel all its strikes.
    steps: u32,
    last_strike: Duration,
}

impl StallWatch {
    pub fn suspended(&self) -> impl Iterator<Item = FastPath> {
        self.suspended.iter().map(|suspension| suspension.variant)
    }

    /// Records a step, and returns a variant that should now be disabled permanently, if any. `variants` lists the
    /// variants that this kind of step uses when none is suspended, the likeliest to stall first. `slowness` is the
    /// step's duration divided by [`slow_from`].
    pub fn note(
        &mut self,
        variants: &[FastPath],
        slowness: f64,
        is_short_of_memory: bool,
        now: Duration,
    ) -> Option<FastPath> {
        for suspension in &mut self.suspended {
            suspension.is_excused |= is_short_of_memory;
        }
        let is_active = |variant: &FastPath| self.suspended().all(|other| other != *variant);
        let active = variants.iter().copied().find(is_active);
        let mut suspects = self.suspended.iter().copied();
        let Some(suspect) = suspects.rfind(|suspect| variants.contains(&suspect.variant)) else {
            if slowness > (CONTRAST * self.baseline).max(1.0) {
                self.suspended.extend(active.map(|variant| Suspension {
                    variant,
                    stall: slowness,
                    is_excused: is_short_of_memory,
                }))
            } else {
                self.note_normal(variants, slowness, now)
            }
            return None;
        };
        let is_quicker = CONTRAST * slowness <= suspect.stall;
        if !is_quicker && let Some(variant) = active {
            self.suspended.push(Suspension { variant, ..suspect });
            return None;
        }
        // Swapping slows steps at random, so keep the variant suspended until memory is no longer short.
        if is_quicker && is_short_of_memory {
            return None;
        }
        self.suspended.retain(|other| !variants.contains(&other.variant));
        if !is_quicker {
            self.baseline = slowness;
            return None;
        }
        if suspect.is_excused {
            return None;
        }
        let debt = self.debts.entry(suspect.variant).or_default();
        debt.steps = debt.steps.next_multiple_of(FORGIVING_STEPS) + FORGIVING_STEPS;
        debt.last_strike = now;
        (debt.steps >= MAX_STRIKES * FORGIVING_STEPS).then_some(suspect.variant)
    }

    fn note_normal(&mut self, variants: &[FastPath], slowness: f64, now: Duration) {
        self.baseline = self.baseline.min(slowness);
        for variant in variants {
            if let Some(debt) = self.debts.get_mut(variant) {
                debt.steps =
                    if now >= debt.last_strike + FORGIVING_TIME { 0 } else { debt.steps.saturating_sub(1) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KvSlot;

    const ATTENTION: FastPath = FastPath::AttentionKernel;
    const PRODUCT: FastPath = FastPath::ProductKernel;
    const BOTH: [FastPath; 2] = [ATTENTION, PRODUCT];
    const NORMAL: f64 = 0.1;

    fn run(
        watch: &mut StallWatch,
        is_short_of_memory: bool,
        slowness: impl Fn(u32, &[FastPath]) -> f64,
    ) -> Option<(FastPath, u32)> {
        run_every(Duration::from_millis(100), watch, is_short_of_memory, slowness)
    }

    /// Simulates steps, and returns the first variant that is disabled, with the step's number. `slowness` is given
    /// each step's number and active variants.
    fn run_every(
        period: Duration,
        watch: &mut StallWatch,
        is_short_of_memory: bool,
        slowness: impl Fn(u32, &[FastPath]) -> f64,
    ) -> Option<(FastPath, u32)> {
        (0..20_000).find_map(|nth| {
            let mut used = BOTH.to_vec();
            used.retain(|variant| watch.suspended().all(|other| other != *variant));
            let dropped = watch.note(&BOTH, slowness(nth, &used), is_short_of_memory, period * nth);
            dropped.map(|variant| (variant, nth))
        })
    }

    fn stalling(culprit: FastPath) -> impl Fn(u32, &[FastPath]) -> f64 {
        move |_, used| if used.contains(&culprit) { 5.0 } else { NORMAL }
    }

    #[test]
    fn of_two_variants_the_one_that_stalls_is_dropped_at_its_third_strike() {
        for (culprit, nth) in [(ATTENTION, 5), (PRODUCT, 8)] {
            let mut watch = StallWatch::default();
            assert_eq!(run(&mut watch, false, stalling(culprit)), Some((culprit, nth)));
            assert_eq!(watch.suspended().count(), 0);
        }
    }

    #[test]
    fn occasional_stalls_add_up_and_rare_slow_steps_do_not() {
        for (interval, is_dropped) in [(300, true), (1500, false)] {
            let slowness = |nth: u32, _: &[FastPath]| {
                if nth.is_multiple_of(interval) { 50.0 } else { NORMAL }
            };
            let dropped = run(&mut StallWatch::default(), false, slowness);
            assert_eq!(dropped.is_some(), is_dropped, "{interval}");
        }
    }

    #[test]
    fn a_machine_that_is_slow_without_the_variants_too_keeps_using_them() {
        let mut watch = StallWatch::default();
        assert_eq!(run(&mut watch, false, |nth, _| f64::from(3 + nth % 3)), None);
        assert_eq!((watch.suspended().count(), watch.debts.len()), (0, 0));
    }

    #[test]
    fn a_shortage_of_memory_suspends_a_variant_without_blaming_it() {
        let mut watch = StallWatch::default();
        assert_eq!(run(&mut watch, true, stalling(ATTENTION)), None);
        assert_eq!(watch.suspended().collect::<Vec<_>>(), [ATTENTION]);
        assert_eq!(run(&mut watch, false, |_, _| NORMAL), None);
        assert_eq!((watch.suspended().count(), watch.debts.len()), (0, 0));
        assert_eq!(run(&mut watch, false, stalling(ATTENTION)), Some((ATTENTION, 5)));
    }

    #[test]
    fn a_shortage_of_memory_in_the_slow_step_or_its_control_is_no_strike() {
        for shortages in [[true, false, false], [false, true, false]] {
            let mut watch = StallWatch::default();
            for (slowness, is_short) in [5.0, NORMAL, NORMAL].into_iter().zip(shortages) {
                watch.note(&BOTH, slowness, is_short, Duration::ZERO);
            }
            assert_eq!((watch.suspended().count(), watch.debts.len()), (0, 0));
        }
    }

    #[test]
    fn pauses_of_the_machine_add_up_only_if_they_are_close_together() {
        let pausing = |nth: u32, _: &[FastPath]| if nth.is_multiple_of(20) { 50.0 } else { NORMAL };
        for (seconds, is_dropped) in [(1, true), (60, false)] {
            let period = Duration::from_secs(seconds);
            let dropped = run_every(period, &mut StallWatch::default(), false, pausing);
            assert_eq!(dropped.is_some(), is_dropped, "{seconds}");
        }
    }

    #[test]
    fn a_variant_that_always_stalls_is_dropped_however_rarely_it_runs() {
        let mut watch = StallWatch::default();
        let dropped = run_every(10 * FORGIVING_TIME, &mut watch, false, stalling(ATTENTION));
        assert_eq!(dropped, Some((ATTENTION, 5)));
    }

    #[test]
    fn longer_contexts_and_more_tokens_may_take_longer() {
        let seconds = |measured: f64, start: u32, len: u32| {
            let row = RowWork {
                id: 0,
                kv_slot: KvSlot::shared(4096, 0),
                start,
                len,
                emits: true,
                drafts: Vec::new(),
            };
            let measured = StepTime { tokens: 16, context: 0, seconds: measured };
            slow_from(&measured, &[row], 50_000).as_secs()
        };
        assert_eq!([seconds(0.5, 0, 5), seconds(0.01, 0, 5)], [4, 2]);
        assert_eq!([seconds(0.5, 100_000, 5), seconds(0.5, 0, 64)], [12, 16]);
    }
}
