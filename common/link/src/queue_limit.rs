//! Bounds a copy's bytes in flight by the shortest round trip, so that they do not pile up in a router. Pure.
//!
//! CUBIC grows until the router's queue overflows, and then everybody's packets wait behind the copy. A fixed bound suits
//! only one rate, and quinn's BBR overestimates the rate and fills the queue too (492 ms of 500). So the bound is what the line has
//! lately delivered in one shortest round trip, and a little more.

use std::time::{Duration, Instant};

use pomona_common::Line;

/// The wait that a copy adds. A later copy may count that wait as the line's own delay and add as much again, so the
/// value leaves room for three copies below 150 ms.
const ALLOWED_WAIT: Duration = Duration::from_millis(40);
/// Keeps a copy going beside traffic that fills the queue, and on a line with more jitter than `ALLOWED_WAIT`.
const SPARE_BYTES: u64 = 16 * 1024;
/// A wait that shows a thin line although the peer is near, as a data centre in the same city is.
const THIN_LINE_WAIT: Duration = Duration::from_millis(100);
/// Round trips over which the delivered bytes are counted.
const SAMPLE_ROUND_TRIPS: u32 = 2;

#[derive(Debug, Clone, Copy)]
pub(crate) struct RoundTrips {
    pub(crate) shortest: Duration,
    pub(crate) smoothed: Duration,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct QueueLimit {
    /// `None` until the line has shown itself far or thin.
    sample_start: Option<Instant>,
    sample_bytes: u64,
    bytes: Option<u64>,
}

impl QueueLimit {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.unwrap_or(u64::MAX)
    }

    pub(crate) fn note_ack(&mut self, now: Instant, bytes: u64, round_trips: RoundTrips) {
        let RoundTrips { shortest, smoothed } = round_trips;
        let Some(start) = self.sample_start else {
            let needs_limit = Line::of(shortest) == Line::Wan || smoothed > shortest + THIN_LINE_WAIT;
            self.sample_start = needs_limit.then_some(now);
            return;
        };

        self.sample_bytes += bytes;
        let (allowed, elapsed) = (shortest + ALLOWED_WAIT, now.duration_since(start));
        if elapsed >= allowed.max(smoothed) * SAMPLE_ROUND_TRIPS {
            let delivered = self.sample_bytes as f64 * allowed.div_duration_f64(elapsed);
            *self = Self {
                sample_start: Some(now),
                sample_bytes: 0,
                bytes: Some(delivered as u64 + SPARE_BYTES),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(5);

    /// A sender that always fills its window, behind a router that queues up to `queue_ms`.
    struct Sender {
        limit: QueueLimit,
        now: Instant,
        shortest: Duration,
        queue: Duration,
    }

    impl Sender {
        fn new(shortest_ms: u64, queue_ms: u64) -> Self {
            let (shortest, queue) = (Duration::from_millis(shortest_ms), Duration::from_millis(queue_ms));
            Self { limit: QueueLimit::default(), now: Instant::now(), shortest, queue }
        }

        /// The share of the line and the wait in its queue in milliseconds, after 30 seconds at a rate.
        fn run(&mut self, mbit_s: f64) -> (f64, u128) {
            let (line, mut seen) = (mbit_s * 1e6 / 8.0, (0.0, 0));
            for _ in 0..6000 {
                let window =
                    (self.limit.bytes() as f64).min(line * (self.shortest + self.queue).as_secs_f64());
                let smoothed = Duration::from_secs_f64(window / line).max(self.shortest);
                let rate = window / smoothed.as_secs_f64();

                self.now += STEP;
                let round_trips = RoundTrips { shortest: self.shortest, smoothed };
                self.limit.note_ack(self.now, (rate * STEP.as_secs_f64()) as u64, round_trips);
                seen = (rate / line, (smoothed - self.shortest).as_millis());
            }
            seen
        }
    }

    #[test]
    fn a_copy_fills_a_far_or_thin_line_and_not_its_queue() {
        for (mbit_s, shortest_ms) in [(20.0, 60), (3.0, 60), (2.0, 150), (500.0, 100), (20.0, 8)] {
            let (share, wait_ms) = Sender::new(shortest_ms, 500).run(mbit_s);
            assert!(
                share > 0.99 && wait_ms <= 110,
                "{mbit_s} Mbit/s, {shortest_ms} ms: {share}, {wait_ms} ms"
            );
        }
    }

    #[test]
    fn the_limit_follows_a_line_that_changes_its_rate() {
        let mut copy = Sender::new(60, 500);
        for mbit_s in [100.0, 3.0, 100.0] {
            let (share, wait_ms) = copy.run(mbit_s);
            assert!(share > 0.99 && wait_ms <= 110, "{mbit_s} Mbit/s: {share}, {wait_ms} ms");
        }
    }

    #[test]
    fn a_lan_gets_no_limit() {
        for (mbit_s, shortest_ms, queue_ms) in [(1000.0, 1, 5), (200.0, 4, 80)] {
            let mut copy = Sender::new(shortest_ms, queue_ms);
            copy.run(mbit_s);
            assert_eq!(copy.limit.bytes(), u64::MAX, "{mbit_s} Mbit/s");
        }
    }
}
