//! `config.json`, validated: what the engine follows.

use serde_json::{Value, json};

use crate::TAKE;
pub use crate::layers::{
    Activation, DeltaConfig, ExpertsConfig, Gemma4, KeysAndValues, Routing, ShortConv, Windows,
};
use crate::layers::{Raw, delta, experts, gemma4, mlp_width, short_conv, windows};
use crate::quantization::Quantization;

/// Shape of a decoder; field names as in `config.json` of Hugging Face transformers.
#[derive(Debug, Clone, PartialEq)]
pub struct LlamaConfig {
    /// Width of the residual stream.
    pub hidden_size: u32,
    /// Width inside the MLP.
    pub intermediate_size: u32,
    pub num_hidden_layers: u32,
    /// Number of query heads.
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
    pub windows: Option<Windows>,
    pub activation: Activation,
    /// What Gemma does otherwise: scaled embeddings, and norms of outputs too.
    pub is_gemma: bool,
    /// Further parameters of Gemma 4.
    pub gemma4: Option<Gemma4>,
    /// Bound of the logits.
    pub softcap: Option<f32>,
    /// Rotated dimensions of a head.
    pub rotary_dim: u32,
    /// Whether the output of attention has a gate.
    pub has_output_gate: bool,
    /// Recurrent layers in place of attention.
    pub delta: Option<DeltaConfig>,
    /// Layers with a convolution in place of attention.
    pub short_conv: Option<ShortConv>,
    /// Layers behind the last one for multi-token prediction, which are not needed.
    pub guessing_layers: u32,
    /// Experts in place of the MLP, in some layers or all.
    pub experts: Option<ExpertsConfig>,
    /// How weights are quantised; `None` when they are not.
    pub quantization: Option<Quantization>,
    /// Quantisation method of a tool other than MLX; many files still name one after their weights were dequantised.
    pub quant_method: Option<String>,
    /// Tokens that end an answer, as far as `config.json` names them.
    pub eos_token_ids: Vec<u32>,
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

/// The values of `model_type` that run.
const KINDS: [&str; 15] = [
    "llama",
    "mistral",
    "qwen2",
    "qwen3",
    "qwen3_moe",
    "qwen3_5_text",
    "qwen3_5_moe_text",
    "qwen3_next",
    "gemma3_text",
    "gemma4_text",
    "gpt_oss",
    "glm4_moe",
    "minimax",
    "ministral3",
    "lfm2",
];

impl LlamaConfig {
    /// Parses and validates `config.json`.
    ///
    /// # Errors
    /// What is missing, out of range or not supported, in one line.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        let json = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        let raw: Raw = serde_json::from_value(of_text(json)).map_err(|error| error.to_string())?;
        let model_type = match raw.model_type.as_deref() {
            None => "llama",
            // A flat file of the part for text.
            Some("qwen3_5") => "qwen3_5_text",
            Some("qwen3_5_moe") => "qwen3_5_moe_text",
            Some("minimax_m2") => "minimax",
            Some("gemma4" | "gemma4_unified" | "gemma4_unified_text") => "gemma4_text",
            Some(model_type) => model_type,
        };
        if !KINDS.contains(&model_type) {
            return Err(format!("model_type `{model_type}` is not supported: {TAKE}"));
        }
        let is_qwen = model_type.starts_with("qwen");
        let (is_gemma, is_gpt_oss) = (model_type.starts_with("gemma"), model_type == "gpt_oss");
        let is_gemma4 = model_type == "gemma4_text";
        let activation = match raw.hidden_activation.as_deref().or(raw.hidden_act.as_deref()) {
            None | Some("silu" | "swish") if is_gpt_oss => Activation::Clamped,
            None | Some("gelu_pytorch_tanh") if is_gemma => Activation::Gelu,
            None | Some("silu" | "swish") if !is_gemma => Activation::Silu,
            other => {
                return Err(format!(
                    "hidden_act `{}` is not supported",
                    other.unwrap_or_default()
                ));
            }
        };
        let ropes = raw.rope_parameters.as_ref().or(raw.rope_scaling.as_ref());
        let rope = ropes.map(|ropes| ropes.get("full_attention").unwrap_or(ropes));
        let theta = |rope: Option<&Value>| Some(rope?.get("rope_theta")?.as_f64()? as f32);
        let of_windows = theta(ropes.and_then(|ropes| ropes.get("sliding_attention")));
        let heads = raw.num_attention_heads;
        let head_dim = raw.head_dim.unwrap_or(raw.hidden_size / heads.max(1));
        let has_delta = model_type.starts_with("qwen3_5") || model_type == "qwen3_next";
        let part = rope.and_then(|rope| rope.get("partial_rotary_factor")?.as_f64());
        let part = part.map(|part| part as f32).or(raw.partial_rotary_factor);
        let part = part.unwrap_or(if has_delta || is_gemma4 { 0.25 } else { 1.0 });
        let mut layer_types = raw.layer_types.iter().flatten();
        let has_windows = model_type == "ministral3" && layer_types.any(|kind| kind == "sliding_attention");
        let windows = (is_gemma || is_gpt_oss || has_windows)
            .then(|| windows(&raw))
            .transpose()?;
        // Within one window every token sees all before it, as in full attention.
        let window = raw
            .sliding_window
            .filter(|_| windows.is_none() && raw.use_sliding_window.unwrap_or(!is_qwen));
        let rope_scaling = rope.map_or(Ok(RopeScaling::None), rope_scaling)?;
        let mut context = raw.max_position_embeddings.unwrap_or(2048);
        let mut attention_scale = match is_gemma4 {
            true => 1.0,
            false => raw.query_pre_attn_scalar.unwrap_or(head_dim as f32).powf(-0.5),
        };
        if let RopeScaling::Yarn {
            factor,
            original_context,
            magnitude,
            ..
        } = rope_scaling
        {
            // Files may still name the context from before it was stretched.
            context = context.max((factor * original_context) as u32);
            attention_scale *= magnitude * magnitude;
        }
        let of_others = raw.quantization_config.as_ref();
        let quant_method = of_others.and_then(|value| value.get("quant_method")?.as_str());
        let config = Self {
            hidden_size: raw.hidden_size,
            intermediate_size: mlp_width(&raw, model_type)?,
            num_hidden_layers: raw.num_hidden_layers,
            num_attention_heads: heads,
            num_key_value_heads: raw.num_key_value_heads.unwrap_or(heads),
            head_dim,
            vocab_size: raw.vocab_size,
            context: window.map_or(context, |window| context.min(window)),
            rms_norm_eps: raw
                .rms_norm_eps
                .or(raw.norm_eps)
                .ok_or("rms_norm_eps is missing")?,
            rope_theta: theta(rope).or(raw.rope_theta.filter(|_| !is_gemma4)).unwrap_or(
                if is_gemma4 || model_type == "lfm2" {
                    1e6
                } else {
                    1e4
                },
            ),
            rope_traditional: raw.rope_traditional && !is_qwen,
            rope_scaling,
            tie_word_embeddings: raw.tie_word_embeddings.filter(|_| !is_gemma),
            qk_norm: match model_type {
                "glm4_moe" => raw.use_qk_norm.unwrap_or(false),
                "minimax" => raw.use_qk_norm.unwrap_or(true),
                "lfm2" => true,
                _ => model_type.starts_with("qwen3") || is_gemma,
            },
            qk_norm_of_all: model_type == "minimax",
            long_scores: match model_type {
                "ministral3" => long_scores(rope),
                _ => None,
            },
            short_conv: match model_type {
                "lfm2" => Some(short_conv(&raw)?),
                _ => None,
            },
            guessing_layers: raw.num_nextn_predict_layers.unwrap_or(0).min(64),
            attention_scale,
            has_sinks: is_gpt_oss,
            windows: windows.map(|windows| Windows {
                rope_theta: of_windows.or(windows.rope_theta),
                ..windows
            }),
            activation,
            is_gemma,
            gemma4: match is_gemma4 {
                true => Some(gemma4(&raw, head_dim, part)?),
                false => None,
            },
            softcap: raw.final_logit_softcapping.filter(|_| is_gemma4),
            rotary_dim: match is_gemma4 {
                true => head_dim,
                false => raw
                    .rotary_dim
                    .filter(|_| model_type == "minimax")
                    .unwrap_or((head_dim as f32 * part) as u32),
            },
            has_output_gate: has_delta,
            delta: has_delta.then(|| delta(&raw)).transpose()?,
            experts: match model_type {
                "qwen3_moe" | "gpt_oss" | "qwen3_5_moe_text" | "qwen3_next" | "glm4_moe" | "minimax" => {
                    Some(experts(&raw, model_type)?)
                }
                "gemma4_text" if raw.enable_moe_block == Some(true) => Some(experts(&raw, model_type)?),
                _ => None,
            },
            quantization: Quantization::parse(raw.quantization.as_ref(), quant_method)?,
            quant_method: quant_method.map(str::to_owned),
            eos_token_ids: token_ids(raw.eos_token_id.as_ref()),
        };
        config.check_ranges()?;
        Ok(config)
    }

    /// The experts of a layer; `None` where it has a usual MLP.
    pub fn experts_of(&self, layer: u32) -> Option<&ExpertsConfig> {
        let experts = self.experts.as_ref()?;
        let has_them = (layer + 1).is_multiple_of(experts.every) && !experts.dense_layers.contains(&layer);
        has_them.then_some(experts)
    }

    pub fn has_window(&self, layer: u32) -> bool {
        let windows = self.windows.as_ref();
        windows.is_some_and(|windows| windows.layers.get(layer as usize) == Some(&true))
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
            return Err("partial_rotary_factor leaves no even number of a head's dimensions".into());
        }
        let positive = |x: f32| x.is_finite() && x > 0.0;
        if !positive(self.rms_norm_eps) || !positive(self.rope_theta) || !positive(self.attention_scale) {
            return Err("rms_norm_eps, rope_theta and query_pre_attn_scalar must be positive".into());
        }
        Ok(())
    }

    /// Whether a layer has a convolution in place of attention.
    pub fn is_conv(&self, layer: u32) -> bool {
        let conv = self.short_conv.as_ref();
        conv.is_some_and(|conv| conv.layers.get(layer as usize) == Some(&true))
    }

    /// Whether a layer is recurrent, without attention.
    pub fn is_delta(&self, layer: u32) -> bool {
        let delta = self.delta.as_ref();
        delta.is_some_and(|delta| delta.layers.get(layer as usize) == Some(&true))
    }

    /// The keys and values that a layer attends to.
    pub fn keys_and_values(&self, layer: u32) -> KeysAndValues {
        let is_global = |layer: u32| !self.has_window(layer);
        let (heads, dim) = match self.gemma4.as_ref().filter(|_| is_global(layer)) {
            Some(gemma) => (gemma.global_kv_heads, gemma.global_head_dim),
            None => (self.num_key_value_heads, self.head_dim),
        };
        let sharing = self.gemma4.as_ref().map_or(0, |gemma| gemma.sharing_layers);
        let own = self.num_hidden_layers.saturating_sub(sharing);
        let mut before = (0..own).rev();
        let shared = before.find(|other| is_global(*other) == is_global(layer));
        KeysAndValues {
            heads,
            dim,
            layer: shared.filter(|_| layer >= own).unwrap_or(layer),
        }
    }

    /// Width inside the MLP of a layer.
    pub fn mlp_width(&self, layer: u32) -> u32 {
        let is_wide = |gemma: &Gemma4| gemma.has_wide_mlps && self.keys_and_values(layer).layer != layer;
        match self.gemma4.as_ref().is_some_and(is_wide) {
            true => 2 * self.intermediate_size,
            false => self.intermediate_size,
        }
    }

    /// Numbers of KV cache that one token adds, keys and values of all layers.
    pub fn kv_numbers_per_token(&self) -> u64 {
        let numbers = |layer: u32| {
            let kept = self.keys_and_values(layer);
            let is_own = kept.layer == layer && !self.is_delta(layer) && !self.is_conv(layer);
            if is_own {
                2 * u64::from(kept.heads) * u64::from(kept.dim)
            } else {
                0
            }
        };
        (0..self.num_hidden_layers).map(numbers).sum()
    }
}

/// Text part of a configuration: multimodal models have a section for it, and files leave out the defaults of
/// transformers.
fn of_text(mut config: Value) -> Value {
    if let Some(Value::Object(mut text)) = config.get_mut("text_config").map(Value::take)
        && let Value::Object(all) = config
    {
        for (key, value) in all.into_iter().filter(|(key, _)| key != "text_config") {
            match key.as_str() {
                // The part for text may name one of several.
                "eos_token_id" if !value.is_null() => _ = text.insert(key, value),
                _ => _ = text.entry(key).or_insert(value),
            }
        }
        config = Value::Object(text);
    }
    let defaults = match config["model_type"].as_str() {
        Some("gemma3_text") => gemma3_defaults(),
        Some("gemma4_text") => gemma4_defaults(),
        _ => Value::Null,
    };
    if let (Value::Object(config), Value::Object(defaults)) = (&mut config, defaults) {
        for (key, value) in defaults {
            config.entry(key).or_insert(value);
        }
    }
    config
}

fn gemma4_defaults() -> Value {
    json!({
        "num_attention_heads": 8, "num_key_value_heads": 1, "head_dim": 256, "global_head_dim": 512, "vocab_size": 262_144,
        "rms_norm_eps": 1e-6, "max_position_embeddings": 131_072, "rope_local_base_freq": 1e4,
        "sliding_window": 512, "sliding_window_pattern": 5, "num_kv_shared_layers": 20, "hidden_size_per_layer_input": 256,
        "final_logit_softcapping": 30.0,
    })
}

fn gemma3_defaults() -> Value {
    json!({
        "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256, "vocab_size": 262_208,
        "rms_norm_eps": 1e-6, "max_position_embeddings": 131_072, "rope_theta": 1e6, "rope_local_base_freq": 1e4,
        "query_pre_attn_scalar": 256, "sliding_window": 4096, "sliding_window_pattern": 6,
    })
}

fn long_scores(rope: Option<&Value>) -> Option<(f32, u32)> {
    let number = |name: &str| rope?.get(name)?.as_f64();
    let from = number("original_max_position_embeddings")? as u32;
    Some((number("llama_4_scaling_beta")? as f32, from)).filter(|(_, from)| *from > 0)
}

fn rope_scaling(value: &Value) -> Result<RopeScaling, String> {
    let kind = value
        .get("rope_type")
        .or_else(|| value.get("type"))
        .and_then(Value::as_str)
        .unwrap_or("default");
    let number = |name: &str| {
        value
            .get(name)
            .and_then(Value::as_f64)
            .map(|x| x as f32)
            .filter(|x| x.is_finite() && *x > 0.0)
            .ok_or_else(|| format!("rope_scaling.{name} must be a positive number"))
    };
    Ok(match kind {
        "default" | "mrope" => RopeScaling::None,
        // Which dimensions turn is another matter.
        "proportional" => match value.get("factor") {
            None | Some(Value::Null) => RopeScaling::None,
            Some(_) => RopeScaling::Linear(number("factor")?),
        },
        "linear" => RopeScaling::Linear(number("factor")?),
        "llama3" => RopeScaling::Llama3 {
            factor: number("factor")?,
            low_freq_factor: number("low_freq_factor")?,
            high_freq_factor: number("high_freq_factor")?,
            original_context: number("original_max_position_embeddings")?,
        },
        "yarn" => {
            let or = |name: &str, default: f32| match value.get(name) {
                None | Some(Value::Null) => Ok(default),
                Some(_) => number(name),
            };
            let factor = number("factor")?;
            let magnitude = |scale: f32| 1.0 + 0.1 * scale * factor.max(1.0).ln();
            let of_all = value.get("mscale_all_dim").and_then(Value::as_f64).unwrap_or(0.0);
            RopeScaling::Yarn {
                factor,
                beta_fast: or("beta_fast", 32.0)?,
                beta_slow: or("beta_slow", 1.0)?,
                original_context: or("original_max_position_embeddings", 4096.0)?,
                is_rounded: value.get("truncate") != Some(&Value::Bool(false)),
                magnitude: magnitude(or("mscale", 1.0)?) / magnitude(of_all as f32),
            }
        }
        other => return Err(format!("rope_scaling type `{other}` is not supported")),
    })
}

fn token_ids(value: Option<&Value>) -> Vec<u32> {
    let one = |value: &Value| value.as_u64().and_then(|id| u32::try_from(id).ok());
    match value {
        Some(Value::Array(ids)) => ids.iter().filter_map(one).collect(),
        Some(id) => one(id).into_iter().collect(),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(extra: &str) -> Result<LlamaConfig, String> {
        LlamaConfig::parse(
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
        assert_eq!(
            context(r#","sliding_window":4096,"use_sliding_window":false"#)?,
            32768
        );
        assert_eq!(context(r#","sliding_window":null"#)?, 32768);
        assert_eq!(context(r#","sliding_window":131072"#)?, 32768);
        // Qwen's files name a window that is off unless they say otherwise.
        assert_eq!(context(r#","sliding_window":4096,"model_type":"qwen2""#)?, 32768);
        Ok(())
    }

    /// As `google/gemma-3-4b-it` writes it: a part for text that leaves out what is usual.
    #[test]
    fn a_model_that_sees_is_taken_for_what_it_reads() -> Result<(), String> {
        let json = r#"{"model_type":"gemma3","eos_token_id":[1,106],"text_config":{"model_type":"gemma3_text",
            "eos_token_id":1,"hidden_size":2560,"intermediate_size":10240,"num_hidden_layers":34,"sliding_window":1024,
            "rope_scaling":{"factor":8.0,"rope_type":"linear"}}}"#;
        let config = LlamaConfig::parse(json.as_bytes())?;
        assert_eq!(
            (config.num_attention_heads, config.head_dim, config.context),
            (8, 256, 131_072)
        );
        assert_eq!(config.eos_token_ids, [1, 106]);
        let windows = config.windows.as_ref().ok_or("no windows")?;
        assert_eq!((windows.tokens, windows.rope_theta), (1024, Some(10_000.0)));
        let whole: Vec<u32> = (0..34).filter(|layer| !config.has_window(*layer)).collect();
        assert_eq!(whole, [5, 11, 17, 23, 29]);
        Ok(())
    }

    #[test]
    fn contradictions_are_named() {
        for (extra, word) in [
            (r#","num_key_value_heads":3"#, "multiple"),
            (r#","head_dim":7"#, "odd"),
            (r#","quantization":{"group_size":32,"bits":7}"#, "7 bits"),
            (
                r#","rope_scaling":{"rope_type":"longrope","factor":2}"#,
                "longrope",
            ),
            (r#","rope_scaling":{"rope_type":"yarn"}"#, "factor"),
            (r#","model_type":"qwen9""#, "qwen9"),
            (
                r#","model_type":"gpt_oss","sliding_window":8,"layer_types":["full_attention"]"#,
                "1 layers of 2",
            ),
            (
                r#","model_type":"gpt_oss","sliding_window":8,"layer_types":["a","b"]"#,
                "`a`",
            ),
            (r#","model_type":"gpt_oss""#, "sliding_window"),
            (r#","rope_scaling":{"rope_type":"linear","factor":0}"#, "factor"),
            (r#","sliding_window":0"#, "max_position_embeddings"),
            (r#","model_type":"qwen3_moe""#, "num_experts"),
            (
                r#","model_type":"qwen3_moe","num_experts":8,"num_experts_per_tok":9"#,
                "num_experts_per_tok",
            ),
            (r#","max_position_embeddings":0"#, "max_position_embeddings"),
        ] {
            assert!(with(extra).is_err_and(|error| error.contains(word)), "{extra}");
        }
    }
}
