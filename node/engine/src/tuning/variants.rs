//! The variants on probation, as the tuner and the recovery see them: their models, their steps and their checks.

use pomona_common::machine::selftest::FastPath;
use pomona_store::DecoderConfig;

use crate::blocks::attention::{folded, tiled};
use crate::blocks::quantized::product_kernel;
use crate::runtime::backend::Backend;

/// Whether a variant on probation changes how a model of this shape computes.
pub(crate) fn applies(variant: FastPath, config: &DecoderConfig, backend: &Backend) -> bool {
    match variant {
        FastPath::FoldedAttention => folded::applies(config, backend),
        FastPath::AttentionKernel => tiled::applies(config, backend),
        FastPath::ProductKernel => product_kernel::applies(config, backend),
        _ => false,
    }
}

/// The variants on probation that serve a step whose rows have these numbers of tokens, the likeliest to fail first.
pub(crate) fn serving(rows: &[u32]) -> Vec<FastPath> {
    let tokens: u32 = rows.iter().sum();
    let serves = |variant: &FastPath| match variant {
        FastPath::FoldedAttention => rows.iter().any(|len| folded::TOKENS.contains(&(*len as i32))),
        FastPath::AttentionKernel => rows.iter().any(|len| tiled::TOKENS.contains(&(*len as i32))),
        FastPath::ProductKernel => product_kernel::ROWS.contains(&(tokens as i32)),
        _ => false,
    };
    FastPath::ON_PROBATION.into_iter().filter(serves).collect()
}

/// Checks that a kernel compiles, launches and agrees with MLX at a model's shapes. Other variants pass.
pub(crate) fn check(variant: FastPath, config: &DecoderConfig, backend: &Backend) -> Result<(), String> {
    match variant {
        FastPath::AttentionKernel => tiled::check(config, backend),
        FastPath::ProductKernel => product_kernel::check(config, backend),
        _ => Ok(()),
    }
}
