//! Weights of latent attention, in the makers' layout and in MLX's.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::quantize;
use pomona_store::quantization::Mode;
use pomona_store::{LatentConfig, Packing, RopeScaling};

use super::{LoadError, Source, check_shape, permuted, shape_error};
use crate::blocks::Linear;
use crate::blocks::linear::{Joined, Weight};
use crate::blocks::quantized::{Quantized, products};
use crate::layers::latent_attention::{LatentAttention, Projections};
use crate::runtime::ops;

impl Source {
    pub(super) fn latent_attention(
        &mut self,
        path: &str,
        config: LatentConfig,
    ) -> Result<LatentAttention, LoadError> {
        let (heads, hidden) = (self.config.num_attention_heads, self.config.hidden_size);
        let of = |part: &str| format!("{path}.{part}");
        let widths = [config.nope_dim, config.rope_dim];
        let (first, queries) = match config.query_rank {
            Some(rank) => {
                let norm = self.norm(&of("q_a_layernorm.weight"), rank)?;
                let projection = self.rotary_linear(&of("q_b_proj"), heads, widths, rank)?;
                (self.linear(&of("q_a_proj"), rank, hidden)?, Some((norm, projection)))
            }
            None => (self.rotary_linear(&of("q_proj"), heads, widths, hidden)?, None),
        };
        let entries =
            self.rotary_linear(&of("kv_a_proj_with_mqa"), 1, [config.rank, config.rope_dim], hidden)?;
        let mut input = vec![first, entries];
        if config.has_gate {
            input.push(self.linear(&of("g_proj"), heads, hidden)?);
        }
        let projections = if self.tensors.contains_key(&of("kv_b_proj.weight")) {
            self.split_projections(&of("kv_b_proj"), &config)?
        } else {
            Projections {
                keys: self.head_matrices(&of("embed_q"), config.rank, config.nope_dim)?,
                values: self.head_matrices(&of("unembed_out"), config.value_dim, config.rank)?,
            }
        };
        Ok(LatentAttention {
            config,
            heads: heads as i32,
            scale: self.config.attention_scale,
            rope_scale: match self.config.rope_scaling {
                RopeScaling::Yarn { magnitude, .. } => {
                    Some(Array::from_f32(magnitude * magnitude).as_dtype(self.backend.dtype)?)
                }
                _ => None,
            },
            norm_eps: self.config.rms_norm_eps,
            input: Joined::new(input, self.backend.dtype)?,
            queries,
            latent_norm: self.norm(&of("kv_a_layernorm.weight"), config.rank)?,
            projections,
            out: self.linear(&of("o_proj"), hidden, heads * config.value_dim)?,
        })
    }

    /// A projection whose heads end in `turning` rotary dimensions. Interleaved pairs of those become halves.
    fn rotary_linear(
        &mut self,
        path: &str,
        heads: u32,
        [still, turning]: [u32; 2],
        input: u32,
    ) -> Result<Linear, LoadError> {
        let width = still + turning;
        let linear = self.linear(path, heads * width, input)?;
        if !self.config.rope_traditional {
            return Ok(linear);
        }
        let mut order = Vec::with_capacity((heads * width) as usize);
        for first in (0..heads).map(|head| head * width) {
            order.extend(first..first + still);
            for parity in 0..2 {
                order.extend((first + still + parity..first + width).step_by(2));
            }
        }
        let order = Array::from_slice(&order, &[order.len() as i32]);
        Ok(permuted(&linear, &order)?)
    }

    /// A matrix for each head, `[heads, out, input]`.
    fn head_matrices(&mut self, path: &str, out: u32, input: u32) -> Result<Weight, LoadError> {
        let heads = self.config.num_attention_heads;
        let want = [heads as i32, out as i32];
        for name in ["weight", "scales", "biases"].map(|part| format!("{path}.{part}")) {
            if let Some(tensor) = self.tensors.get_mut(&name) {
                if tensor.ndim() != 3 || tensor.shape()[..2] != want {
                    return Err(shape_error(&name, tensor.shape(), &want));
                }
                *tensor = tensor.flatten(0, 1)?;
            }
        }
        Ok(self.weight(path, heads * out, input)?.split(want[0])?)
    }

    /// The makers save one matrix that gives each head's key and then its value.
    fn split_projections(&mut self, path: &str, config: &LatentConfig) -> Result<Projections, LoadError> {
        let heads = self.config.num_attention_heads;
        let (rows, name) = (heads * (config.nope_dim + config.value_dim), format!("{path}.weight"));
        let packing = self.config.quantization.as_ref().and_then(|all| all.of(path));
        let packing = packing.filter(|_| self.tensors.contains_key(&format!("{path}.scales")));
        let mut both = self.take(&name)?;
        if let Some(packing) = packing {
            both = products::dequantize(&self.quantized(path, both, packing, rows, config.rank)?)?;
        }
        check_shape(&name, both.shape(), &[rows as i32, config.rank as i32])?;
        let both = both.reshape(&[heads as i32, -1, config.rank as i32])?;
        let [keys, values] = ops::split(&both, 1, config.nope_dim as i32)?;
        Ok(Projections {
            keys: self.packed_again(&keys.swap_axes(1, 2)?.contiguous()?, packing)?,
            values: self.packed_again(&values.contiguous()?, packing)?,
        })
    }

    /// Quantises matrices along their last axis, as mlx-lm does at load. Those that it cannot quantise stay dense.
    fn packed_again(&self, matrices: &Array, packing: Option<Packing>) -> Result<Weight, Exception> {
        let fits = |packing: &Packing| {
            let has_kernels = packing.mode == Mode::Affine && matches!(packing.group_size, 32 | 64 | 128);
            has_kernels && (matrices.dim(-1) as u32).is_multiple_of(packing.group_size)
        };
        let Some(packing) = packing.filter(fits) else {
            return Ok(Weight::Dense(self.backend.widen(&matrices.as_dtype(self.backend.dtype)?)?));
        };
        let (weight, scales, biases) = quantize(matrices, packing.group_size as i32, packing.bits as i32)?;
        let quantized = Quantized { weight, scales, biases: Some(biases), packing };
        Weight::of_quantized(quantized, &self.backend)
    }
}
