//! The engine's clock, and its waits for the device. Tests replace both with a model of a GPU's timing.

#[cfg(test)]
pub(crate) mod simulated;

use std::time::{Duration, Instant};

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::transforms::{async_eval, eval};

pub(crate) fn now() -> Instant {
    #[cfg(test)]
    if let Some(now) = simulated::now() {
        return now;
    }
    Instant::now()
}

pub(crate) fn sleep(time: Duration) {
    #[cfg(test)]
    if simulated::pass_time(time) {
        return;
    }
    std::thread::sleep(time);
}

/// Computes arrays, and waits for their values.
pub(crate) fn wait<'a>(arrays: impl IntoIterator<Item = &'a Array>) -> Result<(), Exception> {
    #[cfg(test)]
    if simulated::now().is_some() {
        return simulated::run(arrays, true);
    }
    eval(arrays)
}

/// Starts computing arrays. MLX blocks here until at most ten command buffers are left, about as many layers.
pub(crate) fn submit<'a>(arrays: impl IntoIterator<Item = &'a Array>) -> Result<(), Exception> {
    #[cfg(test)]
    if simulated::now().is_some() {
        return simulated::run(arrays, false);
    }
    async_eval(arrays)
}
