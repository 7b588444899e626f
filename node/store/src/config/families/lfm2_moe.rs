//! LFM2 with experts after its first layers.

use serde_json::{Value, json};

use super::{Family, lfm2};
use crate::config::attention::positive;
use crate::config::fields::{Fields, copy_key, set_defaults};
use crate::config::{DecoderConfig, ExpertsConfig, Routing};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["lfm2_moe"],
    example: "mlx-community/LFM2-8B-A1B-4bit",
    prepare,
    resolve,
    keys: &["full_attn_idxs", "num_dense_layers", "tie_embedding", "use_expert_bias"],
    fixed: &[("conv_bias", "false")],
    ..Family::USUAL
};

fn prepare(json: &mut Value) {
    set_defaults(json, json!({ "num_dense_layers": 2, "norm_eps": 1e-5, "conv_L_cache": 3 }));
    copy_key(json, "num_dense_layers", "first_k_dense_replace");
    copy_key(json, "norm_eps", "rms_norm_eps");
    copy_key(json, "tie_embedding", "tie_word_embeddings");
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let scale = positive("routed_scaling_factor", fields.raw.routed_scaling_factor.unwrap_or(1.0))?;
    let experts = ExpertsConfig {
        routing: Routing::Sigmoid { groups: 1, active_groups: 1, scale },
        ..fields.experts()?
    };
    let usual = lfm2::resolve(fields)?;
    Ok(DecoderConfig {
        // The width of its dense layers is never adjusted.
        intermediate_size: fields.raw.intermediate_size.unwrap_or(usual.intermediate_size),
        experts: Some(experts),
        ..usual
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ModelFolder;

    #[test]
    fn a_folder_without_a_head_is_tied_whatever_its_key_says() -> Result<(), Box<dyn std::error::Error>> {
        let tiny = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/tiny/lfm2_moe_q4");
        let folder = tempfile::tempdir()?;
        std::fs::copy(tiny.join("model.safetensors"), folder.path().join("model.safetensors"))?;
        let mut config: Value = serde_json::from_slice(&std::fs::read(tiny.join("config.json"))?)?;
        config["tie_word_embeddings"] = json!(false);
        config["tie_embedding"] = json!(false);
        std::fs::write(folder.path().join("config.json"), config.to_string())?;
        assert!(ModelFolder::open_published(folder.path())?.is_tied());
        Ok(())
    }
}
