//! Exponentially weighted moving average of readings in watts.

use std::time::Duration;

/// Time constant. Bursts of a few seconds are no load.
const POWER_TIME_CONSTANT: Duration = Duration::from_secs(5);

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
