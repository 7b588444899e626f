use super::*;

fn parse(config: &str) -> DecoderConfig {
    DecoderConfig::parse(config.as_bytes()).unwrap()
}

fn slabs(config: &DecoderConfig, quantizes_kv: bool) -> KvSlabs {
    let backend = Backend { quantizes_kv, ..Backend::metal() };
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

#[test]
fn ring_buffers_fit_32k_tokens_of_gemma_4_31b_in_4_gib() {
    let cost = cost(&gemma4_31b());
    let without_rings = 32_768 * (cost.token + cost.window.unwrap().token);
    assert_eq!((cost.of(32_768) >> 30, without_rings >> 30), (4, 27));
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
