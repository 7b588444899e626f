//! Bounds a copy's bytes in flight by the shortest round trip, so that they do not pile up in a router. Pure.
//!
//! CUBIC grows until the router's queue overflows, and then everybody's packets wait behind the copy. A fixed bound suits
//! only one rate, and quinn's BBR overestimates the rate and fills the queue too (492 ms of 500). So the bound is what the line has
//! lately delivered in one shortest round trip, and a little more.
//!
//! The shortest round trip grows with a longer route, or when other traffic fills the queue. So every half minute a copy
//! *drains*: it sends almost nothing, and measures the round trip without its own queue. Copies drain at the same time of
//! the wall's clock, or each would take the others' queues for the line's delay.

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
const DRAIN_INTERVAL_S: u64 = 30;
/// Leaves room for the differences between the clocks of several senders.
const MIN_DRAIN_TIME: Duration = Duration::from_millis(300);
/// Four packets, so that acknowledgements still come without delay.
const DRAIN_BYTES: u64 = 6000;

#[derive(Debug, Clone, Copy)]
pub(crate) struct RoundTrips {
    /// The round trip of the packet that was just acknowledged.
    pub(crate) latest: Duration,
    pub(crate) smoothed: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueLimit {
    /// The shortest round trip since the last drain began.
    shortest: Duration,
    /// The number of the interval of the wall's clock in which that was.
    interval: u64,
    drains_until: Option<Instant>,
    /// `None` until the line has shown itself far or thin.
    sample_start: Option<Instant>,
    sample_bytes: u64,
    bytes: u64,
}

impl QueueLimit {
    /// Begins with a connection's shortest round trip so far. `wall` is the time since 1970.
    pub(crate) fn new(shortest: Duration, wall: Duration) -> Self {
        let interval = wall.as_secs() / DRAIN_INTERVAL_S;
        Self { shortest, interval, drains_until: None, sample_start: None, sample_bytes: 0, bytes: u64::MAX }
    }

    pub(crate) fn bytes(&self) -> u64 {
        if self.drains_until.is_some() { DRAIN_BYTES } else { self.bytes }
    }

    pub(crate) fn note_ack(&mut self, now: Instant, wall: Duration, bytes: u64, round_trips: RoundTrips) {
        let RoundTrips { latest, smoothed } = round_trips;
        self.shortest = self.shortest.min(latest);
        let interval = wall.as_secs() / DRAIN_INTERVAL_S;
        let is_drain_due = std::mem::replace(&mut self.interval, interval) != interval;

        let Some(start) = self.sample_start else {
            let needs_limit =
                Line::of(self.shortest) == Line::Wan || smoothed > self.shortest + THIN_LINE_WAIT;
            self.sample_start = needs_limit.then_some(now);
            return;
        };

        if is_drain_due {
            // The first round trip empties the queue, and the second is measured.
            (self.shortest, self.drains_until) = (latest, Some(now + MIN_DRAIN_TIME.max(2 * smoothed)));
        }
        if let Some(end) = self.drains_until {
            self.drains_until = Some(end).filter(|end| now < *end);
            // The full window's acknowledgements come a round trip after the drain.
            (self.sample_start, self.sample_bytes) = (Some(now + latest), 0);
            return;
        }

        self.sample_bytes += if now >= start { bytes } else { 0 };
        let (allowed, elapsed) = (self.shortest + ALLOWED_WAIT, now.duration_since(start));
        if elapsed >= allowed.max(smoothed) * SAMPLE_ROUND_TRIPS {
            let delivered = self.sample_bytes as f64 * allowed.div_duration_f64(elapsed);
            self.bytes = delivered as u64 + SPARE_BYTES;
            (self.sample_start, self.sample_bytes) = (Some(now), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(5);
    const STEPS: u32 = 6000;

    /// Senders that always fill their windows, behind a router that queues up to `queue`.
    struct Router {
        limits: Vec<QueueLimit>,
        began: Instant,
        elapsed: Duration,
        delay: Duration,
        queue: Duration,
        /// The bytes in flight of other traffic.
        other_bytes: f64,
    }

    impl Router {
        fn new(delay_ms: u64, queue_ms: u64) -> Self {
            let (delay, queue) = (Duration::from_millis(delay_ms), Duration::from_millis(queue_ms));
            let limits = vec![QueueLimit::new(delay, Duration::ZERO)];
            Self { limits, began: Instant::now(), elapsed: Duration::ZERO, delay, queue, other_bytes: 0.0 }
        }

        /// The copies' share of the line over 30 seconds at a rate, and the queue's wait at their end in milliseconds.
        fn run(&mut self, mbit_s: f64) -> (f64, u128) {
            let line = mbit_s * 1e6 / 8.0;
            let most = line * (self.delay + self.queue).as_secs_f64();
            let (mut share, mut wait_ms) = (0.0, 0);

            for _ in 0..STEPS {
                let window = |limit: &QueueLimit| (limit.bytes() as f64).min(most);
                let in_flight = self.limits.iter().map(window).sum::<f64>() + self.other_bytes;
                let latest = Duration::from_secs_f64(in_flight / line).max(self.delay);
                for limit in &mut self.limits {
                    let rate = window(limit) / latest.as_secs_f64();
                    let (bytes, round_trips) =
                        ((rate * STEP.as_secs_f64()) as u64, RoundTrips { latest, smoothed: latest });
                    limit.note_ack(self.began + self.elapsed, self.elapsed, bytes, round_trips);
                    share += rate / line / f64::from(STEPS);
                }
                self.elapsed += STEP;
                wait_ms = (latest - self.delay).as_millis();
            }
            (share, wait_ms)
        }

        /// The same after half a minute in which the copies adapt.
        fn settle(&mut self, mbit_s: f64) -> (f64, u128) {
            self.run(mbit_s);
            self.run(mbit_s)
        }
    }

    #[test]
    fn a_copy_fills_a_far_or_thin_line_and_not_its_queue() {
        for (mbit_s, delay_ms) in [(20.0, 60), (3.0, 60), (2.0, 150), (500.0, 100), (20.0, 8)] {
            let (share, wait_ms) = Router::new(delay_ms, 500).settle(mbit_s);
            assert!(share > 0.98 && wait_ms <= 110, "{mbit_s} Mbit/s, {delay_ms} ms: {share}, {wait_ms} ms");
        }
    }

    #[test]
    fn the_limit_follows_a_line_that_changes_its_rate_or_its_route() {
        let mut router = Router::new(60, 500);
        for (mbit_s, delay_ms) in [(100.0, 60), (3.0, 60), (100.0, 60), (20.0, 150), (20.0, 40)] {
            router.delay = Duration::from_millis(delay_ms);
            let (share, wait_ms) = router.settle(mbit_s);
            assert!(share > 0.98 && wait_ms <= 110, "{mbit_s} Mbit/s, {delay_ms} ms: {share}, {wait_ms} ms");
        }
    }

    #[test]
    fn a_copy_keeps_a_tenth_of_the_line_beside_an_upload_that_fills_the_queue() {
        let mut router = Router::new(60, 400);
        router.run(10.0);
        router.other_bytes = 500_000.0;
        let (share, _) = router.settle(10.0);
        assert!((0.1..0.7).contains(&share), "{share}");
    }

    #[test]
    fn copies_that_begin_one_after_the_other_do_not_pile_up_their_queues() {
        for delay_ms in [8, 60] {
            let mut router = Router::new(delay_ms, 500);
            for _ in 0..2 {
                let seen = router.delay + Duration::from_millis(router.run(20.0).1 as u64);
                router.limits.push(QueueLimit::new(seen, router.elapsed));
            }
            for _ in 0..10 {
                let (share, wait_ms) = router.settle(20.0);
                assert!(share > 0.98 && wait_ms < 100, "{delay_ms} ms: {share}, {wait_ms} ms");
            }
        }
    }

    #[test]
    fn a_lan_gets_no_limit_and_no_drain() {
        for (mbit_s, delay_ms, queue_ms) in [(1000.0, 1, 5), (200.0, 4, 80)] {
            let mut router = Router::new(delay_ms, queue_ms);
            assert!(router.settle(mbit_s).0 > 0.999, "{mbit_s} Mbit/s");
            assert_eq!(router.limits[0].bytes(), u64::MAX, "{mbit_s} Mbit/s");
        }
    }
}
