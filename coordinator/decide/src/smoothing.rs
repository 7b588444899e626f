//! Smooths readings over time, so that gates and ladder do not act on a single one.

use std::time::Duration;

/// Time constant. Bursts of a few seconds are no load.
const POWER_TIME_CONSTANT: Duration = Duration::from_secs(5);

/// Exponentially weighted moving average of readings in watts.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Ewma {
    /// The last average with its time.
    last: Option<(f32, Duration)>,
}

impl Ewma {
    pub(crate) fn add(&mut self, read: f32, now: Duration) -> f32 {
        let smooth = match self.last {
            Some((before, at)) => {
                let passed = now.saturating_sub(at).as_secs_f32() / POWER_TIME_CONSTANT.as_secs_f32();
                before + (read - before) * (1.0 - (-passed).exp())
            }
            None => read,
        };
        self.last = Some((smooth, now));
        smooth
    }
}

/// Since when a condition has held, from observations that may be missing.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sustained {
    since: Option<Duration>,
}

impl Sustained {
    pub(crate) fn note(&mut self, is_so: bool, now: Duration) {
        if is_so {
            self.since.get_or_insert(now);
        } else {
            self.since = None;
        }
    }

    /// Handles a missing observation: the time does not count, and with `is_gone` the condition ends.
    pub(crate) fn pause(&mut self, passed: Duration, is_gone: bool) {
        self.since = self.since.filter(|_| !is_gone).map(|since| since + passed);
    }

    /// Time for which the condition has held; `None` when it does not hold.
    pub(crate) fn lasted(&self, now: Duration) -> Option<Duration> {
        self.since.map(|since| now.saturating_sub(since))
    }

    pub(crate) fn is_so(&self) -> bool {
        self.since.is_some()
    }
}
