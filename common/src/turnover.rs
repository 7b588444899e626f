//! Estimates when a full queue has room again, from its recent throughput.

use std::time::Duration;

/// Weight of the latest interval in the moving average, as a divisor.
const EWMA_DIVISOR: u32 = 8;
/// Estimate before any interval is known.
const DEFAULT_ESTIMATE: Duration = Duration::from_secs(5);
/// Longest estimate: a queue stalled for an hour may resume at once.
const MAX_ESTIMATE: Duration = Duration::from_mins(5);

/// Throughput of one queue. Times count from an origin of the caller's choice.
#[derive(Debug, Clone, Default)]
pub struct Turnover {
    /// Last time a request got a slot.
    last: Option<Duration>,
    /// Mean time between those.
    mean: Option<Duration>,
}

impl Turnover {
    /// Records that a request got a slot.
    pub fn left(&mut self, now: Duration) {
        if let Some(last) = self.last.replace(now) {
            let took = now.saturating_sub(last).min(MAX_ESTIMATE);
            let mean = |mean: Duration| (mean * (EWMA_DIVISOR - 1) + took) / EWMA_DIVISOR;
            self.mean = Some(self.mean.map_or(took, mean));
        }
    }

    /// Restarts the measurement when a request enters an empty queue: idle time says nothing about throughput.
    pub fn begins(&mut self) {
        self.last = None;
    }

    /// Seconds, at least 1, until so many requests have left.
    pub fn seconds_for(&self, places: usize, now: Duration) -> u32 {
        let still = self.last.map_or(Duration::ZERO, |last| now.saturating_sub(last));
        // A queue that has stalled longer than usual may well stay stalled.
        let one = self.mean.map_or(DEFAULT_ESTIMATE.max(still), |mean| mean.max(still));
        let places = u32::try_from(places.max(1)).unwrap_or(u32::MAX);
        let all = one.saturating_mul(places).min(MAX_ESTIMATE);
        all.as_millis().div_ceil(1000).max(1) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn wait_estimate_follows_recent_dequeue_rate() {
        let mut queue = Turnover::default();
        assert_eq!(queue.seconds_for(1, at(0)), 5, "nothing is known");
        for i in 0..50 {
            queue.left(at(100 + i * 12));
        }
        assert_eq!(queue.seconds_for(1, at(700)), 12);
        assert_eq!(queue.seconds_for(8, at(700)), 96);
        for i in 0..50 {
            queue.left(at(700 + i * 2));
        }
        assert_eq!((queue.seconds_for(0, at(798)), queue.seconds_for(3, at(798))), (3, 7));
    }

    #[test]
    fn wait_estimate_grows_on_stall_and_ignores_idle_gaps() {
        let mut queue = Turnover::default();
        queue.left(at(0));
        queue.left(at(1));
        assert_eq!(queue.seconds_for(1, at(61)), 60);
        assert_eq!(queue.seconds_for(100, at(61)), 300);
        queue.begins();
        queue.left(at(5000));
        assert_eq!(queue.seconds_for(1, at(5000)), 1);
    }
}
