//! Weights of the layers with linear attention.

use mlx_rs::ops::concatenate;
use mlx_rs::{Array, Dtype};
use pomona_store::config::{ChannelDeltaConfig, LightningConfig, MambaConfig};

use super::{LoadError, Source, check_shape};
use crate::blocks::linear::Joined;
use crate::layers::linear_attention::{ChannelDelta, Lightning, Mamba};

impl Source {
    pub(super) fn channel_delta(
        &mut self,
        path: &str,
        config: ChannelDeltaConfig,
    ) -> Result<ChannelDelta, LoadError> {
        let (hidden, width) = (self.config.hidden_size, config.width());
        let of = |part: &str| format!("{path}.{part}");
        let mut input = Vec::new();
        for name in ["q_proj", "k_proj", "v_proj", "g_proj", "f_proj"] {
            input.push(self.linear(&of(name), width, hidden)?);
        }
        input.push(self.linear(&of("b_proj"), config.heads, hidden)?);
        let mut conv = Vec::new();
        for name in ["q_conv1d.weight", "k_conv1d.weight", "v_conv1d.weight"] {
            conv.push(self.convolution(&of(name), width, config.kernel)?);
        }
        Ok(ChannelDelta {
            config,
            input: Joined::new(input, self.backend.dtype)?,
            conv: concatenate(&conv, 1)?,
            decay_bias: self.by_head(&of("dt_bias"), config.heads, config.dim)?,
            decay_slope: self.by_head(&of("A_log"), config.heads, 1)?.exp()?,
            norm: self.vector(&of("o_norm.weight"), config.dim)?,
            norm_eps: self.config.rms_norm_eps,
            out: self.linear(&of("o_proj"), hidden, width)?,
        })
    }

    pub(super) fn mamba(&mut self, path: &str, config: MambaConfig) -> Result<Mamba, LoadError> {
        let (hidden, width, channels) = (self.config.hidden_size, config.width(), config.channels());
        let of = |part: &str| format!("{path}.{part}");
        Ok(Mamba {
            config,
            input: self.linear(&of("in_proj"), width + channels + config.heads, hidden)?,
            conv: self.convolution(&of("conv1d.weight"), channels, config.kernel)?,
            conv_bias: if self.tensors.contains_key(&of("conv1d.bias")) {
                Some(self.vector(&of("conv1d.bias"), channels)?)
            } else {
                None
            },
            decay: self.by_head(&of("A_log"), config.heads, 1)?.exp()?.negative()?,
            time_step_bias: self.by_head(&of("dt_bias"), config.heads, 1)?,
            skip: self.by_head(&of("D"), config.heads, 1)?,
            norm: self.vector(&of("norm.weight"), width)?,
            norm_eps: self.config.rms_norm_eps,
            out: self.linear(&of("out_proj"), hidden, width)?,
        })
    }

    pub(super) fn lightning(
        &mut self,
        path: &str,
        config: LightningConfig,
        layer: u32,
    ) -> Result<Lightning, LoadError> {
        let (hidden, width) = (self.config.hidden_size, config.width());
        let of = |part: &str| format!("{path}.{part}");
        let input = vec![
            self.linear(&of("query_key_value"), 3 * width, hidden)?,
            self.linear(&of("g_proj"), width, hidden)?,
        ];
        Ok(Lightning {
            config,
            input: Joined::new(input, self.backend.dtype)?,
            qk_norm: if config.has_qk_norm {
                Some([
                    self.vector(&of("query_layernorm.weight"), config.dim)?,
                    self.vector(&of("key_layernorm.weight"), config.dim)?,
                ])
            } else {
                None
            },
            log_decay: Lightning::log_decay(config.heads, layer, self.config.num_hidden_layers),
            norm: self.vector(&of("g_norm.weight"), width)?,
            norm_eps: self.config.rms_norm_eps,
            out: self.linear(&of("o_proj"), hidden, width)?,
        })
    }

    /// A vector as `[heads, width]` in f32, without being rounded to the back end's type on the way.
    fn by_head(&mut self, name: &str, heads: u32, width: u32) -> Result<Array, LoadError> {
        let vector = self.take(name)?;
        check_shape(name, vector.shape(), &[(heads * width) as i32])?;
        let wide = vector.as_dtype(Dtype::Float32)?;
        Ok(wide.reshape(&[heads as i32, width as i32])?)
    }
}
