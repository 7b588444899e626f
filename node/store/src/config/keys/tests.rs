use std::path::Path;

use serde_json::{Value, json};

use super::check;
use crate::{DecoderConfig, ModelFolder, preflight};

/// A small model of this type, with further keys.
fn config(model_type: &str, extra: &Value) -> Vec<u8> {
    let mut config = json!({
        "model_type": model_type, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 4,
        "num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": 100, "rms_norm_eps": 1e-6,
    });
    let experts = json!({ "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "sliding_window": 8 });
    let own = match model_type {
        "gpt_oss" | "qwen3_moe" | "glm4_moe" | "minimax_m2" => experts,
        "qwen3_5" => json!({
            "linear_num_key_heads": 1, "linear_num_value_heads": 2, "linear_key_head_dim": 8,
            "linear_value_head_dim": 8, "linear_conv_kernel_dim": 4,
        }),
        "gemma4_text" => json!({ "num_kv_shared_layers": 0 }),
        "lfm2" => json!({ "conv_L_cache": 3, "full_attn_idxs": [1] }),
        _ => Value::Null,
    };
    for (key, value) in [&own, extra].into_iter().filter_map(Value::as_object).flatten() {
        config[key] = value.clone();
    }
    config.to_string().into_bytes()
}

/// The pull names the key, and a stored model with it opens all the same.
#[track_caller]
fn assert_refused(model_type: &str, extra: &Value, named: &str) {
    let json = config(model_type, extra);
    assert_eq!(DecoderConfig::parse(&json).err(), None, "{extra}");
    let why = preflight::of_config(&json).err().unwrap_or_default();
    assert!(why.contains(named) && why.contains("the nearest model that works is"), "{extra}: {why}");
}

#[test]
fn a_key_that_no_block_reads_is_refused_by_name() {
    for (model_type, key, value) in [
        ("llama", "residual_multiplier", json!(0.22)),
        ("llama", "no_rope_layers", json!([1, 1, 1, 0])),
        ("llama", "clip_qkv", json!(8)),
        ("llama", "rotary_dim", json!(8)),
        ("qwen3", "a_future_attention_trick", json!(true)),
        ("qwen3_moe", "routed_scaling_factor", json!(2.5)),
        ("gemma3_text", "attn_logit_softcapping", json!(50.0)),
        ("gemma3_text", "final_logit_softcapping", json!(30.0)),
    ] {
        assert_refused(model_type, &json!({ key: value }), &format!("`{key}` is"));
    }
}

#[test]
fn a_value_that_is_not_built_is_refused_with_its_key() {
    for (model_type, key, value) in [
        ("llama", "use_rope", json!(false)),
        ("qwen3_5", "output_gate_type", json!("sigmoid")),
        ("qwen3_5", "attn_output_gate", json!(false)),
        ("gemma4_text", "use_bidirectional_attention", json!("all")),
        ("gpt_oss", "swiglu_limit", json!(10)),
        ("glm4_moe", "scoring_func", json!("softmax")),
    ] {
        assert_refused(model_type, &json!({ key: value }), &format!("`{key}: {value}` is"));
    }
}

#[test]
fn every_rope_parameter_that_is_not_read_is_refused() {
    let yarn = json!({ "rope_type": "yarn", "factor": 4, "attention_factor": 1.5 });
    let local = json!({ "sliding_attention": { "rope_type": "linear", "factor": 2 } });
    for (model_type, rope, named) in [
        ("qwen3", yarn, "attention_factor"),
        ("qwen3", json!({ "alpha": 1000 }), "alpha"),
        ("gemma3_text", local, "sliding_attention.rope_type"),
    ] {
        let extra = json!({ "rope_parameters": rope });
        assert_refused(model_type, &extra, &format!("`rope_parameters.{named}"));
    }
}

#[test]
fn keys_around_the_section_for_text_count_too() {
    let text: Value = serde_json::from_slice(&config("qwen3_5", &Value::Null)).unwrap();
    let wrapped = json!({ "model_type": "other", "hadamard_block": 512, "text_config": text });
    let why = check(wrapped.to_string().as_bytes()).unwrap_err().to_string();
    assert!(why.starts_with("`hadamard_block` is not supported"), "{why}");
}

#[test]
fn metadata_and_features_that_are_off_pass() {
    let of_tools = json!({
        "_attn_implementation_autoset": true, "attn_implementation": "flash_attention_2", "attention_dropout": 0.1,
        "unsloth_fixed": true, "transformers.js_config": { "kv_cache_dtype": "float16" }, "my_notes": "scale up",
        "pretraining_tp": 2, "is_llama_config": true, "router_aux_loss_coef": 0.001, "output_router_logits": true,
        "num_logits_to_keep": 1, "vision_feature_layer": -1, "projector_hidden_act": "gelu", "temperature": 0.7,
    });
    let off = json!({
        "rope_interleaved": false, "attn_logit_softcapping": null, "residual_multiplier": 1.0, "no_rope_layers": [],
        "num_sink_tokens": 0, "rotary_dim": 16, "is_causal": true,
    });
    let yarn = json!({ "rope_type": "yarn", "factor": 4, "attn_factor": 0.88, "attention_factor": 1.138_63 });
    let of_qwen = json!({
        "attn_output_gate": true, "output_gate_type": "swish", "mamba_ssm_dtype": "float32", "mtp_num_hidden_layers": 1,
    });
    let of_lfm2 = json!({
        "block_norm_eps": 1e-5, "block_use_swiglu": true, "block_out_init_scale": 1.0, "conv_dim": 64,
        "conv_dim_out": 64, "conv_use_xavier_init": true, "block_ffn_dim_multiplier": 1.5, "use_pos_enc": true,
    });
    let of_minimax = json!({
        "attn_type_list": [1, 1, 1, 1], "qk_norm_type": "per_layer", "scoring_func": "sigmoid", "use_qk_norm": true,
        "use_routing_bias": true, "shared_intermediate_size": 0, "use_mtp": true, "rotary_dim": 8,
    });
    for (model_type, extra) in [
        ("llama", of_tools),
        ("llama", off),
        ("qwen3", json!({ "rope_scaling": yarn })),
        ("qwen3_5", of_qwen),
        ("lfm2", of_lfm2),
        ("minimax_m2", of_minimax),
        ("gpt_oss", json!({ "swiglu_limit": 7, "experts_per_token": 2, "initial_context_length": 4096 })),
    ] {
        let judged = preflight::of_config(&config(model_type, &extra));
        assert_eq!(judged.err(), None, "{extra}");
    }
}

/// Those of the vision models are as transformers writes them.
#[test]
fn the_configuration_of_every_tiny_model_passes() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests");
    let mut count = 0;
    for folder in ["tiny", "vision", "encoders"] {
        for entry in std::fs::read_dir(tests.join(folder)).unwrap() {
            let path = entry.unwrap().path().join("config.json");
            if let Ok(json) = std::fs::read(&path) {
                assert_eq!(check(&json), Ok(()), "{}", path.display());
                count += 1;
            }
        }
    }
    assert!(count > 50, "{count}");
}

#[test]
fn a_folder_with_such_a_key_opens_and_does_not_come_in() {
    let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/tests/tiny/granite_q4");
    let folder = tempfile::tempdir().unwrap();
    std::fs::copy(tiny.join("model.safetensors"), folder.path().join("model.safetensors")).unwrap();
    let granite = std::fs::read_to_string(tiny.join("config.json")).unwrap();
    let as_llama = granite.replace("\"granite\"", "\"llama\"");
    std::fs::write(folder.path().join("config.json"), as_llama).unwrap();
    let why = ModelFolder::open(folder.path()).unwrap().vet().unwrap_err().to_string();
    let factors = ["attention_multiplier", "embedding_multiplier", "logits_scaling", "residual_multiplier"];
    assert!(factors.iter().all(|key| why.contains(key)), "{why}");
}
