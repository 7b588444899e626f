//! Failed checks, and the bounded wait for a check to pass.

use std::time::{Duration, Instant};

/// Bound of a command, and of a wait for something that takes seconds.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct Failure {
    /// The broken promise, by which the summary groups failures.
    pub(crate) check: &'static str,
    pub(crate) detail: String,
}

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

pub(crate) fn fail<T>(check: &'static str, detail: String) -> Outcome<T> {
    Err(Failure { check, detail })
}

/// Repeats an attempt until it succeeds, and fails with its last error.
pub(crate) fn wait_for<T>(check: &'static str, mut attempt: impl FnMut() -> Result<T, String>) -> Outcome<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(detail) if began.elapsed() > TIMEOUT => return fail(check, detail),
            Err(_) => {}
        }
        // Other seeds share the cores.
        let pause = began.elapsed() / 4;
        std::thread::sleep(pause.clamp(Duration::from_millis(100), Duration::from_secs(1)));
    }
}
