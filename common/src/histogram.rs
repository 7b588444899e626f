//! Counts in fixed buckets: cheap to add to, to merge and to send.

use serde::{Deserialize, Serialize};

/// Most buckets a peer may send.
const BUCKETS_MAX: usize = 64;
/// Values in one of its buckets: sums stay far from overflowing.
const COUNT_MAX: u64 = 1 << 48;

/// A histogram with upper bounds that double: bucket `i` holds values up to `first * 2^i`, the
/// last one everything above.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Histogram {
    first: f64,
    counts: Vec<u64>,
    sum: f64,
}

impl Histogram {
    /// Empty, with this first upper bound and number of buckets.
    pub fn new(first: f64, buckets: usize) -> Self {
        Self { first, counts: vec![0; buckets.max(1)], sum: 0.0 }
    }

    /// For latencies: 1 ms to 70 minutes.
    pub fn for_millis() -> Self {
        Self::new(1.0, 24)
    }

    /// For sizes: 1 to 512.
    pub fn for_counts() -> Self {
        Self::new(1.0, 11)
    }

    pub fn record(&mut self, value: f64) {
        let last = self.counts.len() - 1;
        let mut bound = self.first;
        let mut index = 0;
        while index < last && value > bound {
            bound *= 2.0;
            index += 1;
        }
        self.counts[index] += 1;
        self.sum += value;
    }

    /// Whether another process can have made it by recording: bounded, and with finite numbers.
    pub fn is_sound(&self) -> bool {
        (1..=BUCKETS_MAX).contains(&self.counts.len())
            && self.first.is_finite()
            && self.first > 0.0
            && self.sum.is_finite()
            && self.counts.iter().all(|count| *count <= COUNT_MAX)
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Sum of the values.
    pub fn sum(&self) -> f64 {
        self.sum
    }

    /// Upper bounds and counts, the last bound infinite.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, u64)> + '_ {
        let last = self.counts.len() - 1;
        self.counts.iter().enumerate().map(move |(i, count)| {
            let bound = if i == last { f64::INFINITY } else { self.first * 2f64.powi(i as i32) };
            (bound, *count)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bounds_are_inclusive() {
        let mut histogram = Histogram::new(1.0, 4);
        for value in [0.5, 1.0, 1.5, 4.0, 100.0] {
            histogram.record(value);
        }
        let counts: Vec<u64> = histogram.buckets().map(|(_, count)| count).collect();
        assert_eq!(counts, [2, 1, 1, 1]);
    }

    #[test]
    fn latencies_reach_an_hour_and_keep_the_bounds_of_0_5_0() {
        let mut latencies = Histogram::for_millis();
        for seconds in [70.0, 1000.0, 3600.0] {
            latencies.record(seconds * 1e3);
        }

        let filled: Vec<_> = latencies.buckets().filter(|(_, count)| *count > 0).collect();
        assert_eq!(filled, [(131_072.0, 1), (1_048_576.0, 1), (4_194_304.0, 1)]);
        let bounds = |of: &Histogram| of.buckets().take(17).map(|(bound, _)| bound).collect::<Vec<_>>();
        assert_eq!(bounds(&latencies), bounds(&Histogram::new(1.0, 18)));
        // Coordinators check a peer's histogram by this rule.
        assert!(latencies.is_sound());
    }
}
