//! `config.json`, validated: what the engine follows.

mod attention;
mod experts;
mod families;
mod fields;
mod images;
mod indexer;
mod keys;
mod latent;
mod nearest;
pub(crate) mod ngrams;
mod norms;
mod parse;
mod per_layer;
mod rope;
mod streams;

use std::collections::BTreeMap;

pub use self::attention::{AttentionConfig, LayerAttention, OutputGate, RopeConfig};
pub use self::experts::{ExpertsConfig, Routing};
pub use self::images::BidirectionalLayers;
pub use self::indexer::IndexerConfig;
pub(crate) use self::keys::{check as check_keys, unknown_keys};
pub(crate) use self::nearest::with_nearest_model;
pub use self::ngrams::NgramsConfig;
pub use self::norms::NormsConfig;
pub(crate) use self::parse::text_section;
pub use self::streams::StreamsConfig;
use crate::config_error::ConfigError;
pub use crate::layer_kind::{
    ChannelDeltaConfig, DeltaConfig, LayerKind, LightningConfig, MambaConfig, SlidingWindow,
};
pub use crate::layers::{Activation, Gemma4, KeysAndValues};
use crate::names::TensorNames;
use crate::quantization::Quantization;

/// Shape of a decoder; field names as in `config.json` of Hugging Face transformers.
#[derive(Debug, Clone, PartialEq)]
pub struct DecoderConfig {
    /// Width of the residual stream.
    pub hidden_size: u32,
    /// Width inside the MLP.
    pub intermediate_size: u32,
    pub num_hidden_layers: u32,
    /// One for each hidden layer.
    pub layer_kinds: Vec<LayerKind>,
    /// Whether each layer has either a mixer or an MLP, and one norm.
    pub has_single_blocks: bool,
    /// Number of query heads; the largest, where layers differ.
    pub num_attention_heads: u32,
    /// Key and value heads; query heads are a multiple of them.
    pub num_key_value_heads: u32,
    /// Width of one head.
    pub head_dim: u32,
    /// Rows of the embedding.
    pub vocab_size: u32,
    /// Longest context in tokens.
    pub context: u32,
    pub rms_norm_eps: f32,
    /// Base of the rotary frequencies.
    pub rope_theta: f32,
    /// Interleaved pairs (as in the original Llama code and in GGUF) instead of halves.
    pub rope_traditional: bool,
    /// Scaling of the rotary frequencies.
    pub rope_scaling: RopeScaling,
    /// Frequencies that follow an image's time, rows and columns (M-RoPE). They take these axes in turn.
    pub mrope_sections: Option<[u32; 3]>,
    pub bidirectional_images: BidirectionalLayers,
    /// The token whose embeddings are looked up for those of images.
    pub pad_token_id: u32,
    /// Whether the head shares the embedding's weights; the tensors decide where the file does not say.
    pub tie_word_embeddings: Option<bool>,
    /// Whether queries and keys are normalised.
    pub qk_norm: bool,
    /// Whether that is done over all heads at once, and not for each.
    pub qk_norm_of_all: bool,
    /// Where scores grow with the position: a factor, and the position from which on they do.
    pub long_scores: Option<(f32, u32)>,
    /// Factor of the scores before the softmax, with that of queries and keys.
    pub attention_scale: f32,
    /// Whether heads have attention sinks, as in gpt-oss.
    pub has_sinks: bool,
    pub activation: Activation,
    /// Gemma scales its embeddings and also normalises the outputs of attention and MLP.
    pub is_gemma: bool,
    /// Further parameters of Gemma 4.
    pub gemma4: Option<Gemma4>,
    /// Factor of the token embeddings, apart from Gemma's.
    pub embedding_scale: f32,
    /// Factor of what attention and the MLP add to the residual stream.
    pub residual_scale: f32,
    /// Factor of the logits, before their bound.
    pub logit_scale: f32,
    /// Bound of the logits.
    pub softcap: Option<f32>,
    /// Rotated dimensions of a head.
    pub rotary_dim: u32,
    /// Whether the projection of queries also holds a gate for the output of attention.
    pub has_output_gate: bool,
    pub attention: AttentionConfig,
    pub norms: NormsConfig,
    /// `None` for one residual stream.
    pub streams: Option<StreamsConfig>,
    pub indexer: Option<IndexerConfig>,
    pub ngrams: Option<NgramsConfig>,
    /// Layers behind the last one for multi-token prediction, which are not needed.
    pub mtp_layers: u32,
    /// Whether the engine can run an MTP head with this family.
    pub supports_mtp_head: bool,
    /// Whether an MTP head runs with the model. `config.json` never sets it.
    pub has_mtp_head: bool,
    /// Experts in place of the MLP, in some layers or all.
    pub experts: Option<ExpertsConfig>,
    /// How weights are quantised; `None` when they are not.
    pub quantization: Option<Quantization>,
    /// Blocks of the Hadamard rotations of layers' inputs, by the layers' paths; 0 for a layer without one.
    pub hadamard_blocks: BTreeMap<String, u32>,
    /// Quantisation method of a tool other than MLX; many files still name one after their weights were dequantised.
    pub quant_method: Option<String>,
    /// Tokens that end an answer, as far as `config.json` names them.
    pub eos_token_ids: Vec<u32>,
    pub tensor_names: TensorNames,
}

/// How rotary frequencies are stretched for longer contexts.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum RopeScaling {
    None,
    /// Positions divided by a factor (Chen et al., 2023).
    Linear(f32),
    /// Llama 3.1: low frequencies divided, high ones kept, a smooth ramp between.
    Llama3 {
        /// Divisor of the low frequencies.
        factor: f32,
        /// Wavelengths longer than context over this are divided.
        low_freq_factor: f32,
        /// Wavelengths shorter than context over this are kept.
        high_freq_factor: f32,
        /// Context the model was trained with first.
        original_context: f32,
    },
    /// YaRN (Peng et al., 2023): as Llama 3.1's, with the ramp by the number of turns, and larger scores.
    Yarn {
        /// Divisor of the low frequencies.
        factor: f32,
        /// Frequencies that turn more often than this within the first context are kept.
        beta_fast: f32,
        /// Those that turn less often than this are divided.
        beta_slow: f32,
        /// Context the model was trained with first.
        original_context: f32,
        /// Factor of queries and of keys.
        magnitude: f32,
        /// Whether the ramp between them begins and ends at whole numbers of frequencies.
        is_rounded: bool,
    },
}

impl DecoderConfig {
    /// Parses and validates `config.json`.
    ///
    /// # Errors
    /// What is missing, out of range or not supported, in one line.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        Self::from_json(json).map_err(|error| error.to_string())
    }

    /// As [`Self::parse`], with the kind of the refusal.
    pub(crate) fn from_json(json: &[u8]) -> Result<Self, ConfigError> {
        let config = parse::config(json)?;
        config.check_ranges()?;
        Ok(config)
    }

    /// The name that the engine knows a tensor of this model by; `None` for parts that text does not need.
    pub fn tensor_name(&self, name: &str) -> Option<String> {
        self.tensor_names.of_text(name)
    }

    /// The experts of a layer; `None` where it has a usual MLP.
    pub fn experts_of(&self, layer: u32) -> Option<&ExpertsConfig> {
        let experts = self.experts.as_ref()?;
        let has_them = (layer + 1).is_multiple_of(experts.every) && !experts.dense_layers.contains(&layer);
        has_them.then_some(experts)
    }

    /// The kind of a layer. That of an MTP head, behind the hidden layers, has full attention.
    pub fn layer_kind(&self, layer: u32) -> LayerKind {
        let kind = self.layer_kinds.get(layer as usize);
        kind.copied().unwrap_or(LayerKind::FullAttention)
    }

    pub fn has_window(&self, layer: u32) -> bool {
        self.layer_kind(layer).window().is_some()
    }

    /// The window of the layers that have one.
    pub fn window(&self) -> Option<SlidingWindow> {
        self.layer_kinds.iter().find_map(|kind| kind.window())
    }

    /// Whether some layer keeps a state. An indexer keeps the keys of its last tokens.
    pub fn has_recurrent_layers(&self) -> bool {
        self.indexer.is_some() || self.layer_kinds.iter().any(|kind| kind.is_recurrent())
    }

    fn check_ranges(&self) -> Result<(), String> {
        let in_range = |name: &str, value: u32, max: u32| {
            if (1..=max).contains(&value) {
                Ok(())
            } else {
                Err(format!("{name} is {value}, expected 1 to {max}"))
            }
        };
        in_range("hidden_size", self.hidden_size, 1 << 16)?;
        in_range("intermediate_size", self.intermediate_size, 1 << 20)?;
        in_range("num_hidden_layers", self.num_hidden_layers, 1024)?;
        in_range("num_attention_heads", self.num_attention_heads, 1024)?;
        in_range("num_key_value_heads", self.num_key_value_heads, 1024)?;
        in_range("head_dim", self.head_dim, 1024)?;
        if let Some(gemma) = &self.gemma4
            && !(gemma.global_head_dim.is_multiple_of(2)
                && self.num_attention_heads.is_multiple_of(gemma.global_kv_heads))
        {
            return Err("global_head_dim is odd, or num_global_key_value_heads does not fit".into());
        }
        in_range("vocab_size", self.vocab_size, 1 << 20)?;
        in_range("max_position_embeddings", self.context, 1 << 24)?;
        if !self.num_attention_heads.is_multiple_of(self.num_key_value_heads) {
            return Err("num_attention_heads is not a multiple of num_key_value_heads".into());
        }
        if !self.head_dim.is_multiple_of(2) {
            return Err("head_dim is odd".into());
        }
        if !self.rotary_dim.is_multiple_of(2) || !(2..=self.head_dim).contains(&self.rotary_dim) {
            return Err("partial_rotary_factor must give an even number of rotary dimensions".into());
        }
        let positive = |x: f32| x.is_finite() && x > 0.0;
        if !positive(self.rms_norm_eps) || !positive(self.rope_theta) || !positive(self.attention_scale) {
            return Err("rms_norm_eps, rope_theta and query_pre_attn_scalar must be positive".into());
        }
        Ok(())
    }

    /// The same model with or without an MTP head.
    #[must_use]
    pub fn with_mtp_head(&self, has_mtp_head: bool) -> Self {
        Self { has_mtp_head, ..self.clone() }
    }

    /// The layer of the KV cache with the keys and values of an MTP head.
    pub fn mtp_attention_layer(&self) -> u32 {
        self.num_hidden_layers
    }

    /// The layer of the KV cache with the last hidden state, which an MTP head reads.
    pub fn mtp_state_layer(&self) -> u32 {
        self.num_hidden_layers + 1
    }

    /// Number of layers of the KV cache.
    pub fn kv_layers(&self) -> u32 {
        if self.has_mtp_head { self.mtp_state_layer() + 1 } else { self.num_hidden_layers }
    }

    /// The keys and values that a layer attends to.
    pub fn keys_and_values(&self, layer: u32) -> KeysAndValues {
        let is_global = |layer: u32| !self.has_window(layer);
        let (heads, dim) = match self.gemma4.as_ref().filter(|_| is_global(layer)) {
            Some(gemma) => (gemma.global_kv_heads, gemma.global_head_dim),
            None => match self.layer_kind(layer).latent() {
                Some(latent) => (1, latent.stored_dim()),
                None => (self.num_key_value_heads, self.head_dim),
            },
        };
        let sharing = self.gemma4.as_ref().map_or(0, |gemma| gemma.sharing_layers);
        let own = self.num_hidden_layers.saturating_sub(sharing);
        let mut before = (0..own).rev();
        let shared = before.find(|other| is_global(*other) == is_global(layer));
        KeysAndValues {
            heads,
            dim,
            layer: shared.filter(|_| (own..self.num_hidden_layers).contains(&layer)).unwrap_or(layer),
        }
    }

    /// Width inside the MLP of a layer.
    pub fn mlp_width(&self, layer: u32) -> u32 {
        let is_wide = |gemma: &Gemma4| gemma.has_wide_mlps && self.keys_and_values(layer).layer != layer;
        if self.gemma4.as_ref().is_some_and(is_wide) {
            2 * self.intermediate_size
        } else {
            self.intermediate_size
        }
    }

    /// Numbers of KV cache that one token adds, keys and values of all layers.
    pub fn kv_numbers_per_token(&self) -> u64 {
        let mut numbers = 0;
        for layer in 0..self.num_hidden_layers {
            let kept = self.keys_and_values(layer);
            if kept.layer == layer && self.layer_kind(layer).attends() {
                // A latent serves as key and as value.
                let arrays = if self.layer_kind(layer).latent().is_some() { 1 } else { 2 };
                numbers += arrays * u64::from(kept.heads) * u64::from(kept.dim);
                numbers += self.indexer.map_or(0, |indexer| u64::from(indexer.dim));
            }
        }
        numbers
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn with(extra: &str) -> Result<DecoderConfig, String> {
        DecoderConfig::parse(
            format!(
                r#"{{"hidden_size":64,"intermediate_size":128,"num_hidden_layers":2,
                "num_attention_heads":4,"vocab_size":100,"rms_norm_eps":1e-5{extra}}}"#
            )
            .as_bytes(),
        )
    }

    #[test]
    fn absent_fields_get_the_defaults_of_transformers() -> Result<(), String> {
        let config = with("")?;
        assert_eq!((config.num_key_value_heads, config.head_dim), (4, 16));
        assert_eq!(config.rope_theta, 10_000.0);
        Ok(())
    }

    /// Mistral 7B v0.1 and its fine-tunes, and models that carry the field without using it.
    #[test]
    fn a_sliding_window_bounds_the_context() -> Result<(), String> {
        let context = |extra: &str| {
            with(&format!(r#","max_position_embeddings":32768{extra}"#)).map(|config| config.context)
        };
        assert_eq!(context(r#","sliding_window":4096"#)?, 4096);
        assert_eq!(context(r#","sliding_window":4096,"use_sliding_window":false"#)?, 32768);
        assert_eq!(context(r#","sliding_window":null"#)?, 32768);
        assert_eq!(context(r#","sliding_window":131072"#)?, 32768);
        // Qwen's files name a window that is off unless they say otherwise.
        assert_eq!(context(r#","sliding_window":4096,"model_type":"qwen2""#)?, 32768);
        Ok(())
    }

    /// As `google/gemma-3-4b-it` writes it: a part for text that leaves out what is usual.
    #[test]
    fn multimodal_model_loads_as_its_text_model() -> Result<(), String> {
        let json = r#"{"model_type":"gemma3","eos_token_id":[1,106],"text_config":{"model_type":"gemma3_text",
            "eos_token_id":1,"hidden_size":2560,"intermediate_size":10240,"num_hidden_layers":34,"sliding_window":1024,
            "rope_scaling":{"factor":8.0,"rope_type":"linear"}}}"#;
        let config = DecoderConfig::parse(json.as_bytes())?;
        assert_eq!((config.num_attention_heads, config.head_dim, config.context), (8, 256, 131_072));
        assert_eq!(config.eos_token_ids, [1, 106]);
        let window = config.window().ok_or("no window")?;
        assert_eq!((window.tokens, window.rope_theta), (1024, Some(10_000.0)));
        let whole: Vec<u32> = (0..34).filter(|layer| !config.has_window(*layer)).collect();
        assert_eq!(whole, [5, 11, 17, 23, 29]);
        Ok(())
    }

    #[test]
    fn each_layer_has_the_kind_that_its_family_names() -> Result<(), String> {
        let conv = with(r#","model_type":"lfm2","conv_L_cache":3,"full_attn_idxs":[0]"#)?;
        assert_eq!(conv.layer_kinds, [LayerKind::FullAttention, LayerKind::Conv { kernel: 3 }]);
        let delta = with(
            r#","model_type":"qwen3_5","full_attention_interval":2,"linear_num_key_heads":1,"linear_num_value_heads":2,
            "linear_key_head_dim":8,"linear_value_head_dim":8,"linear_conv_kernel_dim":4"#,
        )?;
        assert_matches!(delta.layer_kinds[..], [LayerKind::Delta(_), LayerKind::FullAttention]);
        assert_eq!(delta.layer_kind(delta.mtp_attention_layer()), LayerKind::FullAttention);
        assert_eq!(with("")?.layer_kinds, [LayerKind::FullAttention; 2]);
        Ok(())
    }

    #[test]
    fn contradictory_config_is_rejected() {
        for (extra, word) in [
            (r#","num_key_value_heads":3"#, "multiple"),
            (r#","head_dim":7"#, "odd"),
            (r#","quantization":{"group_size":32,"bits":7}"#, "7 bits"),
            (r#","rope_scaling":{"rope_type":"longrope","factor":2}"#, "longrope"),
            (r#","rope_scaling":{"rope_type":"yarn"}"#, "factor"),
            (r#","model_type":"qwen9""#, "qwen9"),
            (
                r#","model_type":"gpt_oss","sliding_window":8,"layer_types":["full_attention"]"#,
                "1 layers of 2",
            ),
            (r#","model_type":"gpt_oss","sliding_window":8,"layer_types":["a","b"]"#, "`a`"),
            (
                r#","model_type":"qwen3","layer_types":["full_attention","mamba"]"#,
                "`mamba`: this family has `full_attention`",
            ),
            (r#","model_type":"gpt_oss""#, "sliding_window"),
            (r#","rope_scaling":{"rope_type":"linear","factor":0}"#, "factor"),
            (r#","sliding_window":0"#, "max_position_embeddings"),
            (r#","model_type":"qwen3_moe""#, "num_experts"),
            (r#","model_type":"qwen3_moe","num_experts":8,"num_experts_per_tok":9"#, "num_experts_per_tok"),
            (r#","max_position_embeddings":0"#, "max_position_embeddings"),
        ] {
            assert!(with(extra).is_err_and(|error| error.contains(word)), "{extra}");
        }
    }
}
