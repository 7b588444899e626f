//! MLX's operations on all kinds of quantised numbers, which mlx-rs 0.33 does not expose.
#![expect(unsafe_code, reason = "calls into mlx-c; each function states its contract")]

use std::ffi::CStr;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_store::quantization::Mode;

use crate::blocks::quantized::Quantized;
use crate::runtime::ops::call;

/// Multiplies by the transposed weight: `x Wᵀ`.
pub(crate) fn quantized_matmul(x: &Array, weight: &Quantized) -> Result<Array, Exception> {
    let arguments = Arguments::of(weight);
    // SAFETY: all arrays live until the call returns; the mode ends in NUL.
    call(|result, stream| unsafe {
        mlx_sys::mlx_quantized_matmul(
            result,
            x.as_ptr(),
            weight.weight.as_ptr(),
            weight.scales.as_ptr(),
            arguments.biases,
            true,
            arguments.group_size,
            arguments.bits,
            arguments.mode.as_ptr(),
            stream,
        )
    })
}

/// `x[n] W[chosen[n]]ᵀ` for every `n`; `is_sorted` promises that `chosen` ascends.
pub(crate) fn gather_qmm(
    x: &Array,
    weight: &Quantized,
    chosen: &Array,
    is_sorted: bool,
) -> Result<Array, Exception> {
    let arguments = Arguments::of(weight);
    // SAFETY: as in `quantized_matmul`; an empty array stands for one that is not given.
    call(|result, stream| unsafe {
        mlx_sys::mlx_gather_qmm(
            result,
            x.as_ptr(),
            weight.weight.as_ptr(),
            weight.scales.as_ptr(),
            arguments.biases,
            mlx_sys::mlx_array_new(),
            chosen.as_ptr(),
            true,
            arguments.group_size,
            arguments.bits,
            arguments.mode.as_ptr(),
            is_sorted,
            stream,
        )
    })
}

/// The numbers in floating point, of the type that MLX chooses.
pub(crate) fn dequantize(weight: &Quantized) -> Result<Array, Exception> {
    let arguments = Arguments::of(weight);
    let dtype = mlx_sys::mlx_optional_dtype { value: mlx_sys::mlx_dtype__MLX_FLOAT32, has_value: false };
    // SAFETY: as in `gather_qmm`.
    call(|result, stream| unsafe {
        mlx_sys::mlx_dequantize(
            result,
            weight.weight.as_ptr(),
            weight.scales.as_ptr(),
            arguments.biases,
            arguments.group_size,
            arguments.bits,
            arguments.mode.as_ptr(),
            mlx_sys::mlx_array_new(),
            dtype,
            stream,
        )
    })
}

/// How a matrix is quantised, in mlx-c's terms.
struct Arguments {
    /// Empty where there are none; lives as long as the matrix.
    biases: mlx_sys::mlx_array,
    group_size: mlx_sys::mlx_optional_int,
    bits: mlx_sys::mlx_optional_int,
    mode: &'static CStr,
}

impl Arguments {
    fn of(weight: &Quantized) -> Self {
        let given = |number: u32| mlx_sys::mlx_optional_int { value: number as i32, has_value: true };
        Self {
            biases: match &weight.biases {
                Some(biases) => biases.as_ptr(),
                // SAFETY: makes an empty handle, which holds no memory.
                None => unsafe { mlx_sys::mlx_array_new() },
            },
            group_size: given(weight.packing.group_size),
            bits: given(weight.packing.bits),
            mode: match weight.packing.mode {
                Mode::Affine => c"affine",
                Mode::Mxfp4 => c"mxfp4",
                Mode::Mxfp8 => c"mxfp8",
                Mode::Nvfp4 => c"nvfp4",
            },
        }
    }
}
