//! Random matrices in each quantisation. Their values follow from the formats' definitions, not from MLX.

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_store::Packing;
use pomona_store::quantization::Mode;

use super::numbers::{Random, Tensor, dims};
use crate::blocks::linear::Weight;
use crate::blocks::quantized::Quantized;
use crate::runtime::backend::Backend;

/// `None` is floating point.
pub(super) type Format = Option<Packing>;

pub(super) const MXFP4: Format = Some(packing(Mode::Mxfp4, 4, 32));

const fn packing(mode: Mode, bits: u32, group_size: u32) -> Packing {
    Packing { mode, group_size, bits }
}

#[expect(clippy::unnecessary_wraps, reason = "a format is an option")]
pub(super) const fn affine(bits: u32, group_size: u32) -> Format {
    Some(packing(Mode::Affine, bits, group_size))
}

/// Every format that MLX has kernels for.
pub(super) fn formats() -> impl Iterator<Item = Format> {
    let of_bits = |bits| [32, 64, 128].map(|group_size| affine(bits, group_size));
    let floats = [None, MXFP4, Some(packing(Mode::Mxfp8, 8, 32)), Some(packing(Mode::Nvfp4, 4, 16))];
    floats.into_iter().chain([2, 3, 4, 5, 6, 8].into_iter().flat_map(of_bits))
}

pub(super) fn name(format: Format) -> String {
    match format {
        None => "dense".to_owned(),
        Some(packing) if packing.mode == Mode::Affine => {
            format!("{} in groups of {}", kind(packing), packing.group_size)
        }
        Some(packing) => kind(packing),
    }
}

/// The start of a format's name, which all sizes of groups share.
pub(super) fn kind(packing: Packing) -> String {
    match packing.mode {
        Mode::Affine => format!("{} bits", packing.bits),
        mode => format!("{mode:?}").to_lowercase(),
    }
}

/// A matrix as the loader would give it, and its values, which are about 0.1 in size.
pub(super) fn matrix(
    random: &mut Random,
    format: Format,
    [out, input]: [usize; 2],
    backend: &Backend,
) -> Result<(Weight, Tensor), Exception> {
    let Some(packing) = format else {
        let values = random.tensor(&[out, input]).times(0.25);
        return Ok((Weight::Dense(values.array(backend.dtype)?), values));
    };
    let Packing { mode, group_size, bits } = packing;
    let by_group = [out, input / group_size as usize];
    // These two codes are NaN in E4M3.
    let finite = |code: u32| code - u32::from(mode == Mode::Mxfp8 && code & 0x7f == 0x7f);
    let codes: Vec<u32> = (0..out * input).map(|_| finite(random.bits(bits))).collect();
    let mut near = |size: f64| Tensor::from_fn(&by_group, |_| size * (1.0 + f64::from(random.bits(3)) / 8.0));
    let (factors, offsets) = (near(0.25 / f64::from(1u32 << bits)), near(-0.125));
    let scale_code = |_| match mode {
        Mode::Nvfp4 => 16 + random.bits(3) as u8,
        Mode::Mxfp8 => 117 + random.bits(1) as u8,
        Mode::Mxfp4 | Mode::Affine => 122 + random.bits(1) as u8,
    };
    let scale_codes: Vec<u8> = (0..factors.numbers.len()).map(scale_code).collect();
    let values = Tensor::from_fn(&[out, input], |at| {
        let (code, group) = (codes[at], at / group_size as usize);
        let scale = scale_codes[group];
        match mode {
            Mode::Affine => f64::from(code) * factors.numbers[group] + offsets.numbers[group],
            Mode::Mxfp4 => minifloat(code, 2, 1) * 2f64.powi(i32::from(scale) - 127),
            Mode::Mxfp8 => minifloat(code, 4, 3) * 2f64.powi(i32::from(scale) - 127),
            Mode::Nvfp4 => minifloat(code, 2, 1) * minifloat(scale.into(), 4, 3),
        }
    });
    let (scales, biases) = match mode {
        Mode::Affine => (factors.array(Dtype::Float32)?, Some(offsets.array(Dtype::Float32)?)),
        _ => (Array::from_slice(&scale_codes, &dims(&by_group)), None),
    };
    let quantized = Quantized {
        weight: Array::from_slice(&pack(&codes, bits as usize), &dims(&[out, input * bits as usize / 32])),
        scales,
        biases,
        packing,
    };
    Ok((Weight::of_quantized(quantized, backend)?, values))
}

/// Value of a sign, an exponent and a mantissa of so many bits (OCP Microscaling Formats, 2023).
fn minifloat(code: u32, exponent_bits: u32, mantissa_bits: u32) -> f64 {
    let fraction = f64::from(code % (1 << mantissa_bits)) / f64::from(1u32 << mantissa_bits);
    let exponent = ((code >> mantissa_bits) % (1 << exponent_bits)) as i32;
    let bias = (1 << (exponent_bits - 1)) - 1;
    let size = match exponent {
        0 => fraction * 2f64.powi(1 - bias),
        _ => (1.0 + fraction) * 2f64.powi(exponent - bias),
    };
    if code >> (exponent_bits + mantissa_bits) == 0 { size } else { -size }
}

/// One stream of bits, the lowest first.
fn pack(codes: &[u32], bits: usize) -> Vec<u32> {
    let mut words = vec![0; codes.len() * bits / 32];
    for (nth, code) in codes.iter().enumerate() {
        let (word, shift) = (nth * bits / 32, nth * bits % 32);
        words[word] |= code << shift;
        if shift + bits > 32 {
            words[word + 1] |= code >> (32 - shift);
        }
    }
    words
}
