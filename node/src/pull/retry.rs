//! How long a download waits for a server that fails.

use std::time::Duration;

/// The longest wait that a server may ask for; the hub's rate limits have windows of five minutes.
const MAX_REQUESTED_DELAY: Duration = Duration::from_mins(5);
/// Longest sum of waits without progress.
const MAX_TOTAL_DELAY: Duration = Duration::from_mins(20);

/// Exponential backoff. It starts anew whenever a file grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retries {
    /// Failed attempts in a row that end a download.
    pub attempts: u32,
    pub initial_delay: Duration,
    pub max_delay: Duration,
}

impl Retries {
    /// Outlasts an outage of five minutes.
    pub const LONG: Self =
        Self { attempts: 37, initial_delay: Duration::from_millis(200), max_delay: Duration::from_secs(10) };

    /// Gives up after three seconds.
    pub const BRIEF: Self = Self { attempts: 5, ..Self::LONG };
}

#[derive(Debug, Default)]
pub(super) struct Backoff {
    pub(super) failures: u32,
    waited: Duration,
}

impl Backoff {
    /// Counts a failure, and returns the wait before the next attempt, or `None` to give up.
    pub(super) fn next(&mut self, retries: Retries, requested: Option<Duration>) -> Option<Duration> {
        let delay = retries.initial_delay.saturating_mul(1 << self.failures.min(16));
        let delay = delay.min(retries.max_delay).max(requested.unwrap_or_default());
        self.failures += 1;
        self.waited += delay;
        (self.failures < retries.attempts && self.waited <= MAX_TOTAL_DELAY).then_some(delay)
    }
}

/// Reads `RateLimit: "api";r=0;t=42` (draft-ietf-httpapi-ratelimit-headers), or `Retry-After` in seconds.
pub(super) fn requested_delay(rate_limit: Option<&str>, retry_after: Option<&str>) -> Option<Duration> {
    let reset =
        rate_limit.and_then(|limit| limit.split([';', ',']).find_map(|part| part.trim().strip_prefix("t=")));
    let seconds = reset.or(retry_after)?.trim().parse().ok()?;
    Some(Duration::from_secs(seconds).min(MAX_REQUESTED_DELAY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_honoured() {
        let wait =
            |rate_limit, retry_after| requested_delay(rate_limit, retry_after).map(|wait| wait.as_secs());
        assert_eq!(wait(Some(r#""resolvers";r=0;t=42"#), Some("7")), Some(42));
        assert_eq!(wait(None, Some("7")), Some(7));
        assert_eq!(wait(Some("t=99999"), None), Some(300), "bounded");
        assert_eq!(wait(Some("r=0"), None), None);
    }

    #[test]
    fn waits_add_up_to_the_documented_bounds() {
        let seconds = |retries, requested| {
            let mut backoff = Backoff::default();
            let delays = std::iter::from_fn(|| backoff.next(retries, requested));
            delays.sum::<Duration>().as_secs()
        };
        assert_eq!(seconds(Retries::LONG, None), 312);
        assert_eq!(seconds(Retries::BRIEF, None), 3);
        assert_eq!(seconds(Retries::LONG, Some(MAX_REQUESTED_DELAY)), 1200);
    }
}
