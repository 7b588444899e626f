//! The one retry loop of dispatch.

use std::time::Duration;

use pomona_common::{Class, Failure};
use tokio::time::Instant;

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

/// Outcome of an attempt that no target granted.
#[derive(Debug)]
pub(crate) enum Refused {
    Final(Failure),
    RetryUntil(Instant),
}

impl Refused {
    /// Retries a failure until a deadline, unless no target can do better.
    pub(crate) fn until(failure: Failure, deadline: Instant) -> Self {
        if fails_everywhere(&failure) || Instant::now() >= deadline {
            Self::Final(failure)
        } else {
            Self::RetryUntil(deadline)
        }
    }
}

/// Repeats an attempt with exponential back-off until it succeeds or its refusal is final.
pub(crate) async fn retry<T, F>(max_backoff: Duration, attempt: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Refused>>,
{
    let mut backoff = INITIAL_BACKOFF;
    loop {
        match attempt().await {
            Ok(granted) => return Ok(granted),
            Err(Refused::Final(failure)) => return Err(failure),
            Err(Refused::RetryUntil(deadline)) => {
                tokio::time::sleep_until(deadline.min(Instant::now() + backoff)).await
            }
        }
        backoff = (backoff * 2).min(max_backoff);
    }
}

/// Each attempt carries the whole prompt, and batch is not urgent.
pub(crate) const fn max_backoff(class: Class) -> Duration {
    match class {
        Class::Interactive | Class::Background => Duration::from_secs(1),
        Class::Batch => Duration::from_secs(5),
    }
}

/// Whether every target would fail the same way.
pub fn fails_everywhere(failure: &Failure) -> bool {
    matches!(failure, Failure::Invalid { .. })
}
