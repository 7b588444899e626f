//! Weights of attention, and of the layers in its place.

use mlx_rs::{Array, Dtype};
use pomona_store::config::{DeltaConfig, LayerKind};

use super::{LoadError, Source, check_shape, permuted, shape_error};
use crate::blocks::linear::Joined;
use crate::blocks::{Linear, Rope};
use crate::conv::ShortConv;
use crate::decoder::Mixer;
use crate::delta::{GatedDelta, Recurrence};
use crate::self_attention::{SelfAttention, Values};

impl Source {
    /// Loads what mixes the tokens in the layer at `layer_path`.
    pub(super) fn mixer(&mut self, layer_path: &str, layer: u32) -> Result<Mixer, LoadError> {
        let kind = self.config.layer_kind(layer);
        let path = format!("{layer_path}.{}", kind.module());
        Ok(match kind {
            LayerKind::FullAttention | LayerKind::WindowAttention(_) => {
                Mixer::Attention(Box::new(self.attention(&path, layer)?))
            }
            LayerKind::Delta(config) => Mixer::Delta(Box::new(self.delta(&path, config)?)),
            LayerKind::Conv { kernel } => Mixer::Conv(Box::new(self.short_conv(&path, kernel)?)),
        })
    }

    fn attention(&mut self, path: &str, layer: u32) -> Result<SelfAttention, LoadError> {
        let config = self.config.clone();
        let kept = config.keys_and_values(layer);
        let (heads, kv_heads, dim) = (config.num_attention_heads, kept.heads, kept.dim);
        let hidden = config.hidden_size;
        let of = |part: &str| format!("{path}.{part}");
        let values = match &config.gemma4 {
            None => Values::Own,
            Some(_) if kept.layer != layer => Values::Shared,
            Some(gemma) if gemma.keys_are_values && !config.has_window(layer) => Values::Keys,
            Some(_) => Values::Normalised,
        };
        let (mut q, gate) = self.queries_and_gate(&of("q_proj"), dim)?;
        let mut k = match values {
            Values::Shared => None,
            _ => Some(self.linear(&of("k_proj"), kv_heads * dim, hidden)?),
        };
        let v = match values {
            Values::Shared | Values::Keys => None,
            _ => Some(self.linear(&of("v_proj"), kv_heads * dim, hidden)?),
        };
        let mut qk_norm = match config.qk_norm {
            true => {
                let width = |heads| if config.qk_norm_of_all { heads * dim } else { dim };
                let of_queries = self.norm(&of("q_norm.weight"), width(heads))?;
                let of_keys = match values {
                    Values::Shared => of_queries.clone(),
                    _ => self.norm(&of("k_norm.weight"), width(kv_heads))?,
                };
                Some([of_queries, of_keys])
            }
            false => None,
        };
        let order = |heads| match config.rotary_dim {
            _ if config.rope_traditional => Some(Rope::halves_from_pairs(heads, dim)),
            turning if turning < config.head_dim => Some(Rope::halves_of_part(heads, dim, turning)),
            _ => None,
        };
        if let (Some(of_queries), Some(of_keys), Some(of_head)) = (order(heads), order(kv_heads), order(1)) {
            q = permuted(&q, &of_queries)?;
            k = k.map(|k| permuted(&k, &of_keys)).transpose()?;
            let orders = match config.qk_norm_of_all {
                true => [&of_queries, &of_keys],
                false => [&of_head; 2],
            };
            for (norm, order) in qk_norm.iter_mut().flatten().zip(orders) {
                *norm = norm.take_axis(order, 0)?;
            }
        }
        let parts = [Some(q), k, v].into_iter().flatten().collect();
        Ok(SelfAttention {
            heads: heads as i32,
            kept,
            scale: config.attention_scale,
            norm_eps: config.rms_norm_eps,
            qkv: Joined::new(parts, self.backend.dtype)?,
            qk_norm,
            values,
            sinks: match config.has_sinks {
                true => Some(self.vector(&of("sinks"), heads)?),
                false => None,
            },
            gate,
            out: self.linear(&of("o_proj"), hidden, heads * dim)?,
            has_window: config.has_window(layer),
        })
    }

    /// Loads the query projection, and splits off the output gate if the model has one.
    fn queries_and_gate(&mut self, path: &str, dim: u32) -> Result<(Linear, Option<Linear>), LoadError> {
        let (heads, hidden) = (self.config.num_attention_heads, self.config.hidden_size);
        if !self.config.has_output_gate {
            return Ok((self.linear(path, heads * dim, hidden)?, None));
        }
        // In each head the query comes first, then the gate.
        let both = self.linear(path, 2 * heads * dim, hidden)?;
        let rows = |from: u32| {
            let of_head = |head: u32| (2 * head + from) * dim..(2 * head + from + 1) * dim;
            let rows: Vec<u32> = (0..heads).flat_map(of_head).collect();
            permuted(&both, &Array::from_slice(&rows, &[rows.len() as i32]))
        };
        Ok((rows(0)?, Some(rows(1)?)))
    }

    fn delta(&mut self, path: &str, config: DeltaConfig) -> Result<GatedDelta, LoadError> {
        let hidden = self.config.hidden_size;
        let of = |part: &str| format!("{path}.{part}");
        let (heads, values) = (config.value_heads, config.value_heads * config.value_dim);
        let channels = config.channels();
        let input = if self.tensors.contains_key(&of("in_proj_qkvz.weight")) {
            let qkvz = self.linear(&of("in_proj_qkvz"), channels + values, hidden)?;
            let ba = self.linear(&of("in_proj_ba"), 2 * heads, hidden)?;
            let shared = heads / config.key_heads;
            let (key, value) = (config.key_dim, shared * config.value_dim);
            [
                by_part(&qkvz, config.key_heads, &[key, key, value, value])?,
                by_part(&ba, config.key_heads, &[shared, shared])?,
            ]
            .to_vec()
        } else {
            vec![
                self.linear(&of("in_proj_qkv"), channels, hidden)?,
                self.linear(&of("in_proj_z"), values, hidden)?,
                self.linear(&of("in_proj_b"), heads, hidden)?,
                self.linear(&of("in_proj_a"), heads, hidden)?,
            ]
        };
        let conv = self.convolution(&of("conv1d.weight"), channels, config.kernel)?;
        let log_rates = self.take(&of("A_log"))?;
        // The kernel would read past a shorter one.
        check_shape(&of("A_log"), log_rates.shape(), &[heads as i32])?;
        let decay = log_rates.as_dtype(Dtype::Float32)?.exp()?.negative()?;
        let decay_bias = self.vector(&of("dt_bias"), heads)?.as_dtype(Dtype::Float32)?;
        let norm = self.vector(&of("norm.weight"), config.value_dim)?;
        let mut delta = GatedDelta {
            input: Joined::new(input, self.backend.dtype)?,
            conv,
            recurrence: Recurrence::new(config, decay, decay_bias),
            norm,
            norm_eps: self.config.rms_norm_eps,
            out: self.linear(&of("out_proj"), hidden, values)?,
        };
        if self.reads {
            // The check must meet the weights as steps will: evaluated.
            self.finish_part(delta.arrays())?;
            delta.fuse(&self.delta_kernel, &self.config, &self.backend);
        }
        Ok(delta)
    }

    fn short_conv(&mut self, path: &str, kernel: u32) -> Result<ShortConv, LoadError> {
        let hidden = self.config.hidden_size;
        Ok(ShortConv {
            input: self.linear(&format!("{path}.in_proj"), 3 * hidden, hidden)?,
            weights: self.convolution(&format!("{path}.conv1d.weight"), hidden, kernel)?,
            out: self.linear(&format!("{path}.out_proj"), hidden, hidden)?,
        })
    }

    /// Weights of a convolution of each channel by itself, as `[kernel, channels]`.
    fn convolution(&mut self, name: &str, channels: u32, kernel: u32) -> Result<Array, LoadError> {
        let (channels, kernel) = (channels as i32, kernel as i32);
        let weights = self.take(name)?;
        if weights.size() as i32 != channels * kernel || weights.dim(0) != channels {
            return Err(shape_error(name, weights.shape(), &[channels, kernel, 1]));
        }
        let weights = weights.reshape(&[channels, kernel])?.t().contiguous()?;
        Ok(weights.as_dtype(self.backend.dtype)?)
    }
}

/// Rows that lie head by head, each with parts of these heights, put part by part.
fn by_part(linear: &Linear, heads: u32, parts: &[u32]) -> Result<Linear, LoadError> {
    let height: u32 = parts.iter().sum();
    let mut rows = Vec::with_capacity((heads * height) as usize);
    let mut first = 0;
    for part in parts {
        rows.extend((0..heads).flat_map(|head| head * height + first..head * height + first + part));
        first += part;
    }
    Ok(permuted(linear, &Array::from_slice(&rows, &[rows.len() as i32]))?)
}
