//! Detects thermal throttling without sensors, by comparing the time of steps with that of earlier, similar steps.
//!
//! Steps are of the same *kind* if they have the same model, class, numbers of decodes, prompt tokens and drafts, and
//! about the same context length. Such steps should take equally long, and their usual duration is the kind's
//! *baseline*. Prefill uses only a few chunk sizes, so prefill steps of the same kind also recur often enough.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::{Class, ModelName};

use crate::step::Step;

/// Length of the sliding window over which the speed is computed.
const SPEED_WINDOW: Duration = Duration::from_secs(30);
/// Step times are summed into buckets of this duration, so that the sliding window takes bounded memory.
const BUCKET_DURATION: Duration = Duration::from_secs(1);
/// Minimum total step time within `SPEED_WINDOW`, in seconds, for a speed to be reported.
const MIN_MEASURED_S: f64 = 2.0;
/// Number of steps from which the baseline time of a kind of step is learned.
const BASELINE_STEPS: usize = 20;
/// Maximum number of step kinds that are tracked. Beyond that, the least recently seen kind is dropped.
const MAX_STEP_KINDS: usize = 1024;
/// Rate at which a baseline adapts, so that it tracks the lower quartile of step times. Each second of slower steps
/// raises the baseline by this fraction, so a slowdown that lasts half an hour becomes the new baseline. Each second of
/// faster steps lowers the baseline by three times as much.
const BASELINE_DRIFT_PER_S: f64 = 0.000_2;
/// Margin on a bound from a distant kind of step, for which the engine may have chosen other kernels.
const DISTANT_KIND_MARGIN: f64 = 1.25;

/// The properties that determine a step's time. Steps of the same kind should take equally long.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct StepKind {
    model: ModelName,
    /// The priority class, which affects the duration because less urgent steps are split into time slices.
    class: Class,
    /// Number of decoding sequences.
    rows: usize,
    /// Size of the prefill, in prompt tokens.
    prefill: u32,
    drafted: u32,
    /// Logarithmic bucket of the context length, eight per doubling. Contexts within a bucket differ by at most a
    /// tenth.
    context: u32,
}

impl StepKind {
    /// The largest ratio of this kind's time to another's, if they can be compared. A step with a shorter context or
    /// fewer drafts is never slower, and its time grows at most in proportion to its sequences and its context.
    fn most_times(&self, other: &Self) -> Option<f64> {
        let is_comparable = (&self.model, self.class, self.prefill)
            == (&other.model, other.class, other.prefill)
            && self.drafted <= other.drafted
            && (self.rows == other.rows || (1..self.rows).contains(&other.rows));

        let of_rows = self.rows as f64 / other.rows.max(1) as f64;
        let of_context = (f64::from(self.context.saturating_sub(other.context)) / 8.0).exp2();
        let is_neighbour = (self.rows, self.drafted) == (other.rows, other.drafted)
            && self.context.abs_diff(other.context) <= 1;
        let margin = if is_neighbour { 1.0 } else { DISTANT_KIND_MARGIN };
        is_comparable.then(|| margin * of_rows.max(of_context))
    }
}

/// The usual time of one kind of step.
#[derive(Debug, Clone)]
enum Baseline {
    /// Times of the first steps, in seconds.
    Learning(Vec<f64>),
    /// The usual time of a step, in seconds.
    Known(f64),
}

impl Baseline {
    /// Records a step, and returns the baseline time once it is known. `upper_bound` comes from other kinds of
    /// step, and keeps an already throttled chip from setting a slow baseline.
    fn note(&mut self, seconds: f64, upper_bound: f64) -> Option<f64> {
        match self {
            Baseline::Learning(first) => {
                first.push(seconds);
                if first.len() >= BASELINE_STEPS {
                    first.sort_by(f64::total_cmp);
                    *self = Baseline::Known(first[first.len() / 4].min(upper_bound));
                }
                None
            }
            Baseline::Known(usual) => {
                if seconds < *usual {
                    *usual *= 1.0 - 3.0 * BASELINE_DRIFT_PER_S * seconds;
                } else {
                    *usual *= 1.0 + BASELINE_DRIFT_PER_S * seconds;
                }
                Some(usual.min(seconds))
            }
        }
    }
}

/// Total baseline time and total actual time of the steps in one part of the window, in seconds.
#[derive(Debug, Clone, Copy)]
struct Bucket {
    began: Duration,
    usual: f64,
    took: f64,
}

#[derive(Debug, Clone, Default)]
pub struct Steadiness {
    /// The baseline of each kind of step, and when that kind was last seen.
    kinds: BTreeMap<StepKind, (Baseline, Duration)>,
    buckets: VecDeque<Bucket>,
}

impl Steadiness {
    /// Records a step's time on the device, which excludes waiting for other steps.
    pub fn note(&mut self, step: &Step, took: Duration, now: Duration) {
        let seconds = took.as_secs_f64();
        if seconds <= 0.0 {
            return;
        }
        let kind = StepKind {
            model: step.model.clone(),
            class: step.class,
            rows: step.rows.iter().filter(|row| row.len == 1).count(),
            prefill: step.prefill(),
            drafted: step.drafted(),
            context: (8.0 * (step.context().max(1) as f64).log2()) as u32,
        };
        if !self.kinds.contains_key(&kind) {
            self.make_room();
        }
        let upper_bound = match self.kinds.get(&kind) {
            Some((Baseline::Learning(first), _)) if first.len() + 1 >= BASELINE_STEPS => {
                self.upper_bound(&kind)
            }
            _ => f64::INFINITY,
        };
        let new = || (Baseline::Learning(Vec::new()), now);
        let (usual, seen_at) = self.kinds.entry(kind).or_insert_with(new);
        *seen_at = now;
        let Some(usual) = usual.note(seconds, upper_bound) else {
            return;
        };
        match self.buckets.back_mut() {
            Some(bucket) if now.saturating_sub(bucket.began) < BUCKET_DURATION => {
                bucket.usual += usual;
                bucket.took += seconds;
            }
            _ => self.buckets.push_back(Bucket { began: now, usual, took: seconds }),
        }
        self.forget_old(now);
    }

    /// Speed of recent steps in percent of their baseline; `None` while too few steps have a baseline.
    pub fn percent(&mut self, now: Duration) -> Option<u32> {
        self.forget_old(now);
        let took: f64 = self.buckets.iter().map(|bucket| bucket.took).sum();
        let usual: f64 = self.buckets.iter().map(|bucket| bucket.usual).sum();
        (took >= MIN_MEASURED_S).then(|| (100.0 * usual / took).round() as u32)
    }

    /// Drops the baselines of an unloaded model.
    pub fn forget(&mut self, model: &ModelName) {
        self.kinds.retain(|kind, _| kind.model != *model);
    }

    /// Upper bound for a new baseline, from the known ones. A slow machine's answers overlap and grow, so it meets new
    /// kinds of step all the time, and would otherwise take their slow times for the usual ones.
    fn upper_bound(&self, kind: &StepKind) -> f64 {
        let bounds = self.kinds.iter().filter_map(|(known, (baseline, _))| match baseline {
            Baseline::Known(usual) => Some(usual * kind.most_times(known)?),
            Baseline::Learning(_) => None,
        });
        bounds.fold(f64::INFINITY, f64::min)
    }

    fn forget_old(&mut self, now: Duration) {
        let is_old = |bucket: &Bucket| now.saturating_sub(bucket.began) > SPEED_WINDOW;
        while self.buckets.front().is_some_and(is_old) {
            self.buckets.pop_front();
        }
    }

    fn make_room(&mut self) {
        if self.kinds.len() < MAX_STEP_KINDS {
            return;
        }
        let oldest = self.kinds.iter().min_by_key(|(_, (_, seen_at))| *seen_at);
        if let Some(kind) = oldest.map(|(kind, _)| kind.clone()) {
            self.kinds.remove(&kind);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tier::Tier;
    use crate::{KvSlot, RowWork};

    fn step(rows: u32, start: u32, len: u32) -> Option<Step> {
        let model: ModelName = "m".parse().ok()?;
        let row = |i| RowWork {
            id: i,
            kv_slot: KvSlot::shared(4096, i as u32),
            start,
            len,
            emits: true,
            drafts: Vec::new(),
        };
        Some(Step {
            class: Class::Batch,
            tier: Tier::Batch,
            rows: (0..u64::from(rows)).map(row).collect(),
            paused: Vec::new(),
            drafting: crate::Drafting::default(),
            model,
        })
    }

    /// Runs steps for `seconds`, every other one a fifth longer, and returns the reported speed.
    fn run(steady: &mut Steadiness, step: &Step, ms: u64, seconds: u64, now: &mut Duration) -> Option<u32> {
        let until = *now + Duration::from_secs(seconds);
        let mut is_odd = false;
        while *now < until {
            is_odd = !is_odd;
            let took = Duration::from_millis(if is_odd { ms } else { ms * 6 / 5 });
            *now += took;
            steady.note(step, took, *now);
        }
        steady.percent(*now)
    }

    #[test]
    fn slowdown_is_detected_and_becomes_baseline_if_sustained() -> Result<(), &'static str> {
        let (mut steady, mut now) = (Steadiness::default(), Duration::ZERO);
        let four = step(4, 1000, 1).ok_or("no step")?;
        let speed = run(&mut steady, &four, 20, 60, &mut now);
        assert!(speed.is_some_and(|percent| percent > 85), "{speed:?}");
        // A larger batch takes longer, which does not count as a slowdown.
        let eight = step(8, 1000, 1).ok_or("no step")?;
        let speed = run(&mut steady, &eight, 40, 60, &mut now);
        assert!(speed.is_some_and(|percent| percent > 85), "{speed:?}");
        let speed = run(&mut steady, &four, 34, 60, &mut now);
        assert!(speed.is_some_and(|percent| (50..65).contains(&percent)), "{speed:?}");
        let speed = run(&mut steady, &four, 34, 3600, &mut now);
        assert!(speed.is_some_and(|percent| percent > 80), "{speed:?}");
        // A slowdown is also detected while the context grows.
        let (mut steady, mut now) = (Steadiness::default(), Duration::ZERO);
        for start in [1000, 1100, 1200] {
            let some = step(4, start, 1).ok_or("no step")?;
            run(&mut steady, &some, 20, 10, &mut now);
        }
        let grown = step(4, 1320, 1).ok_or("no step")?;
        let speed = run(&mut steady, &grown, 34, 40, &mut now);
        assert!(speed.is_some_and(|percent| percent < 80), "{speed:?}");
        // No step ran within the window.
        assert_eq!(steady.percent(now + Duration::from_secs(40)), None);
        Ok(())
    }

    #[test]
    fn overlapping_answers_show_a_slowdown_and_full_batches_or_long_contexts_do_not()
    -> Result<(), &'static str> {
        for (rows, context, ms, is_slow) in [
            (3, 3000, 300, true),
            (1, 9000, 900, true),
            (3, 2000, 75, false),
            (32, 2000, 800, false),
            (1, 100_000, 1200, false),
        ] {
            let (mut steady, mut now) = (Steadiness::default(), Duration::ZERO);
            run(&mut steady, &step(1, 2000, 1).ok_or("no step")?, 25, 20, &mut now);

            let percent = run(&mut steady, &step(rows, context, 1).ok_or("no step")?, ms, 90, &mut now);
            let expected = if is_slow { 0..50 } else { 85..101 };
            assert!(
                percent.is_some_and(|percent| expected.contains(&percent)),
                "{rows}, {context}: {percent:?}"
            );
        }
        Ok(())
    }

    #[test]
    fn dissimilar_steps_are_not_compared_and_history_is_bounded() -> Result<(), &'static str> {
        let (mut steady, mut now) = (Steadiness::default(), Duration::ZERO);
        for len in 1..2000 {
            let some = step(1, 10, len).ok_or("no step")?;
            let speed = run(&mut steady, &some, 60, 1, &mut now);
            assert_eq!(speed, None);
        }
        assert_eq!(steady.kinds.len(), MAX_STEP_KINDS);
        let chunk = step(1, 0, 128).ok_or("no step")?;
        assert!(run(&mut steady, &chunk, 60, 300, &mut now).is_some());
        assert!(steady.buckets.len() <= 32);
        Ok(())
    }
}
