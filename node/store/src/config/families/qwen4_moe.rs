//! Qwen 4 with experts: Qwen3.5's layers between several residual streams, with sparse attention and an n-gram table.
//! Missing keys have the defaults of mlx-vlm 0.8.6, and the tensors' shapes are checked against the result.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{Family, qwen3_5_moe};
use crate::config::fields::{Fields, TEXT_END_TOKENS, set_defaults, token_ids};
use crate::config::{
    AttentionConfig, DecoderConfig, IndexerConfig, LayerAttention, LayerKind, NgramsConfig, RopeConfig,
    StreamsConfig,
};
use crate::config_error::ConfigError;
use crate::layers::{kernel, number};

pub(super) const FAMILY: Family = Family {
    model_types: &["qwen4_moe_text", "qwen4_moe"],
    // Until Qwen 4 has run with its real weights.
    example: qwen3_5_moe::FAMILY.example,
    prepare,
    resolve,
    aliases: &[(".ngram_embedding.shards.", ".ngram_embedding.shard_")],
    keys: &[
        "hc_count",
        "hc_lowrank",
        "indexer_budget",
        "indexer_compress_ratio",
        "indexer_head_dim",
        "indexer_n_heads",
        "ngram_size",
        "ngram_vocab_size_base",
        "output_gate_type",
        "ple_conv_kernel_size",
        "ple_embed_dim",
        "ple_layer_ids",
        // Where mlx-vlm keeps the table.
        "ple_storage",
    ],
    fixed: &[("attn_output_gate", "true"), ("indexer_kv_heads", "1")],
    ..Family::USUAL
};

const ROPE_THETA: f32 = 1e7;
const ROTARY_FACTOR: f32 = 0.25;

#[derive(Deserialize)]
struct Own {
    hc_count: u32,
    hc_lowrank: u32,
    indexer_n_heads: u32,
    indexer_head_dim: u32,
    indexer_budget: u32,
    indexer_compress_ratio: u32,
    output_gate_type: Option<String>,
    ple_layer_ids: Option<Vec<u32>>,
    ple_embed_dim: Option<u32>,
    ple_conv_kernel_size: u32,
    ngram_size: u32,
    heads_per_ngram: u32,
    ngram_vocab_size_base: u32,
    make_ngram_vocab_size_divisible_by: u32,
}

fn prepare(json: &mut Value) {
    let defaults = json!({
        "hc_count": 4, "hc_lowrank": 320, "indexer_n_heads": 4, "indexer_head_dim": 256, "indexer_budget": 2048,
        "indexer_compress_ratio": 4, "ple_conv_kernel_size": 4, "ngram_size": 3, "heads_per_ngram": 8,
        "ngram_vocab_size_base": 20_000_000, "make_ngram_vocab_size_divisible_by": 128,
    });
    set_defaults(json, defaults);

    // transformers and mlx-vlm save other words than the publisher.
    for kind in json.get_mut("layer_types").and_then(Value::as_array_mut).into_iter().flatten() {
        if *kind == "indexed_attention" || *kind == "qwen_sparse_attention" {
            *kind = "full_attention".into();
        }
    }
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let own: Own = fields.own()?;
    let mut usual = qwen3_5_moe::resolve(fields)?;

    let has_sigmoid_gate = match own.output_gate_type.as_deref() {
        None | Some("silu" | "swish") => false,
        Some("sigmoid") => true,
        Some(other) => {
            return Err(ConfigError::Unsupported(format!("output_gate_type `{other}` is not supported")));
        }
    };
    for kind in &mut usual.layer_kinds {
        if let LayerKind::Delta(delta) = kind {
            delta.has_sigmoid_gate = has_sigmoid_gate;
        }
    }
    if let Some(experts) = &mut usual.experts {
        experts.is_normalised = fields.raw.norm_topk_prob.unwrap_or(true);
    }

    let rope = RopeConfig::parse(
        fields.rope(),
        fields.rope_theta(ROPE_THETA),
        fields.rotary_factor(ROTARY_FACTOR),
        usual.head_dim,
    )?;
    let layer = LayerAttention { heads: usual.num_attention_heads, rope: Some(rope) };
    Ok(DecoderConfig {
        attention: AttentionConfig {
            layers: vec![layer; usual.layer_kinds.len()],
            ..AttentionConfig::default()
        },
        attention_scale: (usual.head_dim as f32).powf(-0.5),
        streams: Some(StreamsConfig {
            count: kernel("hc_count", Some(own.hc_count))?,
            rank: number("hc_lowrank", Some(own.hc_lowrank), 1 << 16)?,
        }),
        indexer: Some(indexer(&own, rope)?),
        ngrams: ngrams(&own, fields, &usual)?,
        supports_mtp_head: false,
        ..usual
    })
}

fn indexer(own: &Own, rope: RopeConfig) -> Result<IndexerConfig, String> {
    let block_tokens = kernel("indexer_compress_ratio", Some(own.indexer_compress_ratio))?;
    let budget = number("indexer_budget", Some(own.indexer_budget), 1 << 24)?;
    if !budget.is_multiple_of(block_tokens) {
        return Err("indexer_budget is not a multiple of indexer_compress_ratio".into());
    }

    let dim = number("indexer_head_dim", Some(own.indexer_head_dim), 1024)?;
    if dim < rope.rotary_dim || !dim.is_multiple_of(2) {
        return Err(format!(
            "indexer_head_dim is odd, or less than the {} rotated dimensions",
            rope.rotary_dim
        ));
    }
    let heads = number("indexer_n_heads", Some(own.indexer_n_heads), 1024)?;
    Ok(IndexerConfig { heads, dim, block_tokens, blocks: budget / block_tokens })
}

fn ngrams(own: &Own, fields: &Fields<'_>, decoder: &DecoderConfig) -> Result<Option<NgramsConfig>, String> {
    // The file counts layers from 1.
    let layer = |id: &u32| {
        let layer =
            id.checked_sub(1).filter(|layer| matches!(decoder.layer_kind(*layer), LayerKind::Delta(_)));
        layer.ok_or_else(|| format!("ple_layer_ids has {id}, which is no layer with linear attention"))
    };
    let mut layers: Vec<u32> = own.ple_layer_ids.iter().flatten().map(layer).collect::<Result<_, _>>()?;
    layers.sort_unstable();
    layers.dedup();
    if layers.is_empty() {
        return Ok(None);
    }

    // The outer list may begin with the end of a turn, which cuts no n-gram.
    let ends = token_ids(fields.json.get(TEXT_END_TOKENS).or(fields.json.get("eos_token_id")));
    let ngrams = NgramsConfig {
        layers,
        size: kernel("ngram_size", Some(own.ngram_size))?,
        heads_per_ngram: number("heads_per_ngram", Some(own.heads_per_ngram), 64)?,
        width: number("ple_embed_dim", own.ple_embed_dim.or(Some(decoder.hidden_size)), 1 << 16)?,
        kernel: kernel("ple_conv_kernel_size", Some(own.ple_conv_kernel_size))?,
        end_of_text: *ends.first().ok_or("eos_token_id is missing, and the n-gram table needs it")?,
        head_rows: own.ngram_vocab_size_base.into(),
        row_multiple: own.make_ngram_vocab_size_divisible_by.max(1).into(),
    };
    if ngrams.width.is_multiple_of(ngrams.heads()) {
        Ok(Some(ngrams))
    } else {
        Err(format!("ple_embed_dim is not a multiple of the {} heads of n-grams", ngrams.heads()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight;

    fn judged(changes: &Value) -> Result<DecoderConfig, String> {
        let mut file: Value =
            serde_json::from_str(include_str!("../../../../engine/tests/tiny/qwen4_moe_q4/config.json"))
                .unwrap();
        file["text_config"].as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        Ok(preflight::of_config(file.to_string().as_bytes())?.config.unwrap())
    }

    #[test]
    fn the_text_sections_end_token_cuts_ngrams_and_the_outer_ones_end_answers() {
        let config = judged(&json!({})).unwrap();
        assert_eq!(config.ngrams.map(|ngrams| (ngrams.layers, ngrams.end_of_text)), Some((vec![1], 94)));
        assert_eq!(config.eos_token_ids, [95, 94]);
    }

    #[test]
    fn the_words_of_other_libraries_give_the_same_model() {
        for word in ["indexed_attention", "qwen_sparse_attention"] {
            let kinds = ["linear_attention", "linear_attention", word].repeat(2);
            assert_eq!(judged(&json!({ "layer_types": kinds })), judged(&json!({})));
        }
    }

    #[test]
    fn a_model_that_differs_is_refused_by_the_name_of_its_key() {
        for (key, value) in [
            ("indexer_kv_heads", json!(2)),
            ("indexer_budget", json!(18)),
            ("indexer_head_dim", json!(8)),
            ("indexer_sliding_window", json!(128)),
            ("ngram_hash_mode", json!("sum")),
            ("ple_dilation", json!(2)),
            ("hc_count", json!(1)),
            ("hc_sinkhorn_iters", json!(20)),
            ("output_gate_type", json!("tanh")),
            ("ple_layer_ids", json!([3])),
            ("ple_layer_ids", json!([0])),
            ("ple_embed_dim", json!(126)),
            ("eos_token_id", json!(null)),
            ("model_type", json!("qwen4_text")),
            ("model_type", json!("qwen4_exp_text")),
        ] {
            let refusal = judged(&json!({ key: value })).unwrap_err();
            assert!(refusal.contains(key), "{key}: {refusal}");
        }
    }
}
