//! Embedding models from GGUF: BERT and XLM-RoBERTa, nomic-embed-text and EmbeddingGemma.

#[cfg(test)]
mod tests;
mod tokenizers;

use serde_json::{Value, json};

use super::mapping::{Converted, Mapping, Values};
use super::names;
use crate::config_gguf::Metadata;
use crate::encoder::SECTION;
use crate::gguf::Gguf;
use crate::{DenseLayer, Pooling, with_working_encoders};

type Model<'a> = (Value, Vec<Mapping<'a>>);
/// Modules by GGUF's names and by the stored ones.
type Modules = &'static [(&'static str, &'static str)];

const BERT_OUTER: Modules = &[
    ("token_embd", "embeddings.word_embeddings"),
    ("token_types", "embeddings.token_type_embeddings"),
    ("position_embd", "embeddings.position_embeddings"),
    ("token_embd_norm", "embeddings.LayerNorm"),
];
const BERT_LAYER: Modules = &[
    ("attn_q", "attention.self.query"),
    ("attn_k", "attention.self.key"),
    ("attn_v", "attention.self.value"),
    ("attn_output", "attention.output.dense"),
    ("attn_output_norm", "attention.output.LayerNorm"),
    ("ffn_up", "intermediate.dense"),
    ("ffn_down", "output.dense"),
    ("layer_output_norm", "output.LayerNorm"),
];
const NOMIC_OUTER: Modules = &[
    ("token_embd", "embeddings.word_embeddings"),
    ("token_types", "embeddings.token_type_embeddings"),
    ("token_embd_norm", "emb_ln"),
];
const NOMIC_LAYER: Modules = &[
    ("attn_qkv", "attn.Wqkv"),
    ("attn_output", "attn.out_proj"),
    ("attn_output_norm", "norm1"),
    ("ffn_up", "mlp.fc11"),
    ("ffn_gate", "mlp.fc12"),
    ("ffn_down", "mlp.fc2"),
    ("layer_output_norm", "norm2"),
];
/// Each `Dense` module of EmbeddingGemma as llama.cpp names it, and as Ollama's library does.
const GEMMA_DENSE: [[&str; 2]; 2] =
    [["dense_2.weight", "dense.0.weight"], ["dense_3.weight", "dense.1.weight"]];
const GEMMA_KEYS: [&str; 12] = [
    "pooling_type",
    "normalize_embeddings",
    "attention.sliding_window_pattern",
    "final_logit_softcapping",
    "rope.freq_base_swa",
    "rope.global.freq_base",
    "rope.local.freq_base",
    "dense_2_feat_in",
    "dense_2_feat_out",
    "dense_3_feat_in",
    "dense_3_feat_out",
    "embedding_length_out",
];

pub(super) fn is_encoder(gguf: &Gguf) -> bool {
    match gguf.architecture() {
        "bert" | "nomic-bert" | "gemma-embedding" => true,
        // Ollama's library has EmbeddingGemma under this name.
        "gemma3" => gguf.number("gemma3.pooling_type").is_some_and(|kind| kind > 0.0),
        _ => false,
    }
}

pub(super) fn convert(gguf: &Gguf) -> Result<Converted<'_>, String> {
    converted(gguf).map_err(|problem| with_working_encoders(&problem))
}

fn converted(gguf: &Gguf) -> Result<Converted<'_>, String> {
    let architecture = gguf.architecture();
    let metadata = Metadata { gguf, architecture };
    let pooling = pooling(&metadata)?;
    let is_gemma = architecture.starts_with("gemma");
    let (mut config, tensors) = if is_gemma { embedding_gemma(&metadata)? } else { bert(&metadata)? };
    config[SECTION]["pooling"] = json!(pooling);
    // As llama.cpp's server and Ollama do for every model.
    config[SECTION]["normalize"] = true.into();
    let tokenizer = if is_gemma { tokenizers::of_gemma(gguf)? } else { tokenizers::of_bert(gguf)? };
    Ok(Converted { config, tokenizer, tensors })
}

fn pooling(metadata: &Metadata<'_>) -> Result<Pooling, String> {
    let has_classifier = metadata.gguf.tensors.keys().any(|name| name.starts_with("cls."));
    let architecture = metadata.architecture;
    match metadata.optional("pooling_type").map(|kind| kind as u32) {
        _ if has_classifier => {
            Err("rerankers are not read from GGUF: pull the model's safetensors folder".into())
        }
        Some(1) => Ok(Pooling::Mean),
        Some(2) => Ok(Pooling::Cls),
        Some(3) => Ok(Pooling::Last),
        _ => Err(format!(
            "`{architecture}.pooling_type` names no pooling by the mean, the first token or the last"
        )),
    }
}

/// The fields that all architectures have.
fn sizes(metadata: &Metadata<'_>) -> Result<Value, String> {
    if metadata.optional("attention.causal") == Some(1.0) {
        return Err(format!("`{}.attention.causal` is not supported", metadata.architecture));
    }
    for key in ["rope.scaling.factor", "rope.scale_linear", "expert_count"] {
        if metadata.optional(key).is_some_and(|value| value != 0.0 && value != 1.0) {
            return Err(format!("`{}.{key}` is not supported", metadata.architecture));
        }
    }
    Ok(json!({
        "hidden_size": metadata.count("embedding_length")?,
        "intermediate_size": metadata.count("feed_forward_length")?,
        "num_hidden_layers": metadata.layers()?,
        "num_attention_heads": metadata.count("attention.head_count")?,
        "max_position_embeddings": metadata.count("context_length")?,
        "vocab_size": rows(metadata.gguf, "token_embd.weight").ok_or("tensor `token_embd.weight` is missing")?,
    }))
}

/// Writers drop the first axis of a matrix with one row.
fn rows(gguf: &Gguf, name: &str) -> Option<u64> {
    match gguf.tensors.get(name)?.shape[..] {
        [rows, _] => Some(rows),
        _ => Some(1),
    }
}

/// XLM-RoBERTa is a `bert` too: converters cut the rows before its first position.
fn bert<'a>(metadata: &Metadata<'a>) -> Result<Model<'a>, String> {
    metadata.check_keys(&["pooling_type", "normalize_embeddings", "classifier.output_labels"])?;
    let gguf = metadata.gguf;
    let mut config = sizes(metadata)?;
    let hidden = metadata.count("embedding_length")?;
    config["layer_norm_eps"] = metadata.required("attention.layer_norm_epsilon")?.into();
    config["type_vocab_size"] = rows(gguf, "token_types.weight").unwrap_or(0).into();
    let (outer, layers, layer) = if metadata.architecture == "bert" {
        config["model_type"] = "bert".into();
        config[SECTION]["max_tokens"] = metadata.count("context_length")?.into();
        config["max_position_embeddings"] = json!(rows(gguf, "position_embd.weight"));
        (BERT_OUTER, "encoder.layer", BERT_LAYER)
    } else {
        metadata.check_equals("rope.dimension_count", hidden / metadata.count("attention.head_count")?)?;
        config["model_type"] = "nomic_bert".into();
        config["rope_theta"] = json!(metadata.optional("rope.freq_base"));
        (NOMIC_OUTER, "encoder.layers", NOMIC_LAYER)
    };
    let mut tensors = Vec::new();
    for (name, tensor) in &gguf.tensors {
        let stored = match names::of_layer(name) {
            Some((number, rest)) => renamed(rest, layer).map(|rest| format!("{layers}.{number}.{rest}")),
            None => renamed(name, outer),
        };
        let mapping = Mapping::new(stored.ok_or_else(|| names::unexpected(name))?, tensor);
        tensors.push(match tensor.shape[..] {
            [width] if name == "token_types.weight" => mapping.with_shape(vec![1, width as usize]),
            _ => mapping,
        });
    }
    Ok((config, tensors))
}

fn renamed(name: &str, modules: Modules) -> Option<String> {
    let (module, part) = name.rsplit_once('.')?;
    let (_, stored) = modules.iter().find(|(known, _)| *known == module)?;
    Some(format!("{stored}.{part}"))
}

fn embedding_gemma<'a>(metadata: &Metadata<'a>) -> Result<Model<'a>, String> {
    metadata.check_keys(&GEMMA_KEYS)?;
    let gguf = metadata.gguf;
    let head_dim = metadata.head_dim("")?;
    metadata.check_equals("rope.dimension_count", head_dim)?;
    let either = |[key, other]: [&str; 2]| metadata.optional(key).or_else(|| metadata.optional(other));
    let mut config = sizes(metadata)?;
    let own = [
        ("model_type", json!("gemma3_text")),
        ("use_bidirectional_attention", json!(true)),
        ("num_key_value_heads", json!(metadata.count("attention.head_count_kv")?)),
        ("head_dim", json!(head_dim)),
        ("query_pre_attn_scalar", json!(head_dim)),
        ("rms_norm_eps", json!(metadata.required("attention.layer_norm_rms_epsilon")?)),
        ("sliding_window", json!(metadata.count("attention.sliding_window")?)),
        ("layer_types", layer_types(metadata)?),
        ("rope_theta", json!(either(["rope.freq_base", "rope.global.freq_base"]))),
        ("rope_local_base_freq", json!(either(["rope.freq_base_swa", "rope.local.freq_base"]))),
    ];
    for (key, value) in own {
        config[key] = value;
    }
    // llama.cpp's converter leaves the modules out unless it is asked for them.
    let widths = GEMMA_DENSE.iter().map_while(|names| names.iter().find_map(|name| rows(gguf, name)));
    let dense: Vec<_> = widths.map(|width| DenseLayer { width: width as u32, has_tanh: false }).collect();
    if dense.len() < GEMMA_DENSE.len() {
        return Err("it lacks EmbeddingGemma's dense layers, so its vectors would be wrong: pull the original model, or \
                    convert it with llama.cpp's `--sentence-transformers-dense-modules`"
            .into());
    }
    config[SECTION]["dense"] = json!(dense);
    let mut tensors = Vec::new();
    for (name, tensor) in &gguf.tensors {
        let stored = match GEMMA_DENSE.iter().position(|names| names.contains(&name.as_str())) {
            Some(number) => Some(format!("dense.{number}.weight")),
            None if name == "norm.weight" => Some("model.norm.weight".to_owned()),
            None => names::decoder(name, &[("ffn_norm", "pre_feedforward_layernorm")]),
        };
        let stored = stored.ok_or_else(|| names::unexpected(name))?;
        // GGUF has 1 + weight; the engine adds the 1 itself.
        let values = if stored.ends_with("norm.weight") { Values::LessOne } else { Values::Kept };
        tensors.push(Mapping::new(stored, tensor).with_values(values));
    }
    Ok((config, tensors))
}

/// The pattern is a period, or says for each layer whether it has a window.
fn layer_types(metadata: &Metadata<'_>) -> Result<Value, String> {
    let key = "attention.sliding_window_pattern";
    let period = metadata.optional(key).unwrap_or(6.0) as usize;
    let of_layer = |layer: usize| {
        let has_window = match metadata.list(key) {
            Some(list) => list.get(layer) != Some(&0.0),
            None => !(layer + 1).is_multiple_of(period),
        };
        if has_window { "sliding_attention" } else { "full_attention" }
    };
    Ok((0..metadata.layers()?).map(of_layer).collect())
}
