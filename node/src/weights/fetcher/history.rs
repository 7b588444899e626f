//! What a model's earlier attempts mean for the next one. Pure.

use std::time::{Duration, Instant};

use pomona_common::{ModelDigests, limits};

use crate::weights::error::FetchError;

/// First and longest wait before a model is tried again.
const INITIAL_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_mins(2);
/// Longest wait after an interruption: a try costs only a handshake.
const MAX_INTERRUPTED_BACKOFF: Duration = Duration::from_secs(10);
/// Partial fetches from the named nodes before other sources are tried.
const MAX_PARTIAL_FETCHES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct History {
    /// The version that a neighbour stores with other contents.
    pub(super) strange: Option<ModelDigests>,
    /// Start of the interruptions since which nothing has arrived.
    pub(super) waits_since: Option<Instant>,
    partial_fetches: u32,
    pause: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Retry {
    pub(super) pause: Duration,
    /// False while the copy only waits for its source. The planner gives up a failed copy.
    pub(super) has_failed: bool,
}

impl History {
    /// Counts a partial fetch from the named nodes. Returns whether to try other sources now.
    pub(super) fn note_partial_fetch(&mut self) -> bool {
        self.partial_fetches += 1;
        self.partial_fetches > MAX_PARTIAL_FETCHES
    }

    pub(super) fn note_failure(&mut self, error: &FetchError, now: Instant) -> Retry {
        let has_advanced = matches!(error, FetchError::Broken(..));
        let since = self.waits_since.filter(|_| !has_advanced).unwrap_or(now);
        self.waits_since = error.is_interruption().then_some(since);
        let has_failed = self.waits_since.is_none_or(|since| now - since >= limits::COPY_TIMEOUT);

        let longest = if has_failed { MAX_BACKOFF } else { MAX_INTERRUPTED_BACKOFF };
        let doubled = if has_advanced { Duration::ZERO } else { self.pause * 2 };
        self.pause = doubled.clamp(INITIAL_BACKOFF, longest);
        Retry { pause: self.pause, has_failed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weights::error::SourceFault;

    const HOUR: Duration = Duration::from_hours(1);

    fn outage() -> FetchError {
        FetchError::NoSource("m".into(), SourceFault::interruption("timed out"))
    }

    #[test]
    fn an_interrupted_copy_fails_only_after_a_day_without_bytes() {
        let (mut history, start) = (History::default(), Instant::now());
        let retries: Vec<Retry> =
            (0..24).map(|hour| history.note_failure(&outage(), start + HOUR * hour)).collect();
        assert!(retries.iter().all(|retry| !retry.has_failed && retry.pause <= MAX_INTERRUPTED_BACKOFF));
        assert!(history.note_failure(&outage(), start + HOUR * 24).has_failed);

        let midway = FetchError::Broken("m".into(), SourceFault::interruption("timed out"));
        let retry = history.note_failure(&midway, start + HOUR * 25);
        assert_eq!(retry, Retry { pause: INITIAL_BACKOFF, has_failed: false });
    }

    #[test]
    fn wrong_bytes_a_refusal_and_a_full_disk_fail_at_once() {
        for error in [
            FetchError::Broken("m".into(), SourceFault::refusal("chunk digest mismatch")),
            FetchError::NoSource("m".into(), SourceFault::refusal("stream reset")),
            FetchError::OtherContents("m".into()),
            FetchError::NoDisk { need: 2, free: 1 },
        ] {
            let (mut history, now) = (History::default(), Instant::now());
            history.note_failure(&outage(), now);
            assert!(history.note_failure(&error, now).has_failed, "{error}");
        }
    }
}
