//! Noticing that the machine has slept.

use std::time::Duration;

use crate::{Reading, read};

/// Shortest sleep that counts: readings of awake machines differ by less, and shorter sleep ends no session.
const MIN_SLEEP: Duration = Duration::from_millis(1500);
/// The only check that runs more than twice a second while idle. Timers stand still in a sleep, so a longer interval would
/// keep dead sessions in use for that long after a wake.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Detects sleep by comparing readings; reads no clock itself.
#[derive(Debug, Default)]
pub struct SleepWatch {
    last: Option<Reading>,
}

impl SleepWatch {
    /// How long the machine slept since the last look, if it did.
    pub fn look(&mut self, now: Reading) -> Option<Duration> {
        let last = self.last.replace(now)?;
        let awake = now.awake.saturating_sub(last.awake);
        let slept = now.boot.saturating_sub(last.boot).saturating_sub(awake);
        (slept >= MIN_SLEEP).then_some(slept)
    }
}

/// Waits until the machine has slept, and returns how long. Cancel-safe: `watch` keeps the last reading.
pub async fn next_wake(watch: &mut SleepWatch) -> Duration {
    loop {
        if let Some(slept) = watch.look(read()) {
            return slept;
        }
        crate::tick(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(awake_ms: u64, boot_ms: u64) -> Reading {
        Reading { awake: Duration::from_millis(awake_ms), boot: Duration::from_millis(boot_ms) }
    }

    #[test]
    fn sleep_is_detected_from_clock_divergence() {
        let mut watch = SleepWatch::default();
        assert_eq!(watch.look(at(0, 90_000)), None, "the first look compares nothing");
        assert_eq!(watch.look(at(250, 90_250)), None);
        assert_eq!(watch.look(at(500, 97_500)), Some(Duration::from_millis(7_000)));
        assert_eq!(watch.look(at(750, 97_750)), None, "said once");
    }

    /// SIGSTOP, or swapping: the process stood still, the machine did not.
    #[test]
    fn stall_is_not_detected_as_sleep() {
        let mut watch = SleepWatch::default();
        watch.look(at(0, 0));
        assert_eq!(watch.look(at(60_000, 60_000)), None);
    }

    #[test]
    fn backward_clock_step_is_not_detected_as_sleep() {
        let mut watch = SleepWatch::default();
        watch.look(at(5_000, 5_000));
        assert_eq!(watch.look(at(5_250, 1_000)), None);
        assert_eq!(watch.look(at(5_500, 1_250)), None);
    }
}
