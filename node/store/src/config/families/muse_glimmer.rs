//! Muse-Glimmer: gated attention, sliding windows between layers without rope, and four norms in each layer.

use serde::Deserialize;
use serde_json::{Value, json};

use super::Family;
use crate::config::attention::{check_length, positive};
use crate::config::fields::{Fields, set_defaults};
use crate::config::{AttentionConfig, DecoderConfig, NormsConfig, OutputGate, RopeConfig};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["muse_glimmer", "muse_glimmer_text"],
    example: "mlx-community/Muse-Glimmer-30B-4bit",
    prepare,
    resolve,
    non_text: &["vision_adapter", "vision_projection"],
    keys: &[
        "attention_factor",
        "final_logit_softcapping",
        "layer_rope_theta",
        "out_hidden_size",
        "output_multiplier",
        "post_norm_eps",
        "projector_hidden_act",
        "projector_hidden_size",
        "qk_scale_factor",
    ],
    fixed: &[("rope_traditional", "false")],
    ..Family::USUAL
};

#[derive(Deserialize)]
struct Own {
    final_logit_softcapping: f32,
    /// Only says which layers have the common rope: 0 stands for none.
    layer_rope_theta: Option<Vec<f32>>,
    output_multiplier: f32,
    post_norm_eps: f32,
    qk_scale_factor: f32,
}

fn prepare(json: &mut Value) {
    set_defaults(
        json,
        json!({
            "hidden_size": 6656, "intermediate_size": 19_968, "num_hidden_layers": 52, "num_attention_heads": 32,
            "num_key_value_heads": 2, "head_dim": 128, "vocab_size": 202_048, "max_position_embeddings": 131_072,
            "rms_norm_eps": 1e-5, "post_norm_eps": 1e-8, "rope_theta": 5e5, "sliding_window": 2048,
            "sliding_window_pattern": 4, "qk_scale_factor": 3.87, "output_multiplier": 0.196_116_135,
            "final_logit_softcapping": 20.0,
        }),
    );
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let own: Own = fields.own()?;
    let usual = fields.decoder_with_windows()?;
    let rope = RopeConfig::of_whole_heads(fields.rope(), &usual)?;
    if let Some(thetas) = &own.layer_rope_theta {
        check_length("layer_rope_theta", thetas, &usual)?;
    }
    let has_rope = |layer: usize| match &own.layer_rope_theta {
        Some(thetas) => thetas[layer] > 0.0,
        None => usual.has_window(layer as u32),
    };
    let attention = AttentionConfig {
        gate: Some(OutputGate::Sigmoid),
        has_weightless_qk_norm: true,
        ..AttentionConfig::with_ropes(&usual, |layer| has_rope(layer).then_some(rope))
    };
    Ok(DecoderConfig {
        attention,
        attention_scale: positive("qk_scale_factor", own.qk_scale_factor)? / (usual.head_dim as f32).sqrt(),
        norms: NormsConfig {
            output_eps: Some(positive("post_norm_eps", own.post_norm_eps)?),
            are_zero_centred: true,
            has_embedding_norm: true,
        },
        logit_scale: positive("output_multiplier", own.output_multiplier)?,
        softcap: Some(positive("final_logit_softcapping", own.final_logit_softcapping)?),
        ..usual
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(mut text: Value) -> Result<DecoderConfig, String> {
        text["model_type"] = "muse_glimmer_text".into();
        let json = json!({ "model_type": "muse_glimmer", "text_config": text });
        DecoderConfig::parse(json.to_string().as_bytes())
    }

    #[test]
    fn every_fourth_layer_sees_all_tokens_without_rope() -> Result<(), String> {
        let config = with(json!({}))?;
        for (layer, attention) in (0..).zip(&config.attention.layers) {
            let is_local = layer % 4 != 3;
            let found = (config.has_window(layer), attention.rope.is_some());
            assert_eq!(found, (is_local, is_local), "layer {layer}");
        }
        assert_eq!((config.attention.layers.len(), config.context), (52, 131_072));
        Ok(())
    }

    #[test]
    fn values_that_cannot_run_are_refused_by_name() {
        for (key, value) in [
            ("layer_rope_theta", json!([5e5, 0])),
            ("post_norm_eps", json!(0)),
            ("final_logit_softcapping", json!(0)),
            ("partial_rotary_factor", json!(0.5)),
        ] {
            let parsed = with(json!({ key: value }));
            assert!(parsed.as_ref().is_err_and(|why| why.contains(key)), "{key}: {parsed:?}");
        }
    }
}
