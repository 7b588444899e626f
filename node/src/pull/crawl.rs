//! Tells a connection that crawls from a link that is slow. Pure.
//!
//! One connection to a CDN may fall to a trickle while a new one is fast (ollama/ollama#1736). It is never silent, so no
//! timeout ends it.

use std::time::Duration;

/// Time of reading over which a rate is measured.
const WINDOW: Duration = Duration::from_secs(30);
/// A connection crawls when it is this many times slower than the best window.
const CRAWL_FACTOR: f64 = 100.0;
/// New connections in a row that crawl as well, after which the link itself counts as slow.
const MAX_RECONNECTS: u32 = 3;

#[derive(Debug)]
pub(super) struct CrawlDetector {
    window: Duration,
    /// Bytes and time of the present window.
    bytes: u64,
    waited: Duration,
    /// In bytes a second.
    best_rate: f64,
    reconnects: u32,
}

impl Default for CrawlDetector {
    fn default() -> Self {
        Self::new(WINDOW)
    }
}

impl CrawlDetector {
    pub(super) fn new(window: Duration) -> Self {
        Self { window, bytes: 0, waited: Duration::ZERO, best_rate: 0.0, reconnects: 0 }
    }

    /// Counts a read, and returns whether a new connection is due. Only the wait for the network counts, so that a slow
    /// disk or the check of a digest does not look like a crawl.
    pub(super) fn note_read(&mut self, bytes: u64, waited: Duration) -> bool {
        self.bytes += bytes;
        self.waited += waited;
        if self.waited < self.window {
            return false;
        }

        let rate = self.bytes as f64 / self.waited.as_secs_f64();
        (self.bytes, self.waited) = (0, Duration::ZERO);
        let crawls = rate * CRAWL_FACTOR < self.best_rate;
        if crawls && self.reconnects < MAX_RECONNECTS {
            self.reconnects += 1;
            return true;
        }

        self.best_rate = if crawls { rate } else { self.best_rate.max(rate) };
        self.reconnects = 0;
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: u64 = 50_000_000;

    /// The seconds at which a new connection is due, for phases of seconds and bytes a second.
    fn reconnects(phases: &[(usize, u64)]) -> Vec<u32> {
        let mut detector = CrawlDetector::default();
        let rates = phases.iter().flat_map(|(seconds, rate)| std::iter::repeat_n(*rate, *seconds));
        let due = (1..).zip(rates).filter(|(_, rate)| detector.note_read(*rate, Duration::from_secs(1)));
        due.map(|(second, _)| second).collect()
    }

    #[test]
    fn a_crawl_gets_a_new_connection_within_a_minute() {
        assert_eq!(reconnects(&[(300, FAST), (30, 200), (300, FAST)]), [330]);
        assert_eq!(reconnects(&[(1, 11_000_000), (59, 200)]), [60], "after a short start");
        let gradual = [(30, FAST), (30, FAST / 20), (30, FAST / 400)];
        assert_eq!(reconnects(&gradual), [90]);
    }

    #[test]
    fn every_crawl_of_a_long_download_gets_one() {
        assert_eq!(reconnects(&[(60, FAST), (30, 200)].repeat(10)).len(), 10);
    }

    #[test]
    fn a_slow_or_uneven_link_keeps_its_connection() {
        assert!(reconnects(&[(36_000, 200)]).is_empty());
        assert!(reconnects(&[(300, FAST), (3600, FAST / 50)]).is_empty());
        assert!(reconnects(&[(5, FAST), (25, 1)].repeat(20)).is_empty());
    }

    #[test]
    fn a_link_that_stays_slow_becomes_the_new_measure() {
        let slowed = [(30, FAST), (3600, 100_000)];
        assert_eq!(reconnects(&slowed), [60, 90, 120]);
        assert_eq!(reconnects(&[slowed[0], slowed[1], (30, 200)]), [60, 90, 120, 3660]);
    }
}
