//! Timers that fire together. All periodic checks of a process count from one origin, so those of 500 ms, 1 s and 2 s
//! share their wake-ups instead of each waking an idle processor by itself.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until};

/// Waits for the next multiple of `period`, which may be a moment away. Not for back-offs or time limits. Cancel-safe.
pub async fn tick(period: Duration) {
    sleep_until(next_tick(period)).await;
}

/// The next multiple of `period`.
pub fn next_tick(period: Duration) -> Instant {
    last_tick(period) + period
}

/// Fires at once, and then at each multiple of `period`. Missed ticks are skipped.
pub fn ticks(period: Duration) -> Interval {
    ticks_from(last_tick(period), period)
}

/// Fires `lead` before each multiple of `period`, for work whose result the tasks of that tick read.
pub fn early_ticks(period: Duration, lead: Duration) -> Interval {
    ticks_from(next_tick(period) - lead, period)
}

fn ticks_from(start: Instant, period: Duration) -> Interval {
    let mut ticks = interval_at(start, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

fn last_tick(period: Duration) -> Instant {
    let now = Instant::now();
    // A paused clock of a test may be behind the origin.
    let since_origin = now.into_std().saturating_duration_since(crate::origin());
    now - Duration::from_nanos(since_origin.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0) as u64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn timers_that_begin_apart_fire_together() {
        crate::origin();
        tokio::time::sleep(SECOND).await;

        let wakes = |delay_ms, period| async move {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            let mut wakes = BTreeSet::new();
            for _ in 0..10 * SECOND.div_duration_f64(period) as u32 {
                tick(period).await;
                wakes.insert(Instant::now());
            }
            wakes
        };
        let (fast, slow) = tokio::join!(wakes(130, SECOND / 4), wakes(470, SECOND));

        assert_eq!((fast.len(), slow.len()), (40, 10));
        assert!(slow.difference(&fast).count() <= 1, "only the last may come after the fast timer's end");
    }
}
