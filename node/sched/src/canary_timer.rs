//! Schedules the *canary*, a test computation that detects corrupted weights. The engine already runs a canary when it
//! exports KV. This timer covers work that exports no KV, such as short prompts.

use std::time::Duration;

/// Minimum time between two weight checks (canaries), as a multiple of the last check's duration. This keeps the checks
/// under 1 % of the engine's time.
const GAP_PER_COST: u32 = 125;
/// Minimum compute time since the last weight check before the next check becomes urgent. This is the only threshold
/// until the duration of a check has been measured.
const MIN_WORK: Duration = Duration::from_secs(1);
/// Time since the last weight check after which the next check becomes due, if any request has run since then.
const INTERVAL: Duration = Duration::from_mins(1);
/// Pause after each time slice of a weight check while interactive requests run, as a multiple of the slice's duration.
/// The requests thus lose at most a tenth of their speed.
const REST_PER_SLICE: u32 = 9;

/// Schedules the weight checks (canaries) of one model. A check becomes due only after a forward pass, so checks never
/// wake an idle engine.
#[derive(Debug, Default)]
pub struct CanaryTimer {
    /// Compute time of requests since the last weight check; `None` if no request has run.
    unchecked_work: Option<Duration>,
    /// When the last weight check ended.
    checked_at: Duration,
    /// Duration of the last weight check.
    cost: Duration,
    /// Compute time spent so far on the current weight check.
    spent: Duration,
    rests_until: Duration,
    is_due: bool,
}

impl CanaryTimer {
    /// Records a forward pass. A pass for a health check (`is_for_request` is false) does not count as unchecked work,
    /// but can make a weight check due for the work of earlier requests.
    pub fn note_step(&mut self, took: Duration, is_for_request: bool, now: Duration) {
        if is_for_request {
            *self.unchecked_work.get_or_insert_default() += took;
        }

        let is_old = now >= self.checked_at + INTERVAL.max(self.gap());
        self.is_due |= self.is_urgent() || (is_old && self.unchecked_work.is_some());
    }

    /// Whether a time slice of the weight check should run now. Unless the check is urgent, it waits until no
    /// interactive request runs.
    pub fn wants_slice(&self, has_interactive: bool, now: Duration) -> bool {
        self.is_due && (!has_interactive || (self.is_urgent() && now >= self.rests_until))
    }

    /// Records a time slice of a weight check, whether or not this timer started the check.
    pub fn note_slice(&mut self, took: Duration, is_last: bool, now: Duration) {
        self.spent += took;
        self.rests_until = now + REST_PER_SLICE * took;
        if is_last {
            *self = Self { checked_at: now, cost: self.spent, ..Self::default() };
        }
    }

    fn is_urgent(&self) -> bool {
        self.unchecked_work.is_some_and(|work| work >= MIN_WORK.max(self.gap()))
    }

    fn gap(&self) -> Duration {
        GAP_PER_COST * self.cost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(50);
    const HOUR: Duration = Duration::from_hours(1);

    /// Simulates an hour with a pause after each step. Returns the number of weight checks, of four slices each, and
    /// their share of the time.
    fn run_for_an_hour(slice: Duration, pause: Duration, is_interactive: bool) -> (u32, f64) {
        let (mut timer, mut now, mut slices) = (CanaryTimer::default(), Duration::ZERO, 0u32);
        while now < HOUR {
            now += STEP;
            timer.note_step(STEP, true, now);
            while timer.wants_slice(is_interactive, now) {
                now += slice;
                slices += 1;
                timer.note_slice(slice, slices.is_multiple_of(4), now);
            }
            now += pause;
        }
        (slices / 4, (slices * slice).div_duration_f64(now))
    }

    #[test]
    fn any_work_meets_canaries_for_under_a_hundredth_of_the_time() {
        for slice_ms in [1, 30, 500] {
            for (pause_s, is_interactive) in [(0, false), (0, true), (5, false)] {
                let (slice, pause) = (Duration::from_millis(slice_ms), Duration::from_secs(pause_s));
                let (canaries, share) = run_for_an_hour(slice, pause, is_interactive);
                assert!(canaries >= 10 && share < 0.01, "{slice:?}, {pause:?}: {canaries}, {share}");
            }
        }
    }

    #[test]
    fn an_editors_answer_after_a_break_is_not_delayed() {
        let mut timer = CanaryTimer::default();
        timer.note_step(STEP, true, HOUR);
        assert!(!timer.wants_slice(true, HOUR));
        assert!(timer.wants_slice(false, HOUR));
    }

    #[test]
    fn an_urgent_canary_rests_between_slices_beside_an_editor() {
        let mut timer = CanaryTimer::default();
        timer.note_step(MIN_WORK, true, HOUR);
        assert!(timer.wants_slice(true, HOUR));

        timer.note_slice(STEP, false, HOUR);
        assert!(!timer.wants_slice(true, HOUR + 8 * STEP));
        assert!(timer.wants_slice(true, HOUR + 9 * STEP));
    }

    #[test]
    fn an_idle_engine_checks_its_last_work_once_at_a_health_check() {
        let mut timer = CanaryTimer::default();
        timer.note_step(STEP, true, STEP);
        assert!(!timer.wants_slice(false, HOUR));

        timer.note_step(STEP, false, HOUR);
        assert!(timer.wants_slice(false, HOUR));

        timer.note_slice(STEP, true, HOUR);
        timer.note_step(STEP, false, 2 * HOUR);
        assert!(!timer.wants_slice(false, 2 * HOUR));
    }
}
