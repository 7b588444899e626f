//! Resolves the fields of `config.json`, whose names and defaults differ between model families.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{BidirectionalLayers, DecoderConfig, RopeScaling, images};
use crate::SUPPORTED_MODELS_HINT;
use crate::layer_kind::LayerKind;
use crate::layers::{self, Activation, ExpertsConfig, Raw};
use crate::quantization::Quantization;

/// The values of `model_type` that run.
const SUPPORTED_MODEL_TYPES: [&str; 15] = [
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

/// Parses `config.json`. The caller checks the ranges of the result.
pub(super) fn config(json: &[u8]) -> Result<DecoderConfig, String> {
    let json = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    let json = text_config(json);
    // The type comes first: the fields of an unknown family are no help in the refusal.
    let model_type = canonical_model_type(&json["model_type"])?;
    let raw = Raw::deserialize(&json).map_err(|error| error.to_string())?;
    let resolver = Resolver {
        json: &json,
        raw: &raw,
        model_type,
    };
    let mut config = resolver.resolve()?;
    super::per_layer::apply(&mut config, &json["per_layer_config"], resolver.rotary_factor())?;
    Ok(config)
}

/// The part for text of a `config.json`, with its canonical `model_type`; `None` unless that type runs.
pub(crate) fn text_section(config: Value) -> Option<Value> {
    let mut text = text_config(config);
    let model_type = canonical_model_type(&text["model_type"]).ok()?.to_owned();
    text.as_object_mut()?
        .insert("model_type".to_owned(), model_type.into());
    Some(text)
}

fn canonical_model_type(named: &Value) -> Result<&str, String> {
    let model_type = match named.as_str() {
        None if named.is_null() => "llama",
        None => return Err("model_type is not a string".to_owned()),
        // Text-only files may keep the type of the multimodal model.
        Some("qwen3_5") => "qwen3_5_text",
        Some("qwen3_5_moe") => "qwen3_5_moe_text",
        Some("qwen3_vl" | "qwen3_vl_text") => "qwen3",
        Some("qwen3_vl_moe" | "qwen3_vl_moe_text") => "qwen3_moe",
        Some("idefics3" | "smolvlm") => "llama",
        Some("minimax_m2") => "minimax",
        Some("gemma4" | "gemma4_unified" | "gemma4_unified_text") => "gemma4_text",
        Some(model_type) => model_type,
    };
    if !SUPPORTED_MODEL_TYPES.contains(&model_type) {
        return Err(format!(
            "model_type `{model_type}` is not supported: {SUPPORTED_MODELS_HINT}"
        ));
    }
    Ok(model_type)
}

/// Applies the rules of a model family to the raw fields.
struct Resolver<'a> {
    /// The part for text, with the type that the file names.
    json: &'a Value,
    raw: &'a Raw,
    /// Always one of [`SUPPORTED_MODEL_TYPES`].
    model_type: &'a str,
}

impl Resolver<'_> {
    fn resolve(&self) -> Result<DecoderConfig, String> {
        let (raw, model_type) = (self.raw, self.model_type);
        let activation = self.activation()?;
        let layers_with_windows = self.layers_with_windows()?;
        // Families with states check their own kinds. Version 0.1.0 stored Llama and Mistral whatever the key said.
        if !self.has_delta() && !matches!(model_type, "lfm2" | "llama" | "mistral") {
            layers::of_layers(raw, "sliding_attention", 1)?;
        }
        let rope_scaling = self.rope().map_or(Ok(RopeScaling::None), rope_scaling)?;
        let foreign_quantization = raw.quantization_config.as_ref();
        let quant_method = foreign_quantization.and_then(|value| value.get("quant_method")?.as_str());
        Ok(DecoderConfig {
            hidden_size: raw.hidden_size,
            intermediate_size: layers::mlp_width(raw, model_type)?,
            num_hidden_layers: raw.num_hidden_layers,
            num_attention_heads: raw.num_attention_heads,
            num_key_value_heads: raw.num_key_value_heads.unwrap_or(raw.num_attention_heads),
            head_dim: self.head_dim(),
            vocab_size: raw.vocab_size,
            context: self.context(rope_scaling),
            rms_norm_eps: raw
                .rms_norm_eps
                .or(raw.norm_eps)
                .ok_or("rms_norm_eps is missing")?,
            rope_theta: self.rope_theta(),
            rope_traditional: raw.rope_traditional && !self.is_qwen(),
            rope_scaling,
            mrope_sections: images::mrope_sections(self.json, self.rope()),
            bidirectional_images: BidirectionalLayers::of(self.json, model_type),
            pad_token_id: images::pad_token_id(self.json, raw.vocab_size),
            tie_word_embeddings: raw.tie_word_embeddings.filter(|_| !self.is_gemma()),
            qk_norm: self.qk_norm(),
            qk_norm_of_all: model_type == "minimax",
            long_scores: match model_type {
                "ministral3" => long_scores(self.rope()),
                _ => None,
            },
            layer_kinds: match layers_with_windows {
                Some(kinds) => kinds,
                None => self.layers_without_windows()?,
            },
            mtp_layers: raw.num_nextn_predict_layers.unwrap_or(0).min(64),
            supports_mtp_head: self.has_delta(),
            has_mtp_head: false,
            attention_scale: self.attention_scale(rope_scaling),
            has_sinks: self.is_gpt_oss(),
            activation,
            is_gemma: self.is_gemma(),
            gemma4: match self.is_gemma4() {
                true => Some(layers::gemma4(raw, self.head_dim(), self.rotary_factor())?),
                false => None,
            },
            softcap: raw.final_logit_softcapping.filter(|_| self.is_gemma4()),
            rotary_dim: self.rotary_dim(),
            has_output_gate: self.has_delta(),
            experts: self.experts()?,
            quantization: Quantization::parse(raw.quantization.as_ref(), quant_method)?,
            quant_method: quant_method.map(str::to_owned),
            eos_token_ids: token_ids(raw.eos_token_id.as_ref()),
        })
    }

    fn is_qwen(&self) -> bool {
        self.model_type.starts_with("qwen")
    }

    fn is_gemma(&self) -> bool {
        self.model_type.starts_with("gemma")
    }

    fn is_gemma4(&self) -> bool {
        self.model_type == "gemma4_text"
    }

    fn is_gpt_oss(&self) -> bool {
        self.model_type == "gpt_oss"
    }

    fn has_delta(&self) -> bool {
        self.model_type.starts_with("qwen3_5") || self.model_type == "qwen3_next"
    }

    fn has_window_layers(&self) -> bool {
        let mut layer_types = self.raw.layer_types.iter().flatten();
        match self.model_type {
            "ministral3" => layer_types.any(|kind| kind == "sliding_attention"),
            _ => self.is_gemma() || self.is_gpt_oss(),
        }
    }

    fn activation(&self) -> Result<Activation, String> {
        let raw = self.raw;
        match raw.hidden_activation.as_deref().or(raw.hidden_act.as_deref()) {
            None | Some("silu" | "swish") if self.is_gpt_oss() => Ok(Activation::Clamped),
            None | Some("gelu_pytorch_tanh") if self.is_gemma() => Ok(Activation::Gelu),
            None | Some("silu" | "swish") if !self.is_gemma() => Ok(Activation::Silu),
            other => Err(format!(
                "hidden_act `{}` is not supported",
                other.unwrap_or_default()
            )),
        }
    }

    fn head_dim(&self) -> u32 {
        let heads = self.raw.num_attention_heads.max(1);
        self.raw.head_dim.unwrap_or(self.raw.hidden_size / heads)
    }

    fn qk_norm(&self) -> bool {
        match self.model_type {
            "glm4_moe" => self.raw.use_qk_norm.unwrap_or(false),
            "minimax" => self.raw.use_qk_norm.unwrap_or(true),
            "lfm2" => true,
            other => other.starts_with("qwen3") || self.is_gemma(),
        }
    }

    fn attention_scale(&self, scaling: RopeScaling) -> f32 {
        let scalar = self.raw.query_pre_attn_scalar.unwrap_or(self.head_dim() as f32);
        let scale = if self.is_gemma4() { 1.0 } else { scalar.powf(-0.5) };
        match scaling {
            RopeScaling::Yarn { magnitude, .. } => scale * (magnitude * magnitude),
            _ => scale,
        }
    }

    fn context(&self, scaling: RopeScaling) -> u32 {
        let mut context = self.raw.max_position_embeddings.unwrap_or(2048);
        if let RopeScaling::Yarn {
            factor,
            original_context,
            ..
        } = scaling
        {
            // Files may still name the context from before it was stretched.
            context = context.max((factor * original_context) as u32);
        }
        // Families without window layers run with full attention, which is equivalent only within one window.
        let uses_window = self.raw.use_sliding_window.unwrap_or(!self.is_qwen());
        match self.raw.sliding_window {
            Some(window) if uses_window && !self.has_window_layers() => context.min(window),
            _ => context,
        }
    }

    fn layers_with_windows(&self) -> Result<Option<Vec<LayerKind>>, String> {
        if !self.has_window_layers() {
            return Ok(None);
        }
        let rope = self.rope_section().and_then(|all| all.get("sliding_attention"));
        layers::with_windows(self.raw, theta(rope)).map(Some)
    }

    fn layers_without_windows(&self) -> Result<Vec<LayerKind>, String> {
        if self.has_delta() {
            layers::with_delta(self.raw)
        } else if self.model_type == "lfm2" {
            layers::with_convolutions(self.raw)
        } else {
            Ok(layers::with_full_attention(self.raw))
        }
    }

    /// Returns the RoPE parameters, which are either one set or a set per layer type.
    fn rope_section(&self) -> Option<&Value> {
        self.raw
            .rope_parameters
            .as_ref()
            .or(self.raw.rope_scaling.as_ref())
    }

    /// Returns the RoPE parameters of the layers with full attention.
    fn rope(&self) -> Option<&Value> {
        self.rope_section()
            .map(|all| all.get("full_attention").unwrap_or(all))
    }

    fn rope_theta(&self) -> f32 {
        let fallback = match self.model_type {
            "gemma4_text" => 1e6,
            "lfm2" => self.raw.rope_theta.unwrap_or(1e6),
            _ => self.raw.rope_theta.unwrap_or(1e4),
        };
        theta(self.rope()).unwrap_or(fallback)
    }

    /// Returns the fraction of a head's dimensions that are rotated.
    fn rotary_factor(&self) -> f32 {
        let is_partial = self.has_delta() || self.is_gemma4();
        self.rope()
            .and_then(|rope| rope.get("partial_rotary_factor")?.as_f64())
            .map(|factor| factor as f32)
            .or(self.raw.partial_rotary_factor)
            .unwrap_or(if is_partial { 0.25 } else { 1.0 })
    }

    fn rotary_dim(&self) -> u32 {
        match (self.model_type, self.raw.rotary_dim) {
            // The factor applies only to its layers with global attention.
            ("gemma4_text", _) => self.head_dim(),
            ("minimax", Some(dim)) => dim,
            _ => (self.head_dim() as f32 * self.rotary_factor()) as u32,
        }
    }

    fn experts(&self) -> Result<Option<ExpertsConfig>, String> {
        let has_experts = match self.model_type {
            "qwen3_moe" | "gpt_oss" | "qwen3_5_moe_text" | "qwen3_next" | "glm4_moe" | "minimax" => true,
            "gemma4_text" => self.raw.enable_moe_block == Some(true),
            _ => false,
        };
        has_experts
            .then(|| layers::experts(self.raw, self.model_type))
            .transpose()
    }
}

/// Text part of a configuration: multimodal models have a section for it, and files leave out the defaults of
/// transformers.
fn text_config(mut config: Value) -> Value {
    let outer_type = config["model_type"].as_str().unwrap_or_default();
    let is_smolvlm = matches!(outer_type, "idefics3" | "smolvlm");
    // Their sections may contradict each other about the head, so its tensor decides.
    let ignores_tying = is_smolvlm || outer_type.starts_with("qwen3_vl");
    if let Some(Value::Object(mut text)) = config.get_mut("text_config").map(Value::take)
        && let Value::Object(all) = config
    {
        for (key, value) in all.into_iter().filter(|(key, _)| key != "text_config") {
            match key.as_str() {
                // The text section may list only one of several end tokens.
                "eos_token_id" if !value.is_null() => _ = text.insert(key, value),
                _ => _ = text.entry(key).or_insert(value),
            }
        }
        if ignores_tying {
            text.remove("tie_word_embeddings");
        }
        config = Value::Object(text);
    }
    let defaults = match config["model_type"].as_str() {
        Some("gemma3_text") => gemma3_defaults(),
        Some("gemma4_text") => gemma4_defaults(),
        Some("qwen3_vl" | "qwen3_vl_text") => json!({ "rope_theta": 5e5, "head_dim": 128 }),
        Some("qwen3_vl_moe" | "qwen3_vl_moe_text") => json!({ "rope_theta": 5e5, "norm_topk_prob": true }),
        _ if is_smolvlm => llama_defaults(),
        _ => Value::Null,
    };
    if let (Value::Object(config), Value::Object(defaults)) = (&mut config, defaults) {
        for (key, value) in defaults {
            config.entry(key).or_insert(value);
        }
    }
    config
}

fn llama_defaults() -> Value {
    json!({
        "hidden_size": 4096, "intermediate_size": 11_008, "num_hidden_layers": 32, "num_attention_heads": 32,
        "vocab_size": 32_000, "rms_norm_eps": 1e-6,
    })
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

fn theta(rope: Option<&Value>) -> Option<f32> {
    Some(rope?.get("rope_theta")?.as_f64()? as f32)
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
        // Its partial rotation is handled by `rotary_factor`.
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
