//! The kernel's check at load: a step of each length, at a model's heads, against plain operations in f32.

use mlx_rs::error::Exception;

use super::{Kernels, TOKENS};
use crate::blocks::attention::Heads;
use crate::blocks::attention::sample::Sample;
use crate::runtime::backend::Backend;
use crate::runtime::row_error::require_within;

/// Keys before a step. The steps then end on both sides of a span's edge, and have spans of several rounds.
const CONTEXT: i32 = 250;
const CAPACITY: i32 = 320;
/// Largest relative error: twice a rounding to bf16, which is the kernel's only one.
const TOLERANCE: f32 = 2.0 / 256.0;

/// An error also comes from an instance that does not compile, or whose threads the chip refuses.
pub(super) fn run(kernels: &Kernels, heads: Heads, backend: &Backend) -> Result<(), Exception> {
    let most = *TOKENS.end();
    let sample = Sample::new(heads, most, CONTEXT + most, CAPACITY);
    for len in TOKENS {
        let step = sample.step(len, CONTEXT + len, backend.dtype)?;
        let error = step.error(&kernels.attend(&step.input(), step.scale())?, backend)?;
        require_within(error, TOLERANCE, format_args!("attention of {len} tokens"))?;
    }
    Ok(())
}
