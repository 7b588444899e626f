//! Weights of attention, and of the layers in its place.

use mlx_rs::transforms::eval;
use mlx_rs::{Array, Dtype};
use pomona_store::config::{DeltaConfig, LayerKind};

use super::{LoadError, Source, check_shape, permuted, shape_error};
use crate::blocks::Linear;
use crate::blocks::linear::Joined;
use crate::layers::conv::ShortConv;
use crate::layers::delta::{GatedDelta, Recurrence};
use crate::layers::linear_attention::LinearAttention;
use crate::models::decoder::Mixer;

impl Source {
    /// Loads what mixes the tokens in the layer at `layer_path`.
    pub(super) fn mixer(&mut self, layer_path: &str, layer: u32) -> Result<Mixer, LoadError> {
        let kind = self.config.layer_kind(layer);
        let path = format!("{layer_path}.{}", kind.module());
        let linear = |layer: LinearAttention| Mixer::Linear(Box::new(layer));
        Ok(match kind {
            LayerKind::FullAttention | LayerKind::WindowAttention(_) => {
                Mixer::Attention(Box::new(self.attention(&path, layer)?))
            }
            LayerKind::Latent(config) => Mixer::Latent(Box::new(self.latent_attention(&path, config)?)),
            LayerKind::Delta(config) => Mixer::Delta(Box::new(self.delta(&path, config)?)),
            LayerKind::Conv { kernel } => Mixer::Conv(Box::new(self.short_conv(&path, kernel)?)),
            LayerKind::ChannelDelta(config) => {
                linear(LinearAttention::ChannelDelta(self.channel_delta(&path, config)?))
            }
            LayerKind::Mamba(config) => linear(LinearAttention::Mamba(self.mamba(&path, config)?)),
            LayerKind::Lightning(config) => {
                linear(LinearAttention::Lightning(self.lightning(&path, config, layer)?))
            }
            LayerKind::MlpOnly => Mixer::Absent,
        })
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
            eval(delta.arrays())?;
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
    pub(super) fn convolution(&mut self, name: &str, channels: u32, kernel: u32) -> Result<Array, LoadError> {
        let (channels, kernel) = (channels as i32, kernel as i32);
        let weights = self.take(name)?;
        if weights.size() as i32 != channels * kernel || weights.dim(0) != channels {
            return Err(shape_error(name, weights.shape(), &[channels, kernel, 1]));
        }

        // A GPU's kernel reads them by channel, and the plain operations of a CPU by token.
        let weights = weights.reshape(&[channels, kernel])?.as_dtype(self.backend.dtype)?.t();
        Ok(if self.backend.is_gpu() { weights } else { weights.contiguous()? })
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
