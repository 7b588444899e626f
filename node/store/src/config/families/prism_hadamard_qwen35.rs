//! Bonsai 2: Qwen3.5 in 2 bits, with a Hadamard rotation folded into the layers that its manifest lists.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{Family, qwen3_5};
use crate::config::fields::Fields;
use crate::config::{DecoderConfig, LayerKind};
use crate::config_error::ConfigError;
use crate::quantization::{Mode, Packing};

pub(super) const FAMILY: Family = Family {
    model_types: &["prism_hadamard_qwen35"],
    example: "prism-ml/Ternary-Bonsai-2-27B-mlx-2bit",
    wraps_another: true,
    resolve,
    keys: &[
        "schema_version",
        "tensor_namespace",
        "modules",
        "components",
        "requires_runtime",
        "hadamard_config",
    ],
    fixed: &[
        ("attn_output_gate", "true"),
        ("gdn_activation_layout", r#""grouped""#),
        ("base_model_type", r#""qwen3_5""#),
    ],
    ..Family::USUAL
};

const PACKING: Packing = Packing { mode: Mode::Affine, group_size: 128, bits: 2 };
/// 0 stands for a layer that is packed without a rotation.
const BLOCKS: [u32; 6] = [0, 512, 1024, 2048, 4096, 8192];
const EMBEDDING: &str = "model.embed_tokens";

#[derive(Deserialize)]
struct Manifest {
    schema_version: Option<u32>,
    tensor_namespace: Option<String>,
    modules: Vec<Module>,
}

/// A further key would describe another transform.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Module {
    path: String,
    block: u32,
    embedding: bool,
    dtype: String,
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let manifest: Manifest = fields.own()?;
    let schema = manifest.schema_version.unwrap_or(2);
    match (schema, manifest.tensor_namespace.as_deref()) {
        (1, Some("mlx-lm-text")) | (2, None | Some("mlx-vlm-qwen3_5")) => {}
        (_, namespace) => {
            let namespace = namespace.unwrap_or_default();
            return Err(ConfigError::Unsupported(format!(
                "schema_version {schema} with tensor_namespace `{namespace}` is not supported"
            )));
        }
    }
    if fields.raw.num_experts.is_some_and(|count| count > 0) {
        return Err(ConfigError::Unsupported(
            "num_experts is not supported with Hadamard rotations".to_owned(),
        ));
    }
    let usual = qwen3_5::resolve(fields)?;
    if usual.quantization.as_ref().map(|all| all.default) != Some(PACKING) {
        return Err("quantization must be affine, with 2 bits in groups of 128".into());
    }
    Ok(DecoderConfig { hadamard_blocks: blocks(manifest.modules, &usual)?, ..usual })
}

fn blocks(modules: Vec<Module>, config: &DecoderConfig) -> Result<BTreeMap<String, u32>, String> {
    let mut blocks = BTreeMap::new();
    for module in modules {
        let (path, block) = (&module.path, module.block);
        let width = input_width(path, config).filter(|_| module.embedding == (path == EMBEDDING));
        let width =
            width.ok_or_else(|| format!("modules lists `{path}`, but the model has no such layer"))?;
        if module.dtype != "float16" {
            return Err(format!(
                "modules has dtype `{}` for `{path}`: only float16 is supported",
                module.dtype
            ));
        }
        if !BLOCKS.contains(&block) || !width.is_multiple_of(block.max(PACKING.group_size).into()) {
            return Err(format!(
                "modules has a block of {block} for `{path}`, whose input has a width of {width}"
            ));
        }
        if blocks.insert(path.clone(), block).is_some() {
            return Err(format!("modules lists `{path}` twice"));
        }
    }
    if blocks.is_empty() { Err("modules is empty".to_owned()) } else { Ok(blocks) }
}

/// `None` unless the model has a linear layer or an embedding at this path.
fn input_width(path: &str, config: &DecoderConfig) -> Option<u64> {
    let hidden = config.hidden_size.into();
    if path == EMBEDDING || path == "lm_head" {
        return Some(hidden);
    }
    let (number, module) = path.strip_prefix("model.layers.")?.split_once('.')?;
    let layer = number.parse::<usize>().ok().filter(|layer| layer.to_string() == number)?;
    match (*config.layer_kinds.get(layer)?, module.split_once('.')?) {
        (_, ("mlp", "down_proj")) => Some(config.intermediate_size.into()),
        (LayerKind::FullAttention, ("self_attn", "o_proj")) => {
            Some(u64::from(config.num_attention_heads) * u64::from(config.head_dim))
        }
        (LayerKind::Delta(delta), ("linear_attn", "out_proj")) => {
            Some((delta.value_heads * delta.value_dim).into())
        }
        (_, ("mlp", "gate_proj" | "up_proj"))
        | (LayerKind::FullAttention, ("self_attn", "q_proj" | "k_proj" | "v_proj"))
        | (LayerKind::Delta(_), ("linear_attn", "in_proj_qkv" | "in_proj_z" | "in_proj_b" | "in_proj_a")) => {
            Some(hidden)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The layout and sizes of the 27B, with three of its modules.
    fn published() -> Value {
        let module = |path: &str| json!({ "path": path, "block": 1024, "embedding": path == EMBEDDING, "dtype": "float16" });
        json!({
            "schema_version": 2, "model_type": "prism_hadamard_qwen35", "tensor_namespace": "mlx-vlm-qwen3_5",
            "quantization": { "bits": 2, "group_size": 128, "mode": "affine" },
            "modules": [module("model.layers.0.linear_attn.out_proj"), module(EMBEDDING), module("lm_head")],
            "text_config": {
                "model_type": "qwen3_5_text", "hidden_size": 5120, "num_hidden_layers": 64, "intermediate_size": 17_408,
                "num_attention_heads": 24, "num_key_value_heads": 4, "head_dim": 256, "rms_norm_eps": 1e-6,
                "vocab_size": 248_320, "linear_num_key_heads": 16, "linear_num_value_heads": 48,
                "linear_key_head_dim": 128, "linear_value_head_dim": 128, "linear_conv_kernel_dim": 4,
            },
        })
    }

    #[test]
    fn the_outer_type_decides_that_layers_are_rotated() -> Result<(), String> {
        let config = DecoderConfig::parse(published().to_string().as_bytes())?;
        assert_eq!(config.hadamard_blocks.get("lm_head"), Some(&1024));
        assert_eq!(config.hadamard_blocks.len(), 3);
        Ok(())
    }

    #[test]
    fn its_vision_tower_is_that_of_its_base_model() -> Result<(), String> {
        let fixture = include_str!("../../../../engine/tests/vision/qwen3_5/config.json");
        let mut config: Value = serde_json::from_str(fixture).map_err(|error| error.to_string())?;
        for key in ["model_type", "quantization"] {
            config[key] = published()[key].clone();
        }
        config["modules"] = json!([{ "path": "model.layers.0.linear_attn.out_proj", "block": 0, "embedding": false, "dtype": "float16" }]);
        let spec =
            |json: &str| crate::vision::parse(json.as_bytes()).map(|tower| tower.map(|(spec, _)| spec));
        let got = spec(&config.to_string())?;
        assert!(got.is_some() && got == spec(fixture)?, "{got:?}");
        Ok(())
    }

    #[test]
    fn a_manifest_that_cannot_be_followed_is_refused_by_name() {
        for (pointer, value, word) in [
            ("/schema_version", json!(3), "schema_version 3"),
            ("/quantization/bits", json!(4), "2 bits"),
            ("/modules", json!([]), "modules is empty"),
            ("/modules/0/block", json!(4096), "block of 4096"),
            ("/modules/0/block", json!(96), "block of 96"),
            ("/modules/0/dtype", json!("bfloat16"), "bfloat16"),
            ("/modules/0/path", json!("model.layers.0.self_attn.o_proj"), "no such layer"),
            ("/modules/0/path", json!("model.layers.64.mlp.up_proj"), "no such layer"),
            ("/modules/0/path", json!("lm_head"), "twice"),
            ("/modules/1/embedding", json!(false), "no such layer"),
        ] {
            let mut config = published();
            *config.pointer_mut(pointer).expect("a key") = value;
            let error = DecoderConfig::parse(config.to_string().as_bytes()).err();
            assert!(error.as_ref().is_some_and(|error| error.contains(word)), "{pointer}: {error:?}");
        }
    }
}
