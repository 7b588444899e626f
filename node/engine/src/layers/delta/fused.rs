//! The delta rule as one GPU kernel.

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_store::config::DeltaConfig;

use super::Recurrence;
use crate::runtime::kernel::{Launch, Launcher, Source};

pub(crate) const SOURCE: Source = Source {
    name: c"pomona_gated_delta",
    inputs: &[c"mixed", c"rates", c"decay", c"decay_bias", c"before"],
    outputs: &[c"output", c"after"],
    header: "",
    body: include_str!("recurrence.inc"),
    is_strided: false,
};
/// Lanes of a SIMD group.
const LANES: i32 = 32;
/// Lanes that share a row of the state.
const ROW_LANES: i32 = 4;
/// Rows of the state in a SIMD group.
const SIMD_DIMS: i32 = LANES / ROW_LANES;
/// A wider key would leave a lane more of the state than its registers hold.
const MAX_KEY_DIM: u32 = 128;

pub(super) fn fits(config: &DeltaConfig) -> bool {
    config.key_dim <= MAX_KEY_DIM
        && config.key_dim.is_multiple_of(LANES as u32)
        && config.value_dim.is_multiple_of(SIMD_DIMS as u32)
}

/// As [`Recurrence::plain`].
pub(super) fn run(
    recurrence: &Recurrence,
    kernel: &dyn Launcher,
    mixed: &Array,
    rates: &Array,
    state: &Array,
) -> Result<(Array, Array), Exception> {
    let config = &recurrence.config;
    let (rows, len) = (mixed.dim(0), mixed.dim(1));
    let (heads, dim) = (config.value_heads as i32, config.value_dim as i32);
    // Rates of several tokens are strided. Those of one are not, and `contiguous` would cost a launch all the same.
    let rates = match rows * len {
        1 => rates.clone(),
        _ => rates.contiguous()?,
    };
    // At most 128 threads: an M2 may refuse large groups.
    let simd_groups = match dim / SIMD_DIMS % 4 {
        0 => 4,
        2 => 2,
        _ => 1,
    };
    let outputs = kernel.apply(&Launch {
        inputs: &[mixed, &rates, &recurrence.decay, &recurrence.decay_bias, state],
        outputs: &[(&[rows, len, heads, dim], mixed.dtype()), (state.shape(), Dtype::Float32)],
        dtype: mixed.dtype(),
        constants: &[
            (c"HEADS", heads),
            (c"KEY_HEADS", config.key_heads as i32),
            (c"KEY_DIM", config.key_dim as i32),
            (c"VALUE_DIM", dim),
            (c"ROW_LANES", ROW_LANES),
            (c"SIMD_GROUPS", simd_groups),
        ],
        grid: [LANES, dim / SIMD_DIMS, rows * heads],
        group: [LANES, simd_groups, 1],
    })?;
    let pair = <[Array; 2]>::try_from(outputs).map(Into::into);
    pair.map_err(|_| Exception::custom("the delta kernel has two outputs"))
}
