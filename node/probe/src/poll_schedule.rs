//! Decides when the programs of macOS are run. All but the one for the supply tell what competes with a model's work, so
//! an idle Mac runs them rarely, and at once when work begins.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_POLL_INTERVAL: Duration = Duration::from_mins(1);

static LAST_WORK: Mutex<Option<Instant>> = Mutex::new(None);
static WORK_NOTED: Condvar = Condvar::new();

/// The programs that a round runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Supply,
    All,
}

/// Keeps all readings of this process fresh. Call it when work begins, and every few seconds while it lasts.
pub fn note_work() {
    *LAST_WORK.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    WORK_NOTED.notify_all();
}

/// Waits for the next round.
pub(crate) fn wait(all_read_at: Instant) -> Scope {
    let scope_now = |last_work: Option<Instant>| {
        scope(all_read_at.elapsed(), last_work.is_some_and(|at| at > all_read_at))
    };

    let last_work = LAST_WORK.lock().unwrap_or_else(PoisonError::into_inner);
    let waited =
        WORK_NOTED.wait_timeout_while(last_work, POLL_INTERVAL, |at| scope_now(*at) == Scope::Supply);
    scope_now(*waited.unwrap_or_else(PoisonError::into_inner).0)
}

/// `has_worked` says whether there was work since all programs ran.
fn scope(age_of_readings: Duration, has_worked: bool) -> Scope {
    let interval = if has_worked { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
    if age_of_readings >= interval { Scope::All } else { Scope::Supply }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_programs_run_once_a_minute_while_idle_and_every_ten_seconds_with_work() {
        let at = |seconds, has_worked| scope(Duration::from_secs(seconds), has_worked);
        assert_eq!([at(10, false), at(59, false), at(60, false)], [Scope::Supply, Scope::Supply, Scope::All]);
        assert_eq!([at(9, true), at(10, true)], [Scope::Supply, Scope::All]);
    }

    #[test]
    fn work_makes_old_readings_due() {
        let all_read_at = Instant::now().checked_sub(2 * POLL_INTERVAL).unwrap();
        note_work();
        assert_eq!(wait(all_read_at), Scope::All);
    }
}
