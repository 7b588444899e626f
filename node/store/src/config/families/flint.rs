//! Flint: experts, attention sinks, and sliding windows between layers without rope.

use serde::Deserialize;
use serde_json::{Value, json};

use super::Family;
use crate::config::fields::{Fields, set_defaults};
use crate::config::{AttentionConfig, DecoderConfig, ExpertsConfig, RopeConfig, Routing};
use crate::config_error::ConfigError;
use crate::layers::{self, number};

pub(super) const FAMILY: Family = Family {
    model_types: &["flint"],
    example: "RecursiveSI/flint-int4",
    prepare,
    resolve,
    aliases: &[
        (".self_attn.softmax_offset.", ".self_attn.sinks."),
        (".mlp.expert_bias.", ".mlp.gate.e_score_correction_bias."),
        (".mlp.gate.expert_bias.", ".mlp.gate.e_score_correction_bias."),
    ],
    keys: &[
        "attention_factor",
        "kv_group_size",
        "kv_key_bits",
        "kv_value_bits",
        "mlx_export",
        "no_rope_layer_indices",
        "router_expert_bias",
        "softmax_type_source",
    ],
    fixed: &[
        ("attention_sink", "true"),
        ("decoder_sparse_step", "1"),
        ("rope_traditional", "false"),
        ("router_score_function", "\"sigmoid\""),
        ("scoring_func", "\"sigmoid\""),
        ("softmax_type", "\"learnable\""),
    ],
    ..Family::USUAL
};

#[derive(Deserialize)]
struct Own {
    no_rope_layer_indices: Option<Vec<usize>>,
}

fn prepare(json: &mut Value) {
    set_defaults(
        json,
        json!({
            "hidden_size": 2048, "intermediate_size": 6144, "num_hidden_layers": 49, "num_attention_heads": 32,
            "num_key_value_heads": 4, "head_dim": 128, "vocab_size": 150_144, "max_position_embeddings": 262_144,
            "rms_norm_eps": 1e-6, "sliding_window": 513, "num_experts": 256, "num_experts_per_tok": 6,
            "moe_intermediate_size": 512, "shared_expert_intermediate_size": 1024,
        }),
    );
    let overrides = exported_packings(json);
    if let Some(quantization) = json.get_mut("quantization") {
        set_defaults(quantization, overrides);
    }
}

/// The makers' files for MLX name the bits of embeddings and experts in `mlx_export`, and not in `quantization`.
fn exported_packings(json: &Value) -> Value {
    let (export, usual) = (&json["mlx_export"], &json["quantization"]);
    let packing =
        |bits: &Value| json!({ "bits": bits, "group_size": usual["group_size"], "mode": usual["mode"] });
    let mut packings = serde_json::Map::new();
    if export["embedding_bits"].is_number() && usual["language_model.model.embed_tokens"].is_null() {
        packings.insert("model.embed_tokens".to_owned(), packing(&export["embedding_bits"]));
    }
    let expert_bits = &export["routed_expert_bits"];
    if expert_bits.is_number() && *expert_bits != export["bits"] {
        for layer in 0..json["num_hidden_layers"].as_u64().unwrap_or(0).min(1024) {
            for matrix in ["gate_proj", "up_proj", "down_proj"] {
                packings
                    .insert(format!("model.layers.{layer}.mlp.switch_mlp.{matrix}"), packing(expert_bits));
            }
        }
    }
    packings.into()
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let (own, raw) = (fields.own::<Own>()?, fields.raw);
    let is_sliding = layers::of_layers(raw, "sliding_attention", 1)?;
    let usual = if raw.use_sliding_window.unwrap_or(true) && raw.sliding_window.is_some() {
        fields.decoder_with_listed_windows()?
    } else {
        fields.decoder()?
    };
    let rope = RopeConfig::of_whole_heads(fields.rope(), &usual)?;
    // Without the list, transformers rotates only sliding layers, and mlx-vlm all.
    let has_rope = |layer: usize| match &own.no_rope_layer_indices {
        Some(listed) => !listed.contains(&layer),
        None => is_sliding[layer] || fields.json["transformers_version"].is_null(),
    };
    let shared_width = raw.shared_expert_intermediate_size.filter(|width| *width > 0);
    let experts = ExpertsConfig {
        shared_width: shared_width
            .map(|width| number("shared_expert_intermediate_size", Some(width), 1 << 20))
            .transpose()?,
        routing: Routing::Sigmoid { groups: 1, active_groups: 1, scale: 1.0 },
        ..fields.experts()?
    };
    Ok(DecoderConfig {
        qk_norm: true,
        has_sinks: true,
        attention_scale: (usual.head_dim as f32).powf(-0.5),
        attention: AttentionConfig::with_ropes(&usual, |layer| has_rope(layer).then_some(rope)),
        experts: Some(experts),
        ..usual
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(mut json: Value) -> Result<DecoderConfig, String> {
        let layer_types = ["full_attention", "sliding_attention"];
        set_defaults(
            &mut json,
            json!({ "model_type": "flint", "num_hidden_layers": 2, "layer_types": layer_types }),
        );
        DecoderConfig::parse(json.to_string().as_bytes())
    }

    #[test]
    fn layers_without_rope_follow_the_writer_of_the_file() -> Result<(), String> {
        for (json, expected) in [
            (json!({ "no_rope_layer_indices": [1], "transformers_version": "5.27.1" }), [true, false]),
            (json!({ "transformers_version": "5.27.1" }), [false, true]),
            (json!({}), [true, true]),
        ] {
            let layers = with(json.clone())?.attention.layers;
            let found: Vec<bool> = layers.iter().map(|layer| layer.rope.is_some()).collect();
            assert_eq!(found, expected, "{json}");
        }
        Ok(())
    }

    #[test]
    fn a_window_that_is_off_does_not_bound_the_context() -> Result<(), String> {
        let config = with(json!({ "use_sliding_window": false }))?;
        assert_eq!((config.window(), config.context), (None, 262_144));
        Ok(())
    }

    #[test]
    fn the_export_names_the_bits_of_embeddings_and_experts() -> Result<(), String> {
        let config = with(json!({
            "quantization": { "bits": 4, "group_size": 64 },
            "mlx_export": { "bits": 4, "embedding_bits": 8, "routed_expert_bits": 3 },
        }))?;
        let quantization = config.quantization.ok_or("not quantised")?;
        let layers = ["model.embed_tokens", "model.layers.1.mlp.switch_mlp.up_proj", "lm_head"];
        let bits = layers.map(|layer| quantization.of(layer).map(|packing| packing.bits));
        assert_eq!(bits, [Some(8), Some(3), Some(4)]);
        Ok(())
    }
}
