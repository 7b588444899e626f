//! Rotary position embedding (Su et al., RoFormer, 2021) with the scalings of the Llama family.

use std::f64::consts::PI;

use mlx_rs::error::Exception;
use mlx_rs::fast::rope_dynamic;
use mlx_rs::ops::concatenate;
use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_store::config::{IndexerConfig, RopeConfig};
use pomona_store::{DecoderConfig, LayerKind, RopeScaling};

use crate::runtime::backend::Backend;
use crate::runtime::ops;

/// Inverse frequencies of one head.
///
/// Heads are rotated by halves. Weights of models that rotate interleaved pairs are permuted at
/// load instead ([`Rope::halves_from_pairs`]): scores do not change when queries and keys are
/// permuted alike, and one code path serves both.
#[derive(Debug, Clone)]
pub struct Rope {
    inverse_frequencies: Vec<f32>,
    position_scale: f32,
    dtype: Dtype,
    /// Inverted frequencies for the fused kernel, where that is used.
    wavelengths: Option<Array>,
    heads: Heads,
}

/// What is rotated together.
#[derive(Debug, Clone, Copy)]
struct Heads {
    /// Heads of queries and keys, which are rotated.
    turning: usize,
    /// Heads of queries, keys and values.
    all: usize,
    /// Width of one head.
    dim: u32,
    /// Number of its dimensions that are rotated.
    rotary_dim: u32,
    /// Width that frequencies are spread over.
    base_dim: u32,
}

/// Rotation of each token of a pass.
#[derive(Debug, Clone)]
pub enum Rotation {
    /// Cosines and sines, each `[N, 1, head_dim / 2]`.
    Angles(Array, Array),
    /// Positions for the fused kernel, `[N * heads]`; 0 for value heads, which are not rotated.
    Positions(Array),
}

impl Rotation {
    /// The rotation of some tokens, of `of` in all.
    ///
    /// # Errors
    /// MLX refuses the indices.
    pub fn take(&self, tokens: &Array, of: i32) -> Result<Self, Exception> {
        Ok(match self {
            Rotation::Angles(cos, sin) => {
                Rotation::Angles(cos.take_axis(tokens, 0)?, sin.take_axis(tokens, 0)?)
            }
            Rotation::Positions(positions) => {
                let by_token = positions.reshape(&[of, -1])?;
                Rotation::Positions(by_token.take_axis(tokens, 0)?.flatten(None, None)?)
            }
        })
    }
}

impl Rope {
    /// The ropes of a model: those that its layers list, or else that of most layers, and one of layers with windows
    /// where they have their own. `factors` divide the frequencies one by one, where a file brings such a table.
    pub fn of_model(config: &DecoderConfig, factors: Option<&[f32]>, backend: &Backend) -> Vec<Self> {
        if !config.attention.layers.is_empty() {
            return Self::of_listed_layers(config, factors, backend);
        }
        let of_heads = |kv_heads: u32, dim: u32| Heads {
            turning: (config.num_attention_heads + kv_heads) as usize,
            all: (config.num_attention_heads + 2 * kv_heads) as usize,
            dim,
            rotary_dim: dim,
            base_dim: dim,
        };
        let heads = match &config.gemma4 {
            Some(gemma) => Heads {
                rotary_dim: gemma.global_rotary_dim,
                ..of_heads(gemma.global_kv_heads, gemma.global_head_dim)
            },
            // At load the dimensions that do not turn are put behind those that do.
            None => Heads {
                rotary_dim: config.rotary_dim,
                base_dim: config.rotary_dim,
                ..of_heads(config.num_key_value_heads, config.head_dim)
            },
        };
        let of_windows = config.window().and_then(|window| window.rope_theta);
        let all = Self::new(heads, config.rope_theta, config.rope_scaling, factors, backend);
        let own = of_windows.map(|theta| {
            let heads = of_heads(config.num_key_value_heads, config.head_dim);
            Self::new(heads, theta, RopeScaling::None, None, backend)
        });
        let of_lightning = config.layer_kinds.iter().find_map(|kind| {
            let LayerKind::Lightning(lightning) = kind else {
                return None;
            };
            // It is given only queries and keys, and only their dimensions that turn.
            let turning = 2 * lightning.heads as usize;
            let heads = Heads { turning, all: turning, ..of_heads(0, lightning.rotary_dim) };
            Some(Self::new(heads, config.rope_theta, RopeScaling::None, None, backend))
        });
        std::iter::once(all).chain(own).chain(of_lightning).collect()
    }

    /// The rope of an indexer, which rotates its heads as a layer's attention does.
    pub(crate) fn of_indexer(indexer: IndexerConfig, rope: RopeConfig, backend: &Backend) -> Self {
        let (count, rotary_dim) = (indexer.heads as usize, rope.rotary_dim);
        let heads = Heads { turning: count, all: count, dim: indexer.dim, rotary_dim, base_dim: rotary_dim };
        Self::new(heads, rope.theta, rope.scaling, None, backend)
    }

    fn of_listed_layers(config: &DecoderConfig, factors: Option<&[f32]>, backend: &Backend) -> Vec<Self> {
        let new = |(query_heads, rope): (u32, RopeConfig)| {
            let heads = Heads {
                turning: (query_heads + config.num_key_value_heads) as usize,
                all: (query_heads + 2 * config.num_key_value_heads) as usize,
                dim: config.head_dim,
                rotary_dim: rope.rotary_dim,
                base_dim: rope.rotary_dim,
            };
            Self::new(heads, rope.theta, rope.scaling, factors, backend)
        };
        config.attention.ropes().into_iter().map(new).collect()
    }

    /// The index of a layer's rope in [`Rope::of_model`]; `None` if it has no position embeddings.
    pub(crate) fn index_of_layer(config: &DecoderConfig, layer: u32) -> Option<usize> {
        let Some(own) = config.attention.layers.get(layer as usize) else {
            let window = config.layer_kind(layer).window();
            return Some(usize::from(window.is_some_and(|window| window.rope_theta.is_some())));
        };
        let own = (own.heads, own.rope?);
        config.attention.ropes().iter().position(|rope| *rope == own)
    }

    fn new(
        heads: Heads,
        theta: f32,
        scaling: RopeScaling,
        factors: Option<&[f32]>,
        backend: &Backend,
    ) -> Self {
        let half = heads.dim as usize / 2;
        let mut position_scale = 1.0;
        if let RopeScaling::Linear(factor) = scaling {
            position_scale = 1.0 / factor;
        }
        let inverse_frequencies: Vec<f32> = (0..half)
            .map(|i| {
                if 2 * i >= heads.rotary_dim as usize {
                    return 0.0;
                }
                let exponent = 2.0 * i as f64 / f64::from(heads.base_dim);
                let plain = f64::from(theta).powf(-exponent);
                let scaled = scale(plain, i, (heads.base_dim, theta), scaling);
                (scaled / factors.map_or(1.0, |factors| f64::from(factors[i]))) as f32
            })
            .collect();
        let wavelengths = backend.uses(FastPath::FusedRope).then(|| {
            let inverted = inverse_frequencies.iter().map(|frequency| 1.0 / frequency);
            Array::from_iter(inverted, &[half as i32])
        });
        Self { inverse_frequencies, position_scale, dtype: backend.dtype, wavelengths, heads }
    }

    /// The rotation of tokens at these positions.
    ///
    /// # Errors
    /// MLX refuses the conversion.
    pub fn rotation(&self, positions: &[u32], backend: &Backend) -> Result<Rotation, Exception> {
        if self.wavelengths.is_some() && backend.uses(FastPath::FusedRope) {
            let Heads { turning, all, .. } = self.heads;
            let of_token = |position: &u32| {
                std::iter::repeat_n(*position as i32, turning).chain(std::iter::repeat_n(0, all - turning))
            };
            let positions: Vec<i32> = positions.iter().flat_map(of_token).collect();
            return Ok(Rotation::Positions(Array::from_slice(&positions, &[positions.len() as i32])));
        }
        self.angles(positions.len(), |token, _| positions[token])
    }

    /// The rotation of tokens with positions in time, rows and columns (M-RoPE). Frequencies take the three axes in turn,
    /// until rows and columns have their `sections`.
    pub(crate) fn mrope_rotation(
        &self,
        positions: &[[u32; 3]],
        sections: [u32; 3],
    ) -> Result<Rotation, Exception> {
        let axis = |nth: usize| {
            if nth / 3 < sections[nth % 3] as usize { nth % 3 } else { 0 }
        };
        self.angles(positions.len(), |token, nth| positions[token][axis(nth)])
    }

    /// `position` takes the indexes of a token and of a frequency.
    fn angles(&self, tokens: usize, position: impl Fn(usize, usize) -> u32) -> Result<Rotation, Exception> {
        let mut cos = Vec::with_capacity(tokens * self.inverse_frequencies.len());
        let mut sin = Vec::with_capacity(cos.capacity());
        for token in 0..tokens {
            for (nth, frequency) in self.inverse_frequencies.iter().enumerate() {
                let angle = position(token, nth) as f32 * self.position_scale * frequency;
                cos.push(angle.cos());
                sin.push(angle.sin());
            }
        }
        let shape = [tokens as i32, 1, self.inverse_frequencies.len() as i32];
        let array = |values: &[f32]| Array::from_slice(values, &shape).as_dtype(self.dtype);
        Ok(Rotation::Angles(array(&cos)?, array(&sin)?))
    }

    /// Rotates the queries and keys of `[N, heads, head_dim]`; the values after them stay as they are. There may be queries
    /// alone.
    ///
    /// # Errors
    /// MLX refuses the shapes.
    pub fn rotate(&self, x: &Array, rotation: &Rotation) -> Result<Array, Exception> {
        let (n, all, dim) = (x.dim(0), x.dim(1), x.dim(2));
        let (cos, sin) = match rotation {
            Rotation::Angles(cos, sin) => (cos, sin),
            Rotation::Positions(positions) => {
                let x = x.reshape(&[n * all, 1, 1, dim])?;
                let scale = self.position_scale;
                let mut positions = positions.clone();
                if all < self.heads.all as i32 {
                    let by_token = positions.reshape(&[n, -1])?;
                    positions = ops::slice(&by_token, &[0, 0], &[n, all])?.flatten(None, None)?;
                }
                let turned = rope_dynamic(x, dim, false, None, scale, positions, self.wavelengths.as_ref())?;
                return turned.reshape(&[n, all, dim]);
            }
        };
        let heads = (self.heads.turning as i32).min(all);
        let a = ops::slice(x, &[0, 0, 0], &[n, heads, dim / 2])?;
        let b = ops::slice(x, &[0, 0, dim / 2], &[n, heads, dim])?;
        let turned_a = a.multiply(cos)?.subtract(b.multiply(sin)?)?;
        let turned_b = b.multiply(cos)?.add(a.multiply(sin)?)?;
        let turned = concatenate(&[turned_a, turned_b], -1)?;
        if heads == all {
            return Ok(turned);
        }
        let values = ops::slice(x, &[0, heads, 0], &[n, all, dim])?;
        concatenate(&[turned, values], 1)
    }

    /// Order of a projection's rows, or of one head's weights, that puts dimensions which rotate together half a head
    /// apart, where only the first `turning` rotate.
    pub fn halves_of_part(heads: u32, dim: u32, turning: u32) -> Array {
        let mut order = Vec::with_capacity((heads * dim) as usize);
        for first in (0..heads).map(|head| head * dim) {
            let (pairs, still) = (turning / 2, (dim - turning) / 2);
            order.extend(first..first + pairs);
            order.extend(first + turning..first + turning + still);
            order.extend(first + pairs..first + turning);
            order.extend(first + turning + still..first + dim);
        }
        Array::from_slice(&order, &[order.len() as i32])
    }

    /// The order of a projection's rows that turns interleaved pairs into halves, `[heads·dim]`.
    pub fn halves_from_pairs(heads: u32, dim: u32) -> Array {
        let mut order = Vec::with_capacity((heads * dim) as usize);
        for head in 0..heads {
            for parity in 0..2 {
                order.extend((0..dim / 2).map(|i| (head * dim + 2 * i + parity) as i32));
            }
        }
        Array::from_slice(&order, &[order.len() as i32])
    }
}

/// The `nth` frequency of heads with this width and base, stretched as in the models' reference code.
fn scale(frequency: f64, nth: usize, (dim, theta): (u32, f32), scaling: RopeScaling) -> f64 {
    match scaling {
        RopeScaling::None | RopeScaling::Linear(_) => frequency,
        RopeScaling::Llama3 { factor, low_freq_factor, high_freq_factor, original_context } => {
            let [factor, low, high, context] =
                [factor, low_freq_factor, high_freq_factor, original_context].map(f64::from);
            let wavelength = 2.0 * PI / frequency;
            if wavelength < context / high {
                frequency
            } else if wavelength > context / low {
                frequency / factor
            } else {
                let smooth = (context / wavelength - low) / (high - low);
                (1.0 - smooth) * frequency / factor + smooth * frequency
            }
        }
        RopeScaling::Yarn { factor, beta_fast, beta_slow, original_context, is_rounded, .. } => {
            let (dim, theta) = (f64::from(dim), f64::from(theta));
            let nth_with_turns = |turns: f32| {
                let wavelength = f64::from(original_context) / (f64::from(turns) * 2.0 * PI);
                dim * wavelength.ln() / (2.0 * theta.ln())
            };
            let (mut first, mut last) = (nth_with_turns(beta_fast), nth_with_turns(beta_slow));
            if is_rounded {
                (first, last) = (first.floor(), last.ceil());
            }
            let (first, last) = (first.max(0.0), last.min(dim - 1.0));
            let ramp = (nth as f64 - first) / (last - first).max(0.001);
            let divided = ramp.clamp(0.0, 1.0);
            frequency * (1.0 - divided + divided / f64::from(factor))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As in gpt-oss: its file says that the ramp is not rounded. The values are those of transformers' formula.
    #[test]
    fn yarn_ramp_is_rounded_unless_disabled() {
        for (is_rounded, expected) in [(true, 0.1281), (false, 0.0727)] {
            let scaling = RopeScaling::Yarn {
                factor: 32.0,
                beta_fast: 32.0,
                beta_slow: 1.0,
                original_context: 4096.0,
                magnitude: 1.0,
                is_rounded,
            };
            let kept = scale(1.0, 17, (64, 150_000.0), scaling);
            assert!((kept - expected).abs() < 0.002, "{kept}");
        }
    }
}
