//! The most recent samples of a value that is measured at irregular times.

use std::collections::VecDeque;
use std::time::Duration;

/// Number of samples that are kept.
pub const MAX_RECENT_SAMPLES: usize = 4;

/// Samples with their times, the newest last.
#[derive(Debug, Clone, Default)]
pub struct RecentSamples(VecDeque<(Duration, f64)>);

impl RecentSamples {
    pub fn note(&mut self, value: f64, now: Duration) {
        if self.0.len() == MAX_RECENT_SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back((now, value));
    }

    /// Forgets samples from this time on.
    pub fn forget_since(&mut self, since: Duration) {
        self.0.retain(|(at, _)| *at < since);
    }

    /// The lower median of the fresh samples, if there are at least `least`. Single samples may be outliers.
    pub fn middle(&self, least: usize, lasts: Duration, now: Duration) -> Option<f64> {
        let fresh = self.fresh(lasts, now);
        let is_enough = fresh.len() >= least.max(1);
        fresh.get(fresh.len().saturating_sub(1) / 2).copied().filter(|_| is_enough)
    }

    /// The smallest sample, if as many are fresh as are kept.
    pub fn smallest_of_all(&self, lasts: Duration, now: Duration) -> Option<f64> {
        let fresh = self.fresh(lasts, now);
        fresh.first().copied().filter(|_| fresh.len() == MAX_RECENT_SAMPLES)
    }

    /// Ascending.
    fn fresh(&self, lasts: Duration, now: Duration) -> Vec<f64> {
        let fresh = self.0.iter().filter(|(at, _)| now.saturating_sub(*at) < lasts);
        let mut fresh: Vec<f64> = fresh.map(|(_, value)| *value).collect();
        fresh.sort_by(f64::total_cmp);
        fresh
    }
}
