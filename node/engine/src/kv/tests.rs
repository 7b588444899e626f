use pomona_common::machine::capacity::kv_floor;
use pomona_sched::usable_context;

use super::*;
use crate::decoder::mtp::is_worth_its_memory;
use crate::memory::{BudgetRule, GpuMemory};

const GIB: u64 = 1 << 30;

fn parse(config: &str) -> DecoderConfig {
    DecoderConfig::parse(config.as_bytes()).unwrap()
}

fn slabs(config: &DecoderConfig, quantizes_kv: bool) -> KvSlabs {
    let backend = Backend {
        quantizes_kv,
        ..Backend::metal()
    };
    KvSlabs::of(config, &backend)
}

fn cost(config: &DecoderConfig) -> RowCost {
    slabs(config, false).cost()
}

fn qwen35(layers: u32, value_heads: u32, kv_heads: u32) -> DecoderConfig {
    parse(&format!(
        r#"{{"model_type":"qwen3_5_text","hidden_size":4096,"num_hidden_layers":{layers},"intermediate_size":12288,
        "num_attention_heads":16,"num_key_value_heads":{kv_heads},"head_dim":256,"linear_num_value_heads":{value_heads},
        "linear_num_key_heads":16,"linear_key_head_dim":128,"linear_value_head_dim":128,"linear_conv_kernel_dim":4,
        "full_attention_interval":4,"rms_norm_eps":1e-6,"vocab_size":248320,"max_position_embeddings":262144}}"#
    ))
}

fn coder_30b() -> DecoderConfig {
    parse(
        r#"{"model_type":"qwen3_moe","hidden_size":2048,"num_hidden_layers":48,"intermediate_size":6144,
        "num_attention_heads":32,"num_key_value_heads":4,"head_dim":128,"num_experts":128,"num_experts_per_tok":8,
        "moe_intermediate_size":768,"rms_norm_eps":1e-6,"vocab_size":151936,"max_position_embeddings":262144}"#,
    )
}

fn gemma4_31b() -> DecoderConfig {
    parse(
        r#"{"model_type":"gemma4_text","hidden_size":5376,"num_hidden_layers":60,"intermediate_size":21504,
        "num_attention_heads":32,"num_key_value_heads":16,"head_dim":256,"num_global_key_value_heads":4,"global_head_dim":512,
        "sliding_window":1024,"sliding_window_pattern":6,"attention_k_eq_v":true,"num_kv_shared_layers":0,
        "hidden_size_per_layer_input":0,"rms_norm_eps":1e-6,"vocab_size":262144,"max_position_embeddings":262144}"#,
    )
}

fn granite_8b() -> DecoderConfig {
    parse(
        r#"{"model_type":"granite","hidden_size":4096,"num_hidden_layers":40,"intermediate_size":12800,
        "num_attention_heads":32,"num_key_value_heads":8,"vocab_size":49159,"max_position_embeddings":131072}"#,
    )
}

fn lfm2_8b() -> DecoderConfig {
    parse(
        r#"{"model_type":"lfm2_moe","hidden_size":2048,"num_hidden_layers":24,"intermediate_size":7168,
        "full_attn_idxs":[2,6,10,14,18,21],"num_attention_heads":32,"num_key_value_heads":8,"vocab_size":65536,
        "num_experts":32,"num_experts_per_tok":4,"moe_intermediate_size":1792,"max_position_embeddings":128000}"#,
    )
}

fn nemotron_30b() -> DecoderConfig {
    parse(
        r#"{"model_type":"nemotron_h","hidden_size":2688,"intermediate_size":1856,"vocab_size":131072,
        "hybrid_override_pattern":"MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME","layer_norm_epsilon":1e-5,
        "num_attention_heads":32,"num_key_value_heads":2,"head_dim":128,"mamba_num_heads":64,"mamba_head_dim":64,
        "n_groups":8,"ssm_state_size":128,"conv_kernel":4,"n_routed_experts":128,"num_experts_per_tok":6,
        "moe_intermediate_size":1856,"max_position_embeddings":262144}"#,
    )
}

fn ling_tiny() -> DecoderConfig {
    parse(
        r#"{"model_type":"bailing_hybrid","kda_safe_gate":true,"hidden_size":1536,"intermediate_size":4608,
        "num_hidden_layers":24,"num_attention_heads":16,"num_experts":128,"moe_intermediate_size":512,"vocab_size":157184}"#,
    )
}

fn glm_flash() -> DecoderConfig {
    parse(r#"{"model_type":"glm4_moe_lite"}"#)
}

/// It is published without an MTP head.
fn bonsai_27b() -> DecoderConfig {
    DecoderConfig {
        supports_mtp_head: false,
        ..qwen35(64, 48, 4)
    }
}

/// A family whose defaults are its published shape.
fn with_windows(model_type: &str, layers: u32, is_full: fn(u32) -> bool) -> DecoderConfig {
    let name = |layer| {
        if is_full(layer) {
            "full_attention"
        } else {
            "sliding_attention"
        }
    };
    let types: Vec<&str> = (0..layers).map(name).collect();
    parse(&format!(
        r#"{{"model_type":"{model_type}","layer_types":{types:?}}}"#
    ))
}

/// Usable context on a Mac whose GPU may take `gpu_limit` bytes, with weights of 4.5 bits for each parameter.
fn context(cost: RowCost, billions: f64, memory: u64, gpu_limit: u64) -> u32 {
    let weights = (billions * 1e9 * 4.5 / 8.0) as u64;
    let gpu = GpuMemory {
        bytes: gpu_limit,
        is_metal: true,
    };
    let budget = BudgetRule::Automatic { memory }.budget(Some(gpu), weights);
    // Placement needs room for the floor.
    if weights + kv_floor(memory) > gpu_limit {
        return 0;
    }
    usable_context(cost, budget.kv).min(262_144)
}

#[test]
fn ring_buffers_fit_32k_tokens_of_gemma_4_31b_in_4_gib() {
    let cost = cost(&gemma4_31b());
    let without_rings = 32_768 * (cost.token + cost.window.unwrap().token);
    assert_eq!((cost.of(32_768) >> 30, without_rings >> 30), (4, 27));
}

#[test]
fn a_32_gb_mac_holds_an_agents_conversation_by_default() {
    assert!(context(cost(&qwen35(64, 48, 4)), 26.9, 32 * GIB, 24 * GIB) >= 100_000);
    assert!(context(cost(&coder_30b()), 30.5, 32 * GIB, 24 * GIB) >= 60_000);
}

#[test]
fn only_full_attention_shrinks_in_8_bits() {
    for config in [coder_30b(), qwen35(64, 48, 4), gemma4_31b()] {
        let plain = cost(&config);
        let token = plain.token * (64 + 2 * 2) / (64 * 2);
        assert_eq!(slabs(&config, true).cost(), RowCost { token, ..plain });
    }
}

#[test]
fn layouts_differ_by_bits_type_and_layers() {
    let config = qwen35(32, 32, 4);
    let layouts = [
        slabs(&config, false),
        slabs(&config, true),
        KvSlabs::new(&config, Dtype::Float16),
        slabs(&qwen35(36, 32, 4), false),
    ];
    let layouts: std::collections::BTreeSet<String> = layouts.iter().map(KvSlabs::layout).collect();
    assert_eq!(layouts.len(), 4);
    assert!(layouts.contains(&KvSlabs::new(&config, Dtype::Bfloat16).layout()));
}

/// The manual's rows, each with its billions of parameters.
fn models_of_the_manual() -> Vec<(&'static str, DecoderConfig, f64)> {
    vec![
        ("Qwen3.5-9B", qwen35(32, 32, 4), 9.0),
        ("Qwen3.5-27B", qwen35(64, 48, 4), 26.9),
        ("Qwen3.5-35B-A3B", qwen35(40, 32, 2), 34.7),
        ("Qwen3-Coder-30B-A3B", coder_30b(), 30.5),
        ("Gemma 4 31B", gemma4_31b(), 30.7),
        ("LFM2-8B-A1B", lfm2_8b(), 8.3),
        ("Granite 3.3 8B", granite_8b(), 8.2),
        (
            "Muse-Glimmer 30B",
            parse(r#"{"model_type":"muse_glimmer"}"#),
            27.9,
        ),
        (
            "Laguna XS 2.1",
            with_windows("laguna", 40, |layer| layer.is_multiple_of(4)),
            33.4,
        ),
        (
            "Flint",
            with_windows("flint", 49, |layer| layer == 0 || layer % 4 == 1 || layer == 48),
            39.8,
        ),
        ("Nemotron 3 Nano 30B-A3B", nemotron_30b(), 31.6),
        ("Ling 3.0 Tiny", ling_tiny(), 7.9),
        ("GLM-4.7-Flash", glm_flash(), 29.9),
        // Its parameters take half the bits.
        ("Bonsai 2 27B, in 2 bits", bonsai_27b(), 26.9 / 2.0),
        ("Qwen3.5-27B, KV in 8 bits", qwen35(64, 48, 4), 26.9),
        ("Qwen3-Coder-30B-A3B, KV in 8 bits", coder_30b(), 30.5),
        ("GLM-4.7-Flash, KV in 8 bits", glm_flash(), 29.9),
    ]
}

#[test]
fn usable_contexts_match_the_manual() {
    let manual = include_str!("../../../../docs/reference/models.md");
    let mut missing = Vec::new();
    for (name, config, billions) in models_of_the_manual() {
        // A head is about one more layer.
        let heads = [false, config.supports_mtp_head].map(|has_mtp_head| {
            let head = f64::from(has_mtp_head) * billions / f64::from(config.num_hidden_layers);
            let config = config.with_mtp_head(has_mtp_head);
            (slabs(&config, name.ends_with("8 bits")).cost(), billions + head)
        });
        let macs = [(16, 9), (24, 9), (32, 8), (32, 9), (48, 9), (64, 9)];
        let cells = macs.map(|(memory, twelfths)| {
            let [without, with] = heads
                .map(|(cost, billions)| context(cost, billions, memory * GIB, memory * GIB * twelfths / 12));
            let has_head = is_worth_its_memory(with, without);
            let tokens = if has_head { with } else { without }.min(config.context);
            match tokens / 1000 {
                0 => "–".to_owned(),
                thousands => format!("{thousands}k"),
            }
        });
        let row = format!("| {name} | {} |", cells.join(" | "));
        missing.extend((!manual.contains(&row)).then_some(row));
    }
    assert!(
        missing.is_empty(),
        "docs/reference/models.md lacks:\n{}",
        missing.join("\n")
    );
}
