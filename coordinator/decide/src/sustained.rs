//! How long a condition has held, from observations that may be missing.

use std::time::Duration;

/// Since when a condition has held.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sustained {
    since: Option<Duration>,
}

impl Sustained {
    pub(crate) fn note(&mut self, is_so: bool, now: Duration) {
        if is_so {
            self.since.get_or_insert(now);
        } else {
            self.since = None;
        }
    }

    /// Handles a missing observation: the time does not count, and with `is_gone` the condition ends.
    pub(crate) fn pause(&mut self, passed: Duration, is_gone: bool) {
        self.since = self.since.filter(|_| !is_gone).map(|since| since + passed);
    }

    /// Time for which the condition has held; `None` when it does not hold.
    pub(crate) fn lasted(&self, now: Duration) -> Option<Duration> {
        self.since.map(|since| now.saturating_sub(since))
    }

    pub(crate) fn is_so(&self) -> bool {
        self.since.is_some()
    }
}
