//! Paces the copies of KV out of rows, for the disk and for other engines together, so that decoding keeps its speed.

use std::time::Duration;

/// Bytes that are copied between two steps when a peer or a prompt waits for them: a few milliseconds on a Mac.
pub(super) const BATCH_BYTES: usize = 32 << 20;
/// Time that steps get after a copy, as a multiple of the copy's: decoding loses at most 3 %.
const PAUSE_FACTOR: u32 = 32;
/// Shortest such pause, since each copy also empties the pipeline of a GPU.
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// Longest one. After a copy that the system has delayed, a peer must not give up.
const MAX_PAUSE: Duration = Duration::from_secs(3);
/// Bytes per second beside steps. Batches then fill a gigabit link with at most six interruptions a second.
const MAX_RATE: f64 = 200e6;

/// Time that steps get after a copy out of or into a row.
pub(super) fn pause(took: Duration, bytes: usize) -> Duration {
    let at_max_rate = Duration::from_secs_f64(bytes as f64 / MAX_RATE);
    at_max_rate.max(PAUSE_FACTOR * took).clamp(MIN_PAUSE, MAX_PAUSE)
}

#[derive(Debug, Default)]
pub(crate) struct ExportPace {
    /// Time before which steps are not interrupted again for a save or another engine.
    pub(super) paused_until: Duration,
}

impl ExportPace {
    pub(crate) fn may_export(&self, has_steps: bool, now: Duration) -> bool {
        !has_steps || now >= self.paused_until
    }

    /// Gives steps time after an export that has cost them `lost`.
    pub(crate) fn pause(&mut self, lost: Duration, bytes: usize, now: Duration) {
        self.paused_until = now + pause(lost, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Assumes steps of 60 ms, and 3 ms for which a GPU idles after an interruption.
    #[test]
    fn batches_fill_a_gigabit_link_and_cost_under_5_percent() {
        for copy in [1, 3, 6].map(Duration::from_millis) {
            let lost = copy + Duration::from_millis(3);
            let shortest = pause(copy, BATCH_BYTES) + copy;
            let longest = shortest + Duration::from_millis(60);
            assert!(20 * lost < shortest, "{copy:?}");
            assert!(BATCH_BYTES as f64 / longest.as_secs_f64() > 125e6, "{copy:?}");
        }
    }
}
