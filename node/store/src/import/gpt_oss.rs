//! gpt-oss, as `gpt-oss` and as Ollama's `gptoss`. Its experts stay in MXFP4.

use serde_json::{Value, json};

use super::mapping::{self, Mapping};
use super::names;
use crate::config_gguf::Metadata;
use crate::gguf::GgufTensor;

const MODULES: [(&str, &str); 6] = [
    ("attn_sinks.weight", "self_attn.sinks"),
    ("attn_out", "self_attn.o_proj"),
    ("ffn_gate_inp", "mlp.router"),
    ("ffn_gate_exps", "mlp.experts.gate_proj"),
    ("ffn_up_exps", "mlp.experts.up_proj"),
    ("ffn_down_exps", "mlp.experts.down_proj"),
];

pub(super) fn convert<'a>(metadata: &Metadata<'a>) -> Result<(Value, Vec<Mapping<'a>>), String> {
    metadata.check_chat_keys(&[])?;
    let (key_heads, head_dim) = (metadata.count("attention.head_count_kv")?, metadata.head_dim("")?);
    metadata.check_equals("rope.dimension_count", head_dim)?;
    // Ollama's files do not name the type of their scaling.
    let mut rope = metadata.rope(Some("yarn"))?;
    if rope["rope_type"] == "yarn" && rope["truncate"].is_null() {
        // As OpenAI publishes it; older converters drop the key.
        rope["truncate"] = json!(false);
    }
    let layers = metadata.layers()?;
    let kinds = ["sliding_attention", "full_attention"].into_iter().cycle();
    let config = metadata.decoder_config(json!({
        "model_type": "gpt_oss",
        "num_hidden_layers": layers,
        "layer_types": kinds.take(layers).collect::<Vec<_>>(),
        "sliding_window": metadata.count("attention.sliding_window")?,
        "num_key_value_heads": key_heads,
        "head_dim": head_dim,
        "rope_theta": metadata.required("rope.freq_base")?,
        "rope_scaling": rope,
        "intermediate_size": metadata.count("feed_forward_length")?,
        "num_local_experts": metadata.count("expert_count")?,
        "num_experts_per_tok": metadata.count("expert_used_count")?,
    }))?;
    let mut all = Vec::new();
    for (name, tensor) in &metadata.gguf.tensors {
        all.extend(tensors(name, tensor, (key_heads * head_dim) as usize)?);
    }
    mapping::avoid_f16(&mut all);
    Ok((config, all))
}

fn tensors<'a>(name: &str, source: &'a GgufTensor, key_rows: usize) -> Result<Vec<Mapping<'a>>, String> {
    let Some((layer, rest)) = names::of_layer(name) else {
        let stored = names::decoder(name, &[]).ok_or_else(|| names::unexpected(name))?;
        return Ok(vec![Mapping::new(stored, source)]);
    };
    let path = format!("model.layers.{layer}");
    // Some versions of Ollama leave out the experts' `.weight`.
    let (module, part) = rest.split_once('.').unwrap_or((rest, "weight"));
    match module {
        "attn_qkv" => mapping::split_qkv(source, &path, part, key_rows),
        // Rows of the gate and of the up projection take turns.
        "ffn_gate_up_exps" => {
            let of = |(first, name): (usize, &str)| {
                let mapping = Mapping::new(format!("{path}.mlp.experts.{name}.{part}"), source);
                let rows = (first..mapping.length(1)).step_by(2);
                mapping.selecting(1, rows)
            };
            ["gate_proj", "up_proj"].into_iter().enumerate().map(of).collect()
        }
        _ => {
            let stored = names::in_layer(&format!("{module}.{part}"), &MODULES);
            let stored = stored.ok_or_else(|| names::unexpected(name))?;
            Ok(vec![Mapping::new(format!("{path}.{stored}"), source)])
        }
    }
}
