//! Nemotron-H, and Nemotron 3 and later. A layer is one block: Mamba-2, attention without rope, an MLP or experts.

use serde::Deserialize;
use serde_json::Value;

use super::Family;
use crate::config::fields::{Fields, copy_key};
use crate::config::{Activation, AttentionConfig, DecoderConfig, ExpertsConfig, LayerKind, MambaConfig};
use crate::config_error::ConfigError;
use crate::layers::{kernel, number};

pub(super) const FAMILY: Family = Family {
    model_types: &["nemotron_h"],
    example: "mlx-community/NVIDIA-Nemotron-3.5-Lightning-30B-A3B-4bit",
    prepare,
    resolve,
    activations: &["relu2"],
    aliases: &[
        ("backbone.", "model."),
        ("model.embeddings.", "model.embed_tokens."),
        ("model.norm_f.", "model.norm."),
        (".mixer.q_proj.", ".self_attn.q_proj."),
        (".mixer.k_proj.", ".self_attn.k_proj."),
        (".mixer.v_proj.", ".self_attn.v_proj."),
        (".mixer.o_proj.", ".self_attn.o_proj."),
        (".mixer.up_proj.", ".mlp.up_proj."),
        (".mixer.down_proj.", ".mlp.down_proj."),
        (".mixer.gate.", ".mlp.gate."),
        (".mixer.experts.", ".mlp.experts."),
        (".mixer.switch_mlp.fc1.", ".mlp.switch_mlp.up_proj."),
        (".mixer.switch_mlp.fc2.", ".mlp.switch_mlp.down_proj."),
        (".mixer.shared_experts.", ".mlp.shared_expert."),
        (".mixer.fc1_latent_proj.", ".mlp.fc1_latent_proj."),
        (".mixer.fc2_latent_proj.", ".mlp.fc2_latent_proj."),
    ],
    keys: &[
        "attention_head_dim",
        "chunk_size",
        "conv_kernel",
        "mamba_chunk_size",
        "mamba_conv_bias",
        "mamba_d_conv",
        "mamba_dt_limit",
        "mamba_dt_max",
        "mamba_dt_min",
        "mamba_expand",
        "mamba_head_dim",
        "mamba_n_groups",
        "mamba_num_heads",
        "mamba_proj_bias",
        "mlp_hidden_act",
        "moe_latent_size",
        "moe_shared_expert_intermediate_size",
        "moe_shared_expert_overlap",
        "n_routed_experts",
        "num_experts_per_tok",
        "rescale_prenorm_residual",
        "routed_scaling_factor",
        "ssm_state_size",
        "time_step_limit",
        "use_conv_bias",
        "use_mamba_kernels",
    ],
    // Blocks of Puzzle models differ in their experts.
    fixed: &[("mamba_hidden_act", "\"silu\""), ("block_configs", "null")],
    ..Family::USUAL
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Block {
    Mamba,
    Attention,
    Mlp,
    Experts,
}

#[derive(Deserialize)]
struct Keys {
    mamba_num_heads: Option<u32>,
    mamba_head_dim: Option<u32>,
    n_groups: Option<u32>,
    ssm_state_size: Option<u32>,
    conv_kernel: Option<u32>,
    moe_shared_expert_intermediate_size: Option<u32>,
    moe_latent_size: Option<u32>,
    mlp_bias: Option<bool>,
}

fn prepare(json: &mut Value) {
    for (own, usual) in [
        ("layer_norm_epsilon", "rms_norm_eps"),
        ("mlp_hidden_act", "hidden_act"),
        ("mamba_n_groups", "n_groups"),
        ("mamba_d_conv", "conv_kernel"),
        ("mamba_dt_limit", "time_step_limit"),
    ] {
        copy_key(json, own, usual);
    }
    if json["head_dim"].is_null() {
        copy_key(json, "attention_head_dim", "head_dim");
    }
    // The list of blocks decides, and transformers writes no number beside it. `resolve` reports a wrong list.
    let count = blocks(json).map_or(1, |blocks| blocks.len());
    if let Value::Object(json) = json {
        json.insert("num_hidden_layers".to_owned(), count.into());
    }
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let (keys, blocks): (Keys, _) = (fields.own()?, blocks(fields.json)?);
    if !blocks.contains(&Block::Attention) {
        return Err(ConfigError::Unsupported(
            "hybrid_override_pattern without a layer of attention is not supported".to_owned(),
        ));
    }
    let mamba = mamba(&keys, &fields.json["time_step_limit"])?;
    let kind = |block: &Block| match block {
        Block::Mamba => LayerKind::Mamba(mamba),
        Block::Attention => LayerKind::FullAttention,
        Block::Mlp | Block::Experts => LayerKind::MlpOnly,
    };
    let usual = fields.decoder()?;
    Ok(DecoderConfig {
        layer_kinds: blocks.iter().map(kind).collect(),
        has_single_blocks: true,
        attention: AttentionConfig::without_rope(&usual),
        activation: Activation::Relu2,
        experts: if blocks.contains(&Block::Experts) { Some(experts(fields, &keys, &blocks)?) } else { None },
        ..usual
    })
}

/// The block of each layer, from a string of letters or a list of names.
fn blocks(json: &Value) -> Result<Vec<Block>, String> {
    let keys = ["hybrid_override_pattern", "layers_block_type", "layer_types"];
    let key = keys.into_iter().find(|key| !json[*key].is_null());
    let key = key.ok_or("hybrid_override_pattern and layers_block_type are missing")?;
    let block = |name: &str| match name {
        "M" | "mamba" | "linear_attention" | "conv" => Ok(Block::Mamba),
        "*" | "attention" | "full_attention" => Ok(Block::Attention),
        "-" | "mlp" => Ok(Block::Mlp),
        "E" | "moe" => Ok(Block::Experts),
        other => Err(format!(
            "{key} has `{other}`: this family has `mamba` (M), `attention` (*), `mlp` (-) and `moe` (E)"
        )),
    };
    match &json[key] {
        Value::String(letters) => letters.chars().map(|letter| block(&letter.to_string())).collect(),
        Value::Array(names) => {
            names.iter().map(|name| name.as_str().map_or_else(|| block(&name.to_string()), block)).collect()
        }
        _ => Err(format!("{key} is neither a string nor a list")),
    }
}

fn mamba(keys: &Keys, limits: &Value) -> Result<MambaConfig, String> {
    let heads = number("mamba_num_heads", keys.mamba_num_heads, 1024)?;
    let groups = number("n_groups", keys.n_groups, heads)?;
    if !heads.is_multiple_of(groups) {
        return Err("mamba_num_heads is not a multiple of n_groups".to_owned());
    }
    Ok(MambaConfig {
        heads,
        head_dim: number("mamba_head_dim", keys.mamba_head_dim, 1024)?,
        groups,
        state_dim: number("ssm_state_size", keys.ssm_state_size, 1024)?,
        kernel: kernel("conv_kernel", keys.conv_kernel)?,
        time_step_limits: time_step_limits(limits)
            .ok_or("time_step_limit must be two numbers, the smaller first")?,
    })
}

/// `time_step_min` and `time_step_max` are no limits: they only initialise weights.
fn time_step_limits(limits: &Value) -> Option<[f32; 2]> {
    let limit = |value: &Value| {
        if value.is_null() || value["__float__"] == "Infinity" {
            Some(f32::INFINITY)
        } else {
            value.as_f64().map(|limit| limit as f32)
        }
    };
    if limits.is_null() {
        return Some([0.0, f32::INFINITY]);
    }
    let [least, most] = limits.as_array()?.as_slice() else {
        return None;
    };
    let (least, most) = (limit(least)?, limit(most)?);
    (least.is_finite() && least <= most && most > 0.0).then_some([least, most])
}

fn experts(fields: &Fields<'_>, keys: &Keys, blocks: &[Block]) -> Result<ExpertsConfig, ConfigError> {
    if keys.mlp_bias == Some(true) {
        return Err(ConfigError::Unsupported("mlp_bias is not supported in a model with experts".to_owned()));
    }
    let (raw, routed) = (fields.raw, fields.experts()?);
    let shared_width = keys.moe_shared_expert_intermediate_size.or(raw.intermediate_size);
    let shared_width =
        raw.n_shared_experts.map(|_| number("moe_shared_expert_intermediate_size", shared_width, 1 << 20));
    let latent_width = keys.moe_latent_size.map(|width| number("moe_latent_size", Some(width), 1 << 16));
    let others = (0..).zip(blocks).filter(|(_, block)| **block != Block::Experts);
    Ok(ExpertsConfig {
        is_normalised: raw.norm_topk_prob == Some(true) && routed.active > 1,
        dense_layers: others.map(|(layer, _)| layer).collect(),
        shared_width: shared_width.transpose()?,
        latent_width: latent_width.transpose()?,
        routing: fields.sigmoid_routing()?,
        ..routed
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ModelFolder, preflight};

    /// Nemotron 3 Nano 30B-A3B without its list of blocks. A later key replaces an earlier one.
    fn parse(further: &str) -> Result<DecoderConfig, String> {
        let json = format!(
            r#"{{"model_type":"nemotron_h","hidden_size":2688,"vocab_size":131072,"max_position_embeddings":262144,
            "num_attention_heads":32,"num_key_value_heads":2,"head_dim":128,"rope_theta":10000,"layer_norm_epsilon":1e-5,
            "mamba_num_heads":64,"mamba_head_dim":64,"n_groups":8,"ssm_state_size":128,"conv_kernel":4,"chunk_size":128,
            "mamba_hidden_act":"silu","mamba_ssm_cache_dtype":"float32","use_conv_bias":true,"use_mamba_kernels":true,
            "time_step_min":0.001,"time_step_max":0.1,"rescale_prenorm_residual":true,"intermediate_size":1856,
            "mlp_hidden_act":"relu2","n_routed_experts":128,"num_experts_per_tok":6,"moe_intermediate_size":1856,
            "n_shared_experts":1,"moe_shared_expert_intermediate_size":3712,"n_group":1,"topk_group":1,
            "norm_topk_prob":true,"routed_scaling_factor":2.5,{further}}}"#
        );
        let judged = preflight::of_config(json.as_bytes())?;
        judged.config.ok_or_else(|| "no configuration".to_owned())
    }

    #[test]
    fn only_six_layers_of_nemotron_3_nano_keep_keys_and_values() -> Result<(), String> {
        let config =
            parse(r#""hybrid_override_pattern":"MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME""#)?;
        let with_experts = (0..52).filter(|layer| config.experts_of(*layer).is_some());
        assert_eq!((config.num_hidden_layers, with_experts.count()), (52, 23));
        assert_eq!(config.kv_numbers_per_token(), 6 * 2 * 2 * 128);
        Ok(())
    }

    #[test]
    fn each_way_to_list_blocks_and_to_write_infinity_gives_the_same_model() -> Result<(), String> {
        let expected = parse(r#""hybrid_override_pattern":"M*E-""#)?;
        for written in [
            r#""hybrid_override_pattern":["M","*","E","-"],"time_step_limit":[0.0,Infinity]"#,
            r#""layers_block_type":["mamba","attention","moe","mlp"],"time_step_limit":[0.0,null]"#,
            r#""layers_block_type":["linear_attention","full_attention","moe","mlp"],
            "time_step_limit":[0.0,{"__float__":"Infinity"}]"#,
        ] {
            assert_eq!(parse(written)?, expected, "{written}");
        }
        Ok(())
    }

    #[test]
    fn a_folder_with_pythons_infinity_opens() -> Result<(), Box<dyn std::error::Error>> {
        let tiny = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/tiny/nemotron_q4");
        let folder = tempfile::tempdir()?;
        std::fs::copy(tiny.join("model.safetensors"), folder.path().join("model.safetensors"))?;
        let config = std::fs::read_to_string(tiny.join("config.json"))?;
        let config = config.replacen('{', r#"{"time_step_limit":[0.0,Infinity],"#, 1);
        std::fs::write(folder.path().join("config.json"), config)?;
        let opened = ModelFolder::open_published(folder.path())?;
        assert_eq!(opened.config, ModelFolder::open(&tiny)?.config);
        assert!(crate::vision_spec(folder.path())?.is_none());
        Ok(())
    }

    #[test]
    fn what_no_block_computes_is_refused_by_name() {
        for (written, name) in [
            (r#""hybrid_override_pattern":"M*W""#, "`W`"),
            (r#""hybrid_override_pattern":"M-""#, "attention"),
            (r#""layers_block_type":[3]"#, "`3`"),
            (r#""n_groups":7"#, "n_groups"),
            (r#""conv_kernel":1"#, "conv_kernel"),
            (r#""time_step_limit":[1.0,0.5]"#, "time_step_limit"),
            (r#""mlp_bias":true"#, "mlp_bias"),
            (r#""mlp_hidden_act":"silu""#, "mlp_hidden_act"),
            (r#""mamba_hidden_act":"gelu""#, "mamba_hidden_act"),
            (r#""block_configs":[{"block_type":"moe"}]"#, "block_configs"),
        ] {
            let refused = parse(&format!(r#""layers_block_type":["mamba","attention","moe"],{written}"#));
            assert!(refused.as_ref().is_err_and(|why| why.contains(name)), "{written}: {refused:?}");
        }
    }
}
