//! Bounded waits of a command for something that it can only poll.

use std::convert::Infallible;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Polls until `check` gives a value or fails; `None` after `limit`. It checks at least once.
pub(crate) fn try_wait_for<T, E>(
    limit: Duration,
    mut check: impl FnMut() -> Result<Option<T>, E>,
) -> Result<Option<T>, E> {
    let began = Instant::now();
    loop {
        let found = check()?;
        if found.is_some() || began.elapsed() >= limit {
            return Ok(found);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Like [`try_wait_for`], with a check that cannot fail.
pub(crate) fn wait_for<T>(limit: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let Ok(found) = try_wait_for(limit, || Ok::<_, Infallible>(check()));
    found
}

/// Whether the condition came to hold in time.
pub(crate) fn wait_until(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    wait_for(limit, || holds().then_some(())).is_some()
}

/// Like [`wait_until`], but ends with the condition's first error.
pub(crate) fn try_wait_until(
    limit: Duration,
    mut holds: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<bool> {
    let found = try_wait_for(limit, || holds().map(|has_come| has_come.then_some(())))?;
    Ok(found.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_ends_with_the_first_value_the_first_error_or_its_limit() {
        let mut polls = [None, Some(7), Some(8)].into_iter();
        assert_eq!(wait_for(Duration::MAX, || polls.next().unwrap()), Some(7));
        assert!(try_wait_until(Duration::MAX, || anyhow::bail!("lost")).is_err());
        assert!(wait_until(Duration::ZERO, || true));
        assert!(!wait_until(Duration::ZERO, || false));
    }
}
