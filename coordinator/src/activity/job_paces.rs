//! Estimates the time that batch jobs still need. Every coordinator measures the commits of their lines by itself.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use pomona_decide::{JobRecord, JobStatus};
use tokio::time::Instant;

/// The rate covers about this time at most, so that it follows Macs that join or leave.
const WINDOW: Duration = Duration::from_mins(5);
/// Lines are committed every few seconds, so a shorter time gives no rate.
const MIN_SPAN: Duration = Duration::from_secs(5);
/// The first part of a job is left out: its Macs load the model and fill their slots then.
const START_DIVISOR: u32 = 3;
/// With so many recent commits, a window without any is a pause. With fewer, the job's lines may be that slow.
const STEADY_COMMITS: usize = 20;

#[derive(Debug)]
pub(crate) struct JobPaces {
    began: Instant,
    /// By the number of the job.
    paces: Mutex<BTreeMap<u64, Pace>>,
}

impl Default for JobPaces {
    fn default() -> Self {
        Self { began: Instant::now(), paces: Mutex::default() }
    }
}

impl JobPaces {
    /// Notes the progress of running jobs, and forgets all others.
    pub(crate) fn observe<'a>(&self, jobs: impl Iterator<Item = &'a JobRecord>) {
        let (mut paces, now) = (self.paces.lock(), self.began.elapsed());
        let mut before = std::mem::take(&mut *paces);

        for job in jobs.filter(|job| job.status == JobStatus::InProgress) {
            let mut pace = before.remove(&job.number).unwrap_or_default();
            pace.observe(job.totals.lines(), now);
            paces.insert(job.number, pace);
        }
    }

    /// `None` without a rate.
    pub(crate) fn time_left(&self, job: &JobRecord) -> Option<Duration> {
        self.paces.lock().get(&job.number)?.time_for(job.remaining(), self.began.elapsed())
    }
}

/// The recent progress of one job.
#[derive(Debug, Default)]
struct Pace {
    /// Time of its first finished lines. A job may wait long for its model.
    first: Duration,
    /// The times at which its finished lines grew, with their number.
    samples: VecDeque<(Duration, u32)>,
}

impl Pace {
    fn observe(&mut self, done: u32, now: Duration) {
        let known = self.samples.back().map_or(0, |(_, done)| *done);
        if done == known {
            return;
        }

        let has_lost_results = done < known;
        let has_paused = self.samples.len() >= STEADY_COMMITS
            && self.samples.back().is_some_and(|(at, _)| now.saturating_sub(*at) > WINDOW);
        if has_lost_results || has_paused || self.samples.is_empty() {
            *self = Self { first: now, samples: VecDeque::new() };
        }
        self.samples.push_back((now, done));

        // Lines of equal length end in waves. The latest sample before the cutoff is the end of a wave.
        let cutoff = now.saturating_sub(WINDOW).max(self.first + (now - self.first) / START_DIVISOR);
        while self.samples.get(1).is_some_and(|(at, _)| *at <= cutoff) {
            self.samples.pop_front();
        }
    }

    fn time_for(&self, lines: u32, now: Duration) -> Option<Duration> {
        let (&(from, done_before), &(until, done)) = (self.samples.front()?, self.samples.back()?);
        let span = until - from;

        let has_stopped = now.saturating_sub(until) > span;
        if span < MIN_SPAN || has_stopped {
            return None;
        }
        span.checked_mul(lines)?.checked_div(done - done_before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds for 1,000 lines, after commits every two seconds until `now_s`.
    fn estimate_s(now_s: u32, done_at: impl Fn(u32) -> u32) -> Option<u64> {
        let mut pace = Pace::default();
        for second in (0..=now_s).step_by(2) {
            pace.observe(done_at(second), Duration::from_secs(second.into()));
        }

        assert!(pace.samples.len() <= 152, "{}", pace.samples.len());
        pace.time_for(1000, Duration::from_secs(now_s.into())).map(|left| left.as_secs())
    }

    #[test]
    fn the_wait_for_a_model_and_a_slow_start_do_not_count() {
        let done_at = |second: u32| second.saturating_sub(600).min(20) + 10 * second.saturating_sub(620);
        assert_eq!(estimate_s(700, done_at), Some(100));
    }

    #[test]
    fn lines_that_end_in_waves_have_a_rate_from_the_second_wave_on() {
        // Thirty lines a minute, which end within six seconds.
        let done_at = |second: u32| second / 60 * 30 + (second % 60).saturating_sub(52) / 2 * 10;
        assert_eq!(estimate_s(110, done_at), None);
        for now_s in [130, 200, 400, 4000] {
            assert_eq!(estimate_s(now_s, done_at), Some(2000), "{now_s}");
        }
    }

    #[test]
    fn the_estimate_follows_added_macs() {
        let done_at = |second: u32| second + 3 * second.saturating_sub(7200);
        assert_eq!([7200, 7500].map(|now_s| estimate_s(now_s, done_at)), [Some(1000), Some(250)]);
    }

    #[test]
    fn a_pause_does_not_count_and_slow_lines_do() {
        let with_pause = |second: u32| second.min(1000) + second.saturating_sub(30_000);
        assert_eq!(estimate_s(30_020, with_pause), Some(1000));
        assert_eq!(estimate_s(2000, |second| second / 600), Some(600_000));
    }

    #[test]
    fn a_job_without_a_rate_has_no_estimate() {
        assert_eq!(estimate_s(100, |_| 0), None);
        assert_eq!(estimate_s(4, |second| second), None);
        assert_eq!(estimate_s(200, |second| second.min(100)), None);
        assert_eq!(estimate_s(102, |second| second % 101), None);
    }
}
