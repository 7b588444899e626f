//! Limits batch work, or agents' requests, to a duty cycle (*pace*) that keeps the machine cool. After each *turn* (a
//! forward pass or a time slice of one), the limited work pauses (*rests*) for a proportional time. More urgent work is
//! not affected.

use std::time::Duration;

/// Poll interval while the duty cycle is zero.
const PAUSED_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Longest pause between two steps, so that the watchdog does not consider the engine hung.
const MAX_REST: Duration = Duration::from_secs(20);
/// If a step starts late, the next pause is shortened by the delay, up to this maximum. The value covers timer jitter,
/// or one time slice of other work.
const MAX_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, Clone)]
pub(crate) struct DutyCycle {
    /// Share of the time for which the work may run, in percent.
    percent: u32,
    /// Start of the running step or time slice, if this duty cycle applies to it.
    turn: Option<Duration>,
    /// End time and duration of the last step or time slice.
    ended: (Duration, Duration),
    /// Time by which the last step started late. The following pause is shortened by the same amount.
    delay: Duration,
}

impl Default for DutyCycle {
    fn default() -> Self {
        Self { percent: 100, turn: None, ended: Default::default(), delay: Duration::ZERO }
    }
}

impl DutyCycle {
    pub(crate) fn set(&mut self, percent: u32) {
        self.percent = percent.min(100);
    }

    pub(crate) fn is_throttled(&self) -> bool {
        self.percent < 100
    }

    /// Percentage of the batch slots (concurrent batch sequences) that may be filled at this duty cycle. With all slots
    /// in use, the pauses would slow every sequence down, and leave many unfinished when the user needs the machine.
    /// But larger batches use less energy per token, so the slots shrink only half as much as the duty cycle. The
    /// result is also capped at twice the duty cycle, so that a nearly paused machine admits few requests, and a paused
    /// one none.
    pub(crate) fn slots(&self) -> u32 {
        u32::midpoint(100, self.percent).min(2 * self.percent)
    }

    pub(crate) fn begin(&mut self, now: Duration) {
        self.turn = Some(now);
    }

    /// Starts timing a step, like `begin`. If the preceding pause lasted too long, also shortens the next pause, so
    /// that the work gets its full share of time.
    pub(crate) fn begin_owed(&mut self, now: Duration) {
        self.delay = now.saturating_sub(self.rest_end()).min(MAX_DELAY);
        self.begin(now);
    }

    /// Stops timing the current step or time slice. Called when the engine asks for more work.
    pub(crate) fn end(&mut self, now: Duration) {
        if let Some(began) = self.turn.take() {
            self.ended = (now, now.saturating_sub(began));
        }
    }

    /// The time at which the current pause ends; `None` if the work may run now. Computed from the current duty cycle,
    /// even if that changed during the pause.
    pub(crate) fn rest(&self, now: Duration) -> Option<Duration> {
        if self.percent == 0 {
            return Some(now + PAUSED_POLL_INTERVAL);
        }
        Some(self.rest_end()).filter(|until| *until > now)
    }

    fn rest_end(&self) -> Duration {
        let (ended, took) = self.ended;
        let rest = took * (100 - self.percent) / self.percent.max(1);
        (ended + rest.min(MAX_REST)).saturating_sub(self.delay)
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::{Class, EngineKnobs};
    use proptest::prelude::*;

    use super::*;
    use crate::{Decision, NewSequence, Scheduler};

    fn scheduler(percent: u32) -> Result<Scheduler, TestCaseError> {
        let mut scheduler = Scheduler::new(EngineKnobs::default());
        let model = "m".parse().map_err(|error| TestCaseError::fail(format!("{error}")))?;
        scheduler.add_model(model, 1, 8192);
        scheduler.set_pace(percent);
        Ok(scheduler)
    }

    fn submit(scheduler: &mut Scheduler, id: u64, class: Class, now: Duration) -> Result<(), TestCaseError> {
        let new = NewSequence {
            id,
            model: "m".parse().map_err(|error| TestCaseError::fail(format!("{error}")))?,
            class,
            tokens: vec![0; 300],
            max_new: 4000,
            is_unmarked: false,
            begun: false,
            claim: Default::default(),
            caching: crate::Caching::default(),
        };
        scheduler.submit(new, now).map_err(|refusal| TestCaseError::fail(refusal.to_string()))
    }

    proptest! {
        /// Batch alone runs for the share of the time that its duty cycle sets. Its slots shrink half as much as the
        /// duty cycle, and more at a low one.
        #[test]
        fn batch_runs_for_its_duty_cycle(percent in 1u32..=100, step_ms in 5u64..400) {
            let mut scheduler = scheduler(percent)?;
            let (mut now, mut busy) = (Duration::ZERO, Duration::ZERO);
            for id in 0..20 {
                submit(&mut scheduler, id, Class::Batch, now)?;
            }
            let takes = Duration::from_millis(step_ms);
            let mut most = 0;
            for _ in 0..400 {
                scheduler.admit(now);
                most = most.max(scheduler.sequence_counts(Some(Class::Batch), None).running);
                match scheduler.compose(now) {
                    Decision::Begin(step) | Decision::Resume(step) => {
                        (now, busy) = (now + takes, busy + takes);
                        scheduler.complete(&step, |_| 0);
                    }
                    Decision::WaitUntil(at, _) => now = at,
                    Decision::Idle | Decision::Encode(_) => prop_assert!(false, "there is work"),
                }
            }
            prop_assert!(most >= (10 * percent).div_ceil(100), "{most}");
            let paced = (20 * percent).div_ceil(100).min((500 + 5 * percent).div_ceil(100));
            prop_assert!(if percent == 100 { most == 20 } else { most <= paced }, "{most}");
            // `MAX_REST` puts a floor under the share of time.
            let slowest = takes.as_secs_f64() / (takes + MAX_REST).as_secs_f64();
            let wanted = (f64::from(percent) / 100.0).max(slowest);
            let share = busy.as_secs_f64() / now.as_secs_f64();
            prop_assert!((share / wanted - 1.0).abs() < 0.1, "{share} of {wanted}");
        }

        /// A pause that began while the machine was too warm ends soon after the duty cycle rises again.
        #[test]
        fn pause_ends_when_the_pace_rises(slow in 1u32..20, fast in 50u32..=100, took_ms in 1u64..3000) {
            let took = Duration::from_millis(took_ms);
            let mut pace = DutyCycle::default();
            pace.set(slow);
            pace.begin(Duration::ZERO);
            pace.end(took);
            let rests = pace.rest(took);
            prop_assert!(rests.is_some_and(|until| until - took >= 4 * took), "{rests:?}");
            pace.set(0);
            prop_assert!(pace.rest(1000 * took).is_some());
            pace.set(fast);
            prop_assert!(pace.rest(2 * took).is_none());
        }

        /// Batch's duty cycle does not affect interactive work.
        #[test]
        fn interactive_requests_skip_pacing_pauses(percent in 1u32..=100) {
            let mut scheduler = scheduler(percent)?;
            let mut now = Duration::ZERO;
            submit(&mut scheduler, 1, Class::Batch, now)?;
            submit(&mut scheduler, 2, Class::Interactive, now)?;
            for _ in 0..50 {
                scheduler.admit(now);
                match scheduler.compose(now) {
                    Decision::Begin(step) | Decision::Resume(step) => {
                        now += Duration::from_millis(20);
                        scheduler.complete(&step, |_| 0);
                    }
                    other => prop_assert!(false, "an interactive answer waits: {other:?}"),
                }
            }
        }
    }
}
