//! MLX's fused attention, with the options that mlx-rs 0.33 does not expose.
#![expect(unsafe_code, reason = "calls into mlx-c; each function states its contract")]

use mlx_rs::Array;
use mlx_rs::error::Exception;

use crate::blocks::mask::Mask;
use crate::runtime::ops::call;

/// Fused attention of `[rows, heads, tokens, dim]`. With `is_forced`, MLX fails where it would build score matrices.
pub(crate) fn fused_attention(
    [queries, keys, values]: [&Array; 3],
    scale: f32,
    mask: &Mask,
    sinks: Option<&Array>,
    is_forced: bool,
) -> Result<Array, Exception> {
    let (mode, mask) = match mask {
        Mask::All => (c"", None),
        Mask::Causal => (c"causal", None),
        Mask::Scores(mask) => (c"", Some(mask)),
    };
    // SAFETY: all arrays live until the call returns; the mode ends in NUL; an empty array stands for one that is
    // not given.
    call(|result, stream| unsafe {
        let [mask, sinks] =
            [mask, sinks].map(|array| array.map_or_else(|| mlx_sys::mlx_array_new(), Array::as_ptr));
        mlx_sys::mlx_fast_scaled_dot_product_attention(
            result,
            queries.as_ptr(),
            keys.as_ptr(),
            values.as_ptr(),
            scale,
            mode.as_ptr(),
            mask,
            sinks,
            is_forced,
            stream,
        )
    })
}
