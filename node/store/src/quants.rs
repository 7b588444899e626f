//! How GGUF stores numbers, and their blocks as MLX's affine quantisation holds them.
//! Layouts: `ggml-common.h` and `ggml-quants.c` of the ggml project.

use half::{bf16, f16};

/// Weights that share a scale and a bias after the import: the block of ggml's plain types, and the
/// smallest group that MLX multiplies.
pub(crate) const GROUP: usize = 32;
/// Numbers of a block of the K types.
const SUPER_BLOCK_LEN: usize = 256;

/// Storage of a tensor that can be imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(non_camel_case_types, reason = "the names that people see in file names")]
pub enum GgufType {
    F32,
    F16,
    /// 16-bit float with the exponent of a 32-bit one.
    BF16,
    /// Blocks of 32: f16 scale, 4-bit values minus 8.
    Q4_0,
    /// Blocks of 32: f16 scale, f16 minimum, 4-bit values.
    Q4_1,
    /// Blocks of 32: f16 scale, 5-bit values minus 16.
    Q5_0,
    /// Blocks of 32: f16 scale, f16 minimum, 5-bit values.
    Q5_1,
    /// Blocks of 32: f16 scale, 8-bit signed values.
    Q8_0,
    /// Blocks of 256: eight groups of 4-bit values, with 6-bit scales and minima.
    Q4_K,
    /// As `Q4_K` with 5-bit values.
    Q5_K,
    /// Blocks of 256: sixteen groups of 6-bit values, with 8-bit scales.
    Q6_K,
    /// Blocks of 32: a power of two as scale, 4-bit floats.
    MXFP4,
    /// As `MXFP4`, with neighbours in one byte as OpenAI has them. Only Ollama's gpt-oss has this type.
    MXFP4_InOrder,
}

/// Types of ggml that are not imported, by their numbers.
const UNSUPPORTED_TYPES: [(u32, &str); 22] = [
    (9, "Q8_1"),
    (10, "Q2_K"),
    (11, "Q3_K"),
    (15, "Q8_K"),
    (16, "IQ2_XXS"),
    (17, "IQ2_XS"),
    (18, "IQ3_XXS"),
    (19, "IQ1_S"),
    (20, "IQ4_NL"),
    (21, "IQ3_S"),
    (22, "IQ2_S"),
    (23, "IQ4_XS"),
    (24, "I8"),
    (25, "I16"),
    (26, "I32"),
    (27, "I64"),
    (28, "F64"),
    (29, "IQ1_M"),
    (34, "TQ1_0"),
    (35, "TQ2_0"),
    (40, "NVFP4"),
    (41, "Q1_0"),
];

impl GgufType {
    pub(crate) fn from_code(code: u32) -> Result<Self, String> {
        Ok(match code {
            0 => GgufType::F32,
            1 => GgufType::F16,
            2 => GgufType::Q4_0,
            3 => GgufType::Q4_1,
            4 => GgufType::MXFP4_InOrder,
            6 => GgufType::Q5_0,
            7 => GgufType::Q5_1,
            8 => GgufType::Q8_0,
            12 => GgufType::Q4_K,
            13 => GgufType::Q5_K,
            14 => GgufType::Q6_K,
            30 => GgufType::BF16,
            39 => GgufType::MXFP4,
            other => {
                let name = UNSUPPORTED_TYPES.iter().find(|(code, _)| *code == other);
                let name = name.map_or_else(|| format!("type {other}"), |(_, name)| (*name).to_owned());
                return Err(format!(
                    "{name} cannot be imported; take the same model as Q4_K_M, Q5_K_M, Q6_K, Q8_0 or BF16"
                ));
            }
        })
    }

    /// Numbers and bytes of one block.
    pub const fn block(self) -> (u64, u64) {
        match self {
            GgufType::F32 => (1, 4),
            GgufType::F16 | GgufType::BF16 => (1, 2),
            GgufType::Q4_0 => (32, 18),
            GgufType::Q4_1 => (32, 20),
            GgufType::Q5_0 => (32, 22),
            GgufType::Q5_1 => (32, 24),
            GgufType::Q8_0 => (32, 34),
            GgufType::Q4_K => (256, 144),
            GgufType::Q5_K => (256, 176),
            GgufType::Q6_K => (256, 210),
            GgufType::MXFP4 | GgufType::MXFP4_InOrder => (32, 17),
        }
    }

    /// Bits of a value after the import; `None` for floating point, which stays as it is.
    pub(crate) const fn bits(self) -> Option<u32> {
        match self {
            GgufType::F32 | GgufType::F16 | GgufType::BF16 => None,
            GgufType::Q4_0 | GgufType::Q4_1 | GgufType::Q4_K => Some(4),
            GgufType::MXFP4 | GgufType::MXFP4_InOrder => Some(4),
            GgufType::Q5_0 | GgufType::Q5_1 | GgufType::Q5_K => Some(5),
            // Its groups of 16 are none that MLX has: two of them become one of 8 bits.
            GgufType::Q6_K | GgufType::Q8_0 => Some(8),
        }
    }
}

/// A group as MLX holds it: value = scale · code + bias.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Group {
    scale: f16,
    bias: f16,
    codes: [u8; GROUP],
}

/// Converts blocks of whole numbers into MLX's packed weights, scales and biases.
pub(crate) fn affine_parts(kind: GgufType, bits: u32, bytes: &[u8]) -> [Vec<u8>; 3] {
    let (mut packed, mut scales, mut biases) = (Vec::with_capacity(bytes.len()), Vec::new(), Vec::new());
    groups(kind, bytes, |group| {
        pack(&group.codes, bits, &mut packed);
        scales.extend(group.scale.to_le_bytes());
        biases.extend(group.bias.to_le_bytes());
    });
    [packed, scales, biases]
}

/// Converts blocks of MXFP4 into MLX's packed weights and scales, without loss.
pub(crate) fn mxfp4_parts(kind: GgufType, bytes: &[u8]) -> [Vec<u8>; 2] {
    let (mut packed, mut scales) = (Vec::with_capacity(bytes.len()), Vec::new());
    for [scale, nibbles @ ..] in bytes.as_chunks::<17>().0 {
        scales.push(*scale);
        match kind {
            GgufType::MXFP4_InOrder => packed.extend_from_slice(nibbles),
            _ => pack(&codes(None, nibbles), 4, &mut packed),
        }
    }
    [packed, scales]
}

/// Returns the numbers of whole blocks.
pub(crate) fn floats(kind: GgufType, bytes: &[u8]) -> Vec<f32> {
    const MAGNITUDES: [f32; 8] = [0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0];
    let halves = bytes.as_chunks::<2>().0.iter();
    let mut numbers = Vec::new();
    match kind {
        GgufType::F32 => numbers.extend(bytes.as_chunks::<4>().0.iter().map(|x| f32::from_le_bytes(*x))),
        GgufType::F16 => numbers.extend(halves.map(|x| f16::from_le_bytes(*x).to_f32())),
        GgufType::BF16 => numbers.extend(halves.map(|x| bf16::from_le_bytes(*x).to_f32())),
        GgufType::MXFP4 | GgufType::MXFP4_InOrder => {
            let [packed, scales] = mxfp4_parts(kind, bytes);
            for (pairs, scale) in packed.as_chunks::<{ GROUP / 2 }>().0.iter().zip(scales) {
                let scale = (f32::from(scale) - 127.0).exp2();
                for code in pairs.iter().flat_map(|pair| [pair & 15, pair >> 4]) {
                    let magnitude = scale * MAGNITUDES[usize::from(code & 7)];
                    numbers.push(if code < 8 { magnitude } else { -magnitude });
                }
            }
        }
        _ => groups(kind, bytes, |group| {
            let (scale, bias) = (group.scale.to_f32(), group.bias.to_f32());
            numbers.extend(group.codes.map(|code| scale * f32::from(code) + bias));
        }),
    }
    numbers
}

/// Calls `take` with each group of a tensor of whole numbers, in order.
///
/// All types keep their codes, and of their scales what an f16 holds, except Q6_K: its values are quantised anew
/// to 8 bits, which moves them by at most an eighth of a step of the original.
fn groups(kind: GgufType, bytes: &[u8], mut take: impl FnMut(&Group)) {
    let (_, block) = kind.block();
    for block in bytes.chunks_exact(block as usize) {
        match kind {
            GgufType::F32 | GgufType::F16 | GgufType::BF16 | GgufType::MXFP4 | GgufType::MXFP4_InOrder => {}
            GgufType::Q4_0 => take(&plain(block, None, -8, &block[2..])),
            GgufType::Q4_1 => take(&with_minimum(block, None, &block[4..])),
            GgufType::Q5_0 => take(&plain(block, Some(&block[2..6]), -16, &block[6..])),
            GgufType::Q5_1 => take(&with_minimum(block, Some(&block[4..8]), &block[8..])),
            GgufType::Q8_0 => {
                let mut group = plain(block, None, -128, &[0; GROUP / 2]);
                for (code, value) in group.codes.iter_mut().zip(&block[2..]) {
                    *code = value.wrapping_add(128);
                }
                take(&group);
            }
            GgufType::Q4_K => with_scales(block, None, &block[16..], &mut take),
            GgufType::Q5_K => with_scales(block, Some(&block[16..48]), &block[48..], &mut take),
            GgufType::Q6_K => {
                for values in six_bits(block).as_chunks::<GROUP>().0 {
                    take(&requantised(values));
                }
            }
        }
    }
}

fn half(bytes: &[u8]) -> f16 {
    f16::from_le_bytes([bytes[0], bytes[1]])
}

/// A group with the values `scale · (code + offset)`.
fn plain(block: &[u8], fifth_bits: Option<&[u8]>, offset: i16, nibbles: &[u8]) -> Group {
    let scale = half(block);
    Group {
        scale,
        bias: f16::from_f32(scale.to_f32() * f32::from(offset)),
        codes: codes(fifth_bits, nibbles),
    }
}

fn with_minimum(block: &[u8], fifth_bits: Option<&[u8]>, nibbles: &[u8]) -> Group {
    Group { scale: half(block), bias: half(&block[2..]), codes: codes(fifth_bits, nibbles) }
}

/// Values 0 to 15 are in the low nibbles, 16 to 31 in the high ones; a fifth bit is in a word of its own.
fn codes(fifth_bits: Option<&[u8]>, nibbles: &[u8]) -> [u8; GROUP] {
    let fifth = fifth_bits.map_or(0, |bytes| u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
    std::array::from_fn(|i| {
        let nibble = if i < GROUP / 2 { nibbles[i] & 15 } else { nibbles[i - GROUP / 2] >> 4 };
        nibble | ((fifth >> i) as u8 & 1) << 4
    })
}

/// The eight groups of a block of Q4_K or Q5_K. Two groups share 32 bytes of nibbles; a byte of `fifth_bits` has one
/// bit for each group.
fn with_scales(block: &[u8], fifth_bits: Option<&[u8]>, nibbles: &[u8], take: &mut impl FnMut(&Group)) {
    let (scale, minimum) = (half(block).to_f32(), half(&block[2..]).to_f32());
    let packed = &block[4..16];
    for g in 0..SUPER_BLOCK_LEN / GROUP {
        let (six_bit_scale, six_bit_minimum) = if g < 4 {
            (packed[g] & 63, packed[g + 4] & 63)
        } else {
            (packed[g + 4] & 15 | packed[g - 4] >> 6 << 4, packed[g + 4] >> 4 | packed[g] >> 6 << 4)
        };
        let nibbles = &nibbles[g / 2 * GROUP..][..GROUP];
        take(&Group {
            scale: f16::from_f32(scale * f32::from(six_bit_scale)),
            bias: f16::from_f32(-minimum * f32::from(six_bit_minimum)),
            codes: std::array::from_fn(|i| {
                let fifth = fifth_bits.map_or(0, |bits| bits[i] >> g & 1);
                nibbles[i] >> (4 * (g % 2)) & 15 | fifth << 4
            }),
        });
    }
}

/// The values of a block of Q6_K.
fn six_bits(block: &[u8]) -> [f32; SUPER_BLOCK_LEN] {
    let (low, high, scales) = (&block[..128], &block[128..192], &block[192..208]);
    let scale = half(&block[208..]).to_f32();
    std::array::from_fn(|i| {
        // Each half of a block has four runs of 32 values in the same bytes.
        let (half, run, at) = (i / 128, i % 128 / 32, i % 32);
        let nibble = low[64 * half + 32 * (run % 2) + at] >> (4 * (run / 2)) & 15;
        let upper = high[32 * half + at] >> (2 * run) & 3;
        let code = i16::from(nibble | upper << 4) - 32;
        scale * f32::from(scales[i / 16] as i8) * f32::from(code)
    })
}

/// The nearest group of 8 bits.
fn requantised(values: &[f32]) -> Group {
    let lowest = values.iter().copied().fold(f32::INFINITY, f32::min);
    let highest = values.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let bias = f16::from_f32(lowest);
    // Rounded up, or the highest value would be out of reach.
    let exact = (highest - bias.to_f32()).max(0.0) / 255.0;
    let mut scale = f16::from_f32(exact);
    if scale.to_f32() < exact {
        scale = f16::from_bits(scale.to_bits() + 1);
    }
    let code = |value: f32| match scale.to_f32() {
        0.0 => 0,
        scale => ((value - bias.to_f32()) / scale).round().clamp(0.0, 255.0) as u8,
    };
    Group { scale, bias, codes: std::array::from_fn(|i| code(values[i])) }
}

/// Appends codes as MLX packs them: in order, the first in the lowest bits of little-endian words.
fn pack(codes: &[u8; GROUP], bits: u32, out: &mut Vec<u8>) {
    let (mut word, mut filled) = (0u64, 0);
    for code in codes {
        word |= u64::from(*code) << filled;
        filled += bits;
        while filled >= 8 {
            out.push(word as u8);
            word >>= 8;
            filled -= 8;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::Value;

    use super::*;

    /// Largest difference in steps: codes are exact, scales are rounded to f16, and Q6_K is quantised anew.
    fn tolerance(kind: GgufType) -> f32 {
        match kind {
            GgufType::Q6_K => 0.126,
            GgufType::Q4_K | GgufType::Q5_K => 0.02,
            _ => 0.001,
        }
    }

    /// The values are those that ggml's own package reads (`tests/make_blocks.py`).
    #[test]
    fn dequantised_blocks_match_the_reference() -> Result<(), Box<dyn std::error::Error>> {
        let blocks: Value = serde_json::from_str(include_str!("../tests/blocks.json"))?;
        let blocks = blocks.as_object().ok_or("no blocks")?;
        assert_eq!(blocks.len(), 9);
        for (name, block) in blocks {
            let kind = GgufType::from_code(u32::deserialize(&block["code"])?)?;
            assert_eq!(format!("{kind:?}"), *name);
            let expected = Vec::<f32>::deserialize(&block["values"])?;
            let got = floats(kind, &Vec::<u8>::deserialize(&block["bytes"])?);
            assert_eq!(got.len(), expected.len(), "{name}");
            for (expected, got) in expected.chunks(GROUP).zip(got.chunks(GROUP)) {
                // Of Q6_K the larger step of the two halves.
                let steps = expected.chunks(GROUP / 2).map(step);
                let most = tolerance(kind) * steps.fold(0.0, f32::max);
                let moved = expected.iter().zip(got).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
                assert!(moved <= most, "{name}: {moved}, at most {most}");
            }
        }
        Ok(())
    }

    /// The smallest difference between two of the values.
    fn step(values: &[f32]) -> f32 {
        let mut sorted = values.to_vec();
        sorted.sort_by(f32::total_cmp);
        let differences = sorted.windows(2).map(|pair| pair[1] - pair[0]);
        differences.filter(|difference| *difference > 1e-6).fold(f32::INFINITY, f32::min)
    }

    #[test]
    fn codes_are_packed_without_gaps() {
        let codes = std::array::from_fn(|i| (i * 7 % 32) as u8);
        for bits in [5, 8] {
            let mut packed = Vec::new();
            pack(&codes, bits, &mut packed);
            assert_eq!(packed.len(), GROUP * bits as usize / 8);
            let bit = |at: usize| packed[at / 8] >> (at % 8) & 1;
            for (i, code) in codes.iter().enumerate() {
                let read = (0..bits as usize).fold(0, |code, b| code | bit(i * bits as usize + b) << b);
                assert_eq!(read, *code);
            }
        }
    }
}
