//! Refuses keys of `config.json` that would change answers and that no block reads. Only a pull asks: stored models
//! keep loading.
//!
//! Tools and fine-tuners add keys freely, so an unknown key is judged by its name and its value. Keys that add or
//! reshape tensors are also caught by the check of the tensors.

#[cfg(test)]
mod tests;

use serde_json::{Map, Value};

use super::families::Family;
use super::{DecoderConfig, RopeScaling, Routing, parse};
use crate::config_error::ConfigError;

/// Words in a key's name that speak of the computation.
const COMPUTING_WORDS: &str = "act activation alibi altup attention attn bidirectional cap causal chunk clamp clip \
    conv engram expert experts gate gated gating hadamard hc hyper indexer kv_lora latent layernorm limit limits logit \
    logits loop loops mamba moe multiplier multipliers mup nope norm norms q_lora qk qkv residual rmsnorm rope rotary \
    rotation routed router routing scalar scale scaled scaling score scoring shared sink sinks sliding softcap \
    softcapping softmax sparse sparsity ssm swa swiglu theta topk window yarn";

/// Other families use these words for other things.
const TABLE_PREFIXES: [&str; 2] = ["ngram_", "ple_"];

/// Words that outweigh those: of training, of tools, of other runtimes' kernels, and of parts beside the decoder.
const HARMLESS_WORDS: &str = "abliteration audio aux backend balance cache calibration checkpoint checkpointing coef \
    compile draft dropout dtype flash fp8 fp16 fp32 fuse fused fusion grad gradient image impl implementation init \
    initializer jitter kernel_backend learning loss lr merge mm mtp nextn optiq optimizer parallel_size patch pdrop \
    perceiver pixel projector quant quantization quantized recompute resampler router_logits save seed speculative \
    to_keep token_id train training unsloth video vision visual";

/// Keys that every family reads, that its tensors decide on, or that mean nothing without another key.
const SHARED_KEYS: &str = "attention_bias chunk_size_feed_forward full_attention_interval hidden_act hidden_activation \
    layer_norm_eps layer_norm_epsilon max_window_layers moe_intermediate_size n_shared_experts norm_eps norm_topk_prob \
    num_attention_heads num_experts_per_tok partial_rotary_factor qkv_bias query_pre_attn_scalar rms_norm_eps \
    rope_local_base_freq rope_parameters rope_scaling rope_theta rope_traditional rope_type decoder_sparse_step \
    shared_expert_intermediate_size sliding_window sliding_window_pattern top_k_experts topk_group use_sliding_window";

/// Keys that change the computation of any family unless they have one of these values.
const SHARED_FIXED: &[(&str, &str)] = &[
    ("is_causal", "true"),
    ("is_encoder_decoder", "false"),
    ("output_gate_type", "\"silu\""),
    ("output_gate_type", "\"swish\""),
    ("position_embedding_type", "\"rope\""),
    ("position_embedding_type", "\"rotary\""),
    ("rope_is_neox_style", "true"),
    ("use_pos_enc", "true"),
    ("use_rope", "true"),
];

/// Keys of a set of RoPE parameters that are read, then those that transformers and mlx-lm ignore as well.
const ROPE_KEYS: &str = "beta_fast beta_slow factor high_freq_factor low_freq_factor mrope_interleaved mrope_section \
    mscale mscale_all_dim original_max_position_embeddings partial_rotary_factor rope_theta rope_type truncate type \
    attn_factor extrapolation_factor finetuned interleaved max_position_embeddings";

/// Checks the keys of a decoder's `config.json`. Other files pass: parsing them says what is wrong.
///
/// # Errors
/// The keys that would be ignored, by name.
pub(crate) fn check(json: &[u8]) -> Result<(), ConfigError> {
    let parts = serde_json::from_slice(json).ok().map(parse::family_and_text);
    let (Some(Ok((family, Value::Object(text)))), Ok(config)) = (parts, DecoderConfig::parse(json)) else {
        return Ok(());
    };
    let mut refused = other_than_fixed(&text, family);
    let unread = text.iter().filter(|(key, value)| {
        let is_of_table =
            config.streams.is_some() && TABLE_PREFIXES.iter().any(|start| key.starts_with(start));
        (is_computing(key) || is_of_table) && !is_off(key, value) && !is_read(key, value, family, &config)
    });
    refused.extend(unread.map(|(key, _)| format!("`{key}`")));
    for section in ["rope_parameters", "rope_scaling"] {
        if let Some(Value::Object(rope)) = text.get(section) {
            refused.extend(unread_of_rope(section, rope, family, &config));
        }
    }
    let keys = match refused.as_slice() {
        [] => return Ok(()),
        [key] => format!("{key} is"),
        keys => format!("{} are", keys.join(", ")),
    };
    Err(ConfigError::Unsupported(format!(
        "{keys} not supported for `{}`, and answers would be wrong otherwise",
        family.model_type()
    )))
}

/// The keys that speak of the computation, are not off, and are neither shared nor among `known`.
pub(crate) fn unknown_keys<'a>(text: &'a Map<String, Value>, known: &str) -> Vec<&'a str> {
    let unknown = text.iter().filter(|(key, value)| {
        is_computing(key) && !is_off(key, value) && !is_among(key, SHARED_KEYS) && !is_among(key, known)
    });
    unknown.map(|(key, _)| key.as_str()).collect()
}

/// A family's own keys and values take the place of the shared ones.
fn other_than_fixed(text: &Map<String, Value>, family: &Family) -> Vec<String> {
    let is_own = |key: &str| family.keys.contains(&key) || is_fixed(key, family.fixed);
    let shared = SHARED_FIXED.iter().filter(|(key, _)| !is_own(key));
    let fixed: Vec<(&str, &str)> = family.fixed.iter().chain(shared).copied().collect();
    let mut refused = Vec::new();
    for (path, _) in &fixed {
        let mut parts = path.split('.');
        let first = parts.next().and_then(|key| text.get(key));
        let value = first.map_or(&Value::Null, |first| parts.fold(first, |value, key| &value[key]));
        let mut allowed = fixed.iter().filter(|(other, _)| other == path);
        if !value.is_null() && !allowed.any(|(_, json)| is_equal(value, json)) {
            refused.push(match value {
                Value::Array(_) | Value::Object(_) => format!("`{path}`"),
                _ => format!("`{path}: {value}`"),
            });
        }
    }
    refused.dedup();
    refused
}

fn is_fixed(key: &str, fixed: &[(&str, &str)]) -> bool {
    fixed.iter().any(|(other, _)| *other == key)
}

/// 7 and 7.0 are equal.
fn is_equal(value: &Value, json: &str) -> bool {
    serde_json::from_str::<Value>(json).is_ok_and(|other| match (value.as_f64(), other.as_f64()) {
        (Some(value), Some(other)) => is_close(value, other),
        _ => *value == other,
    })
}

fn is_close(value: f64, other: f64) -> bool {
    (value - other).abs() <= 1e-4 * other.abs()
}

fn is_computing(key: &str) -> bool {
    // transformers marks its bookkeeping with an underscore.
    !key.starts_with('_') && has_word(key, COMPUTING_WORDS) && !has_word(key, HARMLESS_WORDS)
}

fn has_word(key: &str, words: &str) -> bool {
    let key = format!("_{}_", key.to_ascii_lowercase());
    words.split(' ').any(|word| key.contains(&format!("_{word}_")))
}

fn is_among(key: &str, keys: &str) -> bool {
    keys.split(' ').any(|other| other == key)
}

/// Whether the value is the one with which a feature does nothing.
fn is_off(key: &str, value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => {
            let is_factor = has_word(key, "factor multiplier multipliers scale scaling");
            number.as_f64() == Some(0.0) || (is_factor && number.as_f64() == Some(1.0))
        }
        Value::String(text) => matches!(text.as_str(), "" | "none" | "default"),
        Value::Array(values) => values.is_empty(),
        Value::Object(values) => values.is_empty(),
    }
}

fn is_read(key: &str, value: &Value, family: &Family, config: &DecoderConfig) -> bool {
    let routing = config.experts.as_ref().map(|experts| experts.routing);
    let is_read_by_block = match key {
        "num_experts" | "num_local_experts" | "n_routed_experts" => routing.is_some(),
        "routed_scaling_factor" => routing.is_some_and(|routing| routing != Routing::Softmax),
        "final_logit_softcapping" => config.softcap.is_some(),
        "use_qk_norm" => config.qk_norm,
        "attn_output_gate" => config.has_output_gate,
        "rotary_dim" => value.as_u64() == Some(config.rotary_dim.into()),
        "conv_L_cache" | "linear_conv_kernel_dim" => config.has_recurrent_layers(),
        _ => is_among(key, SHARED_KEYS),
    };
    is_read_by_block
        || family.keys.contains(&key)
        || is_fixed(key, family.fixed)
        || is_fixed(key, SHARED_FIXED)
}

/// Every key among the RoPE parameters counts, whatever its name. They are one set, or a set for each kind of layer.
fn unread_of_rope(
    path: &str,
    rope: &Map<String, Value>,
    family: &Family,
    config: &DecoderConfig,
) -> Vec<String> {
    let magnitude = match config.rope_scaling {
        RopeScaling::Yarn { magnitude, .. } => f64::from(magnitude),
        _ => 1.0,
    };
    let mut refused = Vec::new();
    for (key, value) in rope {
        let is_read = match (key.as_str(), value) {
            (_, _) if family.keys.contains(&key.as_str()) => true,
            ("full_attention" | "sliding_attention", Value::Object(set)) => {
                refused.extend(unread_of_rope(&format!("{path}.{key}"), set, family, config));
                true
            }
            ("attention_factor", Value::Number(factor)) => {
                factor.as_f64().is_some_and(|factor| is_close(factor, magnitude))
            }
            ("llama_4_scaling_beta", _) if config.long_scores.is_some() => true,
            _ => is_among(key, ROPE_KEYS) || is_off(key, value),
        };
        if !is_read {
            refused.push(format!("`{path}.{key}`"));
        }
    }
    refused
}
