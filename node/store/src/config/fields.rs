//! The fields of `config.json` that families share, read as Llama has them. A family replaces what differs.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{AttentionConfig, BidirectionalLayers, DecoderConfig, NormsConfig, RopeScaling, images, rope};
use crate::config_error::ConfigError;
use crate::layers::{self, Activation, Raw};
use crate::names::TensorNames;
use crate::quantization::Quantization;

/// The key that keeps a text section's own `eos_token_id`, which the outer one replaces.
pub(super) const TEXT_END_TOKENS: &str = "_text_eos_token_id";

/// The part for text of a `config.json`.
pub(super) struct Fields<'a> {
    /// With the `model_type` that the file names.
    pub(super) json: &'a Value,
    pub(super) raw: &'a Raw,
    pub(super) tensor_names: TensorNames,
}

impl Fields<'_> {
    /// Llama: full attention and a dense MLP in every layer.
    pub(super) fn decoder(&self) -> Result<DecoderConfig, ConfigError> {
        let raw = self.raw;
        let rope_scaling = self.rope().map_or(Ok(RopeScaling::None), rope::scaling)?;
        let foreign_quantization = raw.quantization_config.as_ref();
        let quant_method = foreign_quantization.and_then(|value| value.get("quant_method")?.as_str());
        let mlp_width = raw.block_ff_dim.or(raw.intermediate_size).or(raw.moe_intermediate_size);
        let scalar = raw.query_pre_attn_scalar.unwrap_or(self.head_dim() as f32);
        Ok(DecoderConfig {
            hidden_size: raw.hidden_size,
            intermediate_size: mlp_width.ok_or("intermediate_size is missing")?,
            num_hidden_layers: raw.num_hidden_layers,
            num_attention_heads: raw.num_attention_heads,
            num_key_value_heads: raw.num_key_value_heads.unwrap_or(raw.num_attention_heads),
            head_dim: self.head_dim(),
            vocab_size: raw.vocab_size,
            context: self.context_within_window(rope_scaling, raw.use_sliding_window.unwrap_or(true)),
            rms_norm_eps: raw.rms_norm_eps.or(raw.norm_eps).ok_or("rms_norm_eps is missing")?,
            rope_theta: self.rope_theta(1e4),
            rope_traditional: raw.rope_traditional,
            rope_scaling,
            mrope_sections: images::mrope_sections(self.json, self.rope()),
            bidirectional_images: BidirectionalLayers::None,
            pad_token_id: images::pad_token_id(self.json, raw.vocab_size),
            tie_word_embeddings: raw.tie_word_embeddings,
            qk_norm: false,
            qk_norm_of_all: false,
            long_scores: None,
            layer_kinds: layers::with_full_attention(raw),
            mtp_layers: raw.num_nextn_predict_layers.unwrap_or(0).min(64),
            supports_mtp_head: false,
            has_mtp_head: false,
            attention_scale: attention_scale(scalar.powf(-0.5), rope_scaling),
            has_sinks: false,
            activation: Activation::Silu,
            is_gemma: false,
            gemma4: None,
            embedding_scale: 1.0,
            residual_scale: 1.0,
            logit_scale: 1.0,
            softcap: None,
            rotary_dim: self.rotary_dim(1.0),
            has_output_gate: false,
            has_single_blocks: false,
            attention: AttentionConfig::default(),
            norms: NormsConfig::default(),
            streams: None,
            indexer: None,
            ngrams: None,
            experts: None,
            quantization: Quantization::parse(raw.quantization.as_ref(), quant_method, self.tensor_names)?,
            hadamard_blocks: BTreeMap::new(),
            quant_method: quant_method.map(str::to_owned),
            eos_token_ids: token_ids(raw.eos_token_id.as_ref()),
            tensor_names: self.tensor_names,
        })
    }

    /// As [`Self::decoder`], but `layer_types` may name only kinds of attention.
    pub(super) fn decoder_of_attention(&self) -> Result<DecoderConfig, ConfigError> {
        layers::of_layers(self.raw, "sliding_attention", 1)?;
        self.decoder()
    }

    /// As [`Self::decoder`], with sliding windows by `layer_types` or `sliding_window_pattern`.
    pub(super) fn decoder_with_windows(&self) -> Result<DecoderConfig, ConfigError> {
        let of_windows = self.rope_section().and_then(|all| all.get("sliding_attention"));
        let layer_kinds = layers::with_windows(self.raw, rope::theta(of_windows))?;
        let usual = self.decoder()?;
        Ok(DecoderConfig { layer_kinds, context: self.context(usual.rope_scaling), ..usual })
    }

    /// As [`Self::decoder`], with sliding windows in the layers that `layer_types` names, if any.
    pub(super) fn decoder_with_listed_windows(&self) -> Result<DecoderConfig, ConfigError> {
        if layers::of_layers(self.raw, "sliding_attention", 1)?.contains(&true) {
            return self.decoder_with_windows();
        }
        let usual = self.decoder()?;
        Ok(DecoderConfig { context: self.context(usual.rope_scaling), ..usual })
    }

    /// Reads the keys that only one family has.
    pub(super) fn own<T: DeserializeOwned>(&self) -> Result<T, String> {
        T::deserialize(self.json).map_err(|error| error.to_string())
    }

    pub(super) fn head_dim(&self) -> u32 {
        let heads = self.raw.num_attention_heads.max(1);
        self.raw.head_dim.unwrap_or(self.raw.hidden_size / heads)
    }

    pub(super) fn context(&self, scaling: RopeScaling) -> u32 {
        let named = self.raw.max_position_embeddings.unwrap_or(2048);
        match scaling {
            // Files may still name the context from before it was stretched.
            RopeScaling::Yarn { factor, original_context, .. } => {
                named.max((factor * original_context) as u32)
            }
            _ => named,
        }
    }

    /// Families without window layers run with full attention, which is equivalent only within one window.
    pub(super) fn context_within_window(&self, scaling: RopeScaling, uses_window: bool) -> u32 {
        let window = self.raw.sliding_window.filter(|_| uses_window);
        self.context(scaling).min(window.unwrap_or(u32::MAX))
    }

    /// Returns the RoPE parameters, which are either one set or a set per layer type.
    pub(super) fn rope_section(&self) -> Option<&Value> {
        self.raw.rope_parameters.as_ref().or(self.raw.rope_scaling.as_ref())
    }

    /// Returns the RoPE parameters of the layers with full attention.
    pub(super) fn rope(&self) -> Option<&Value> {
        self.rope_section().map(|all| all.get("full_attention").unwrap_or(all))
    }

    pub(super) fn rope_theta(&self, default: f32) -> f32 {
        rope::theta(self.rope()).or(self.raw.rope_theta).unwrap_or(default)
    }

    /// Returns the fraction of a head's dimensions that are rotated.
    pub(super) fn rotary_factor(&self, default: f32) -> f32 {
        self.rope()
            .and_then(|rope| rope.get("partial_rotary_factor")?.as_f64())
            .map(|factor| factor as f32)
            .or(self.raw.partial_rotary_factor)
            .unwrap_or(default)
    }

    pub(super) fn rotary_dim(&self, default_factor: f32) -> u32 {
        (self.head_dim() as f32 * self.rotary_factor(default_factor)) as u32
    }
}

/// A family's factor of the scores, with YaRN's factor of queries and keys.
pub(super) fn attention_scale(scale: f32, scaling: RopeScaling) -> f32 {
    match scaling {
        RopeScaling::Yarn { magnitude, .. } => scale * (magnitude * magnitude),
        _ => scale,
    }
}

/// Adds the keys that `json` lacks.
pub(super) fn set_defaults(json: &mut Value, defaults: Value) {
    if let (Value::Object(json), Value::Object(defaults)) = (json, defaults) {
        for (key, value) in defaults {
            json.entry(key).or_insert(value);
        }
    }
}

/// Gives the shared key `to` the value of a family's own key `from`, unless that is absent or null.
pub(super) fn copy_key(json: &mut Value, from: &str, to: &str) {
    if let Value::Object(json) = json
        && let Some(value) = json.get(from).filter(|value| !value.is_null()).cloned()
    {
        json.insert(to.to_owned(), value);
    }
}

pub(super) fn token_ids(value: Option<&Value>) -> Vec<u32> {
    let one = |value: &Value| value.as_u64().and_then(|id| u32::try_from(id).ok());
    match value {
        Some(Value::Array(ids)) => ids.iter().filter_map(one).collect(),
        Some(id) => one(id).into_iter().collect(),
        None => Vec::new(),
    }
}
