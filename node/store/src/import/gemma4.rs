//! Gemma 4 in all its sizes: with per-layer embeddings and shared KV, with experts, and dense.

use serde_json::{Value, json};

use super::mapping::{self, Mapping};
use super::names;
use crate::config_gguf::Metadata;
use crate::gguf::GgufTensor;
use crate::quants;

/// Keys beyond the usual ones.
const KEYS: [&str; 8] = [
    "attention.key_length_swa",
    "attention.shared_kv_layers",
    "attention.sliding_window_pattern",
    "attention.value_length_swa",
    "embedding_length_per_layer_input",
    "final_logit_softcapping",
    "rope.dimension_count_swa",
    "rope.freq_base_swa",
];

const MODULES: [(&str, &str); 15] = [
    ("ffn_norm", "pre_feedforward_layernorm"),
    ("pre_ffw_norm_2", "pre_feedforward_layernorm_2"),
    ("post_ffw_norm_1", "post_feedforward_layernorm_1"),
    ("post_ffw_norm_2", "post_feedforward_layernorm_2"),
    ("inp_gate", "per_layer_input_gate"),
    ("proj", "per_layer_projection"),
    ("post_norm", "post_per_layer_input_norm"),
    ("layer_output_scale.weight", "layer_scalar"),
    ("ffn_gate_inp.weight", "router.proj.weight"),
    ("ffn_gate_inp.scale", "router.scale"),
    ("ffn_down_exps.scale", "router.per_expert_scale"),
    // Ollama's earlier name for it.
    ("ffn_gate_inp.per_expert_scale", "router.per_expert_scale"),
    ("ffn_gate_exps", "experts.switch_glu.gate_proj"),
    ("ffn_up_exps", "experts.switch_glu.up_proj"),
    ("ffn_down_exps", "experts.switch_glu.down_proj"),
];

/// Factors of the global layers' frequencies: 1 for a pair that turns, and 1e30 for the others.
const ROPE_FACTORS: &str = "rope_freqs.weight";
/// The part of a global head that turns in every published model.
const USUAL_ROTARY_FACTOR: f64 = 0.25;

#[derive(Clone, Copy)]
struct Heads {
    key_heads: u64,
    dim: u64,
}

struct Layout {
    has_window: Vec<bool>,
    local: Heads,
    global: Heads,
}

pub(super) fn convert<'a>(metadata: &Metadata<'a>) -> Result<(Value, Vec<Mapping<'a>>), String> {
    metadata.check_chat_keys(&KEYS)?;
    let layout = Layout::of(metadata)?;
    let mut tensors = Vec::new();
    for (name, tensor) in &metadata.gguf.tensors {
        tensors.extend(layout.tensors(name, tensor)?);
    }
    mapping::avoid_f16(&mut tensors);
    // No key says that global layers use their keys as values.
    let first_global = layout.has_window.iter().position(|has_window| !has_window);
    let values = first_global.map(|layer| format!("model.layers.{layer}.self_attn.v_proj.weight"));
    let keys_are_values = values.is_some_and(|name| tensors.iter().all(|tensor| tensor.name != name));
    Ok((config(metadata, &layout, keys_are_values)?, tensors))
}

fn config(metadata: &Metadata<'_>, layout: &Layout, keys_are_values: bool) -> Result<Value, String> {
    let layers = layout.has_window.len();
    let shared = metadata.optional("attention.shared_kv_layers").unwrap_or(0.0) as usize;
    let (width, is_doubled) = mlp_width(metadata, layers, shared)?;
    let kind = |has_window: &bool| if *has_window { "sliding_attention" } else { "full_attention" };
    let mut config = metadata.decoder_config(json!({
        "model_type": "gemma4_text",
        "num_hidden_layers": layers,
        "layer_types": layout.has_window.iter().map(kind).collect::<Vec<_>>(),
        "sliding_window": metadata.count("attention.sliding_window")?,
        "intermediate_size": width,
        "use_double_wide_mlp": is_doubled,
        "num_kv_shared_layers": shared,
        "num_key_value_heads": layout.local.key_heads,
        "head_dim": layout.local.dim,
        "num_global_key_value_heads": layout.global.key_heads,
        "global_head_dim": layout.global.dim,
        "attention_k_eq_v": keys_are_values,
        "rope_parameters": rope(metadata, layout)?,
        "hidden_size_per_layer_input": metadata.optional("embedding_length_per_layer_input").unwrap_or(0.0) as u64,
        "final_logit_softcapping": metadata.optional("final_logit_softcapping").filter(|cap| *cap > 0.0),
    }))?;
    if let Some(embedding) = metadata.gguf.tensors.get("per_layer_token_embd.weight") {
        config["vocab_size_per_layer_input"] = json!(embedding.shape[0]);
    }
    if metadata.optional("expert_count").is_some_and(|count| count > 0.0) {
        config["enable_moe_block"] = json!(true);
        config["num_experts"] = json!(metadata.count("expert_count")?);
        config["top_k_experts"] = json!(metadata.count("expert_used_count")?);
        config["moe_intermediate_size"] = json!(metadata.count("expert_feed_forward_length")?);
    }
    Ok(config)
}

/// Returns the width of the MLPs, and whether the last `shared` layers have twice that.
fn mlp_width(metadata: &Metadata<'_>, layers: usize, shared: usize) -> Result<(u64, bool), String> {
    let key = "feed_forward_length";
    let first_shared = layers.saturating_sub(shared);
    let width = metadata.common_to(key, 0..first_shared)?;
    if shared == 0 {
        return Ok((width, false));
    }
    match metadata.common_to(key, first_shared..layers)? {
        last if last == width || last == 2 * width => Ok((width, last != width)),
        last => Err(format!("`gemma4.{key}` is {width}, and {last} in the last layers: not supported")),
    }
}

fn rope(metadata: &Metadata<'_>, layout: &Layout) -> Result<Value, String> {
    if metadata.rope(None)?["rope_type"] != "default" {
        return Err("`gemma4.rope.scaling` is not supported".to_owned());
    }
    for (suffix, heads) in [("", layout.global), ("_swa", layout.local)] {
        metadata.check_equals(&format!("rope.dimension_count{suffix}"), heads.dim)?;
    }
    Ok(json!({
        "full_attention": {
            "rope_type": "proportional",
            "rope_theta": metadata.required("rope.freq_base")?,
            "partial_rotary_factor": rotary_factor(metadata, layout.global.dim)?,
        },
        "sliding_attention": {
            "rope_type": "default",
            "rope_theta": metadata.optional("rope.freq_base_swa").unwrap_or(1e4),
        },
    }))
}

fn rotary_factor(metadata: &Metadata<'_>, head_dim: u64) -> Result<f64, String> {
    let gguf = metadata.gguf;
    // The check before a download has only the header, and needs no exact value.
    if !gguf.has_data() {
        return Ok(USUAL_ROTARY_FACTOR);
    }
    let tensor = gguf.tensors.get(ROPE_FACTORS);
    let tensor = tensor
        .filter(|tensor| tensor.shape == [head_dim / 2])
        .ok_or_else(|| format!("tensor `{ROPE_FACTORS}` is missing or has another length"))?;
    let bytes = gguf.data(tensor).map_err(|error| error.to_string())?;
    let factors = quants::floats(tensor.kind, &bytes);
    let turning = factors.iter().take_while(|factor| **factor == 1.0).count();
    if factors[turning..].iter().all(|factor| *factor > 1e20) {
        Ok(2.0 * turning as f64 / head_dim as f64)
    } else {
        Err(format!("`{ROPE_FACTORS}` scales frequencies, which is not supported"))
    }
}

impl Layout {
    fn of(metadata: &Metadata<'_>) -> Result<Self, String> {
        let layers = metadata.layers()?;
        let pattern = metadata
            .list("attention.sliding_window_pattern")
            .filter(|pattern| pattern.len() == layers)
            .ok_or("metadata `gemma4.attention.sliding_window_pattern` does not list every layer")?;
        let has_window: Vec<bool> = pattern.iter().map(|flag| *flag != 0.0).collect();
        let heads = |of_window: bool, suffix: &str| -> Result<Heads, String> {
            let its_layers = (0..layers).filter(|layer| has_window[*layer] == of_window);
            Ok(Heads {
                key_heads: metadata.common_to("attention.head_count_kv", its_layers)?,
                dim: metadata.head_dim(suffix)?,
            })
        };
        Ok(Self { local: heads(true, "_swa")?, global: heads(false, "")?, has_window })
    }

    fn tensors<'a>(&self, name: &str, source: &'a GgufTensor) -> Result<Vec<Mapping<'a>>, String> {
        if let Some((layer, rest)) = names::of_layer(name) {
            let path = format!("model.layers.{layer}");
            if rest == "ffn_gate_up_exps.weight" {
                return mapping::split_experts(source, &format!("{path}.experts.switch_glu"));
            }
            if let Some(part) = rest.strip_prefix("attn_qkv.") {
                let heads = match self.has_window.get(layer) {
                    Some(true) => self.local,
                    _ => self.global,
                };
                return mapping::split_qkv(source, &path, part, (heads.key_heads * heads.dim) as usize);
            }
        }
        let stored = match name {
            ROPE_FACTORS => return Ok(Vec::new()),
            "per_layer_token_embd.weight" => "model.embed_tokens_per_layer.weight".to_owned(),
            "per_layer_model_proj.weight" => "model.per_layer_model_projection.weight".to_owned(),
            "per_layer_proj_norm.weight" => "model.per_layer_projection_norm.weight".to_owned(),
            _ => names::decoder(name, &MODULES).ok_or_else(|| names::unexpected(name))?,
        };
        Ok(vec![Mapping::new(stored, source)])
    }
}
