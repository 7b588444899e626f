//! Options of attention that differ between families, or between the layers of one model.

use serde_json::Value;

use super::{DecoderConfig, RopeScaling, rope};
use crate::config_error::ConfigError;

/// The default is attention without a gate of its own, and with the model's common heads and rope.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AttentionConfig {
    /// One for each hidden layer, in place of the common fields; or empty.
    pub layers: Vec<LayerAttention>,
    pub gate: Option<OutputGate>,
    /// Whether each head of queries and keys is normalised without weights.
    pub has_weightless_qk_norm: bool,
}

/// Query heads and rope of one layer.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LayerAttention {
    pub heads: u32,
    /// `None` in a layer without position embeddings (NoPE).
    pub rope: Option<RopeConfig>,
}

/// A rotary position embedding. YaRN's magnitude applies to the rotated dimensions only. It is folded into the
/// norm of queries, which the family must have, and not into [`DecoderConfig::attention_scale`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RopeConfig {
    /// Base of the frequencies.
    pub theta: f32,
    pub scaling: RopeScaling,
    /// Number of a head's first dimensions that are rotated.
    pub rotary_dim: u32,
}

/// A gate on the output of attention, computed from the layer's input by `gate_proj`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputGate {
    /// A sigmoid for each number.
    Sigmoid,
    /// A softplus for each number.
    Softplus,
    /// A softplus for each head.
    SoftplusByHead,
}

impl RopeConfig {
    /// Reads one set of `rope_parameters`. `theta` and `rotary_factor` apply where it has none.
    pub(super) fn parse(
        parameters: Option<&Value>,
        theta: f32,
        rotary_factor: f32,
        head_dim: u32,
    ) -> Result<Self, ConfigError> {
        let number = |name: &str| Some(parameters?.get(name)?.as_f64()? as f32);
        let mut scaling = parameters.map_or(Ok(RopeScaling::None), rope::scaling)?;
        if let (RopeScaling::Yarn { magnitude, .. }, Some(factor)) =
            (&mut scaling, number("attention_factor"))
        {
            *magnitude = positive("attention_factor", factor)?;
        }
        let rotary_dim = (head_dim as f32 * number("partial_rotary_factor").unwrap_or(rotary_factor)) as u32;
        if !rotary_dim.is_multiple_of(2) || !(2..=head_dim).contains(&rotary_dim) {
            return Err("partial_rotary_factor must give an even number of rotary dimensions".into());
        }
        Ok(Self {
            theta: positive("rope_theta", number("rope_theta").unwrap_or(theta))?,
            scaling,
            rotary_dim,
        })
    }

    /// As [`Self::parse`], for a family that rotates whole heads.
    pub(super) fn of_whole_heads(
        parameters: Option<&Value>,
        config: &DecoderConfig,
    ) -> Result<Self, ConfigError> {
        if config.rotary_dim == config.head_dim {
            Self::parse(parameters, config.rope_theta, 1.0, config.head_dim)
        } else {
            Err(ConfigError::Unsupported("partial_rotary_factor is not supported in this family".into()))
        }
    }
}

impl AttentionConfig {
    /// Attention without position embeddings in any layer.
    pub fn without_rope(config: &DecoderConfig) -> Self {
        Self::with_ropes(config, |_| None)
    }

    /// Attention with the common heads, and the rope that `of_layer` gives.
    pub(super) fn with_ropes(config: &DecoderConfig, of_layer: impl Fn(usize) -> Option<RopeConfig>) -> Self {
        let layer =
            |layer: usize| LayerAttention { heads: config.num_attention_heads, rope: of_layer(layer) };
        Self { layers: (0..config.layer_kinds.len()).map(layer).collect(), ..Self::default() }
    }

    /// The distinct pairs of query heads and rope in [`Self::layers`].
    pub fn ropes(&self) -> Vec<(u32, RopeConfig)> {
        let mut ropes = Vec::new();
        for layer in &self.layers {
            let new = layer.rope.map(|rope| (layer.heads, rope));
            let new = new.filter(|new| !ropes.contains(new));
            ropes.extend(new);
        }
        ropes
    }
}

impl DecoderConfig {
    /// Number of query heads in a layer.
    pub fn query_heads(&self, layer: u32) -> u32 {
        let own = self.attention.layers.get(layer as usize);
        own.map_or(self.num_attention_heads, |own| own.heads)
    }
}

pub(super) fn positive(name: &str, value: f32) -> Result<f32, String> {
    if value.is_finite() && value > 0.0 {
        Ok(value)
    } else {
        Err(format!("{name} is {value}, expected a positive number"))
    }
}

/// Checks that the list under the key `name` has one entry for each layer.
pub(super) fn check_length<T>(name: &str, list: &[T], config: &DecoderConfig) -> Result<(), String> {
    let layers = config.num_hidden_layers;
    if list.len() == layers as usize {
        Ok(())
    } else {
        Err(format!(
            "{name} names {} layers of {layers}: it needs one entry for each of num_hidden_layers",
            list.len()
        ))
    }
}
