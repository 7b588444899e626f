//! A tiny BERT with random weights, as sentence-transformers publishes models. Each letter and digit is a token.

use std::fs;
use std::path::Path;

use pomona_common::ModelTask;
use serde_json::{Map, Value, json};

use crate::random::Random;

/// Numbers in a vector.
pub const WIDTH: usize = 32;
/// Longest input, with its special tokens: two of a text, three of a pair.
pub const MAX_TOKENS: usize = 64;
const SPECIAL_TOKENS: [&str; 4] = ["[PAD]", "[UNK]", "[CLS]", "[SEP]"];
const LETTERS: &str = "abcdefghijklmnopqrstuvwxyz0123456789";
const VOCAB: usize = SPECIAL_TOKENS.len() + LETTERS.len();

/// Writes a reranker with a sigmoid, or else an embedding model with normalised means, for `pomona model pull`.
pub fn write(folder: &Path, task: ModelTask) {
    let is_reranker = task == ModelTask::Rerank;
    let architecture = if is_reranker { "BertForSequenceClassification" } else { "BertModel" };
    let config = json!({
        "model_type": "bert", "architectures": [architecture], "id2label": { "0": "LABEL_0" },
        "hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2,
        "vocab_size": VOCAB, "max_position_embeddings": MAX_TOKENS,
    });
    let mut files = vec![("config.json", config), ("tokenizer.json", tokenizer())];
    if !is_reranker {
        let modules = ["Transformer", "Pooling", "Normalize"]
            .map(|name| json!({ "type": format!("sentence_transformers.models.{name}") }));
        files.push(("modules.json", json!(modules)));
        files.push(("1_Pooling/config.json", json!({ "pooling_mode_mean_tokens": true })));
    }
    fs::create_dir_all(folder.join("1_Pooling")).expect("a folder");
    for (name, content) in files {
        fs::write(folder.join(name), content.to_string()).expect("a file");
    }
    fs::write(folder.join("model.safetensors"), weights(is_reranker)).expect("a file");
}

fn tokenizer() -> Value {
    let special = SPECIAL_TOKENS.map(str::to_owned).into_iter();
    let tokens = special.chain(LETTERS.chars().map(String::from));
    let vocab: Map<_, _> = tokens.zip(0_u32..).map(|(token, id)| (token, id.into())).collect();
    json!({
        "version": "1.0", "added_tokens": [], "normalizer": { "type": "Lowercase" },
        "pre_tokenizer": { "type": "WhitespaceSplit" },
        "post_processor": { "type": "BertProcessing", "cls": ["[CLS]", 2], "sep": ["[SEP]", 3] },
        "model": { "type": "BPE", "vocab": vocab, "merges": [], "unk_token": "[UNK]" },
    })
}

fn shapes(is_reranker: bool) -> Vec<(String, Vec<usize>)> {
    let tables = [("word", VOCAB), ("position", MAX_TOKENS), ("token_type", 2)];
    let table = |(kind, rows)| (format!("embeddings.{kind}_embeddings.weight"), vec![rows, WIDTH]);
    let mut shapes = Vec::from(tables.map(table));
    let mut add = |module: &str, shape: &[usize]| {
        shapes.push((format!("{module}.weight"), shape.to_vec()));
        shapes.push((format!("{module}.bias"), vec![shape[0]]));
    };
    add("embeddings.LayerNorm", &[WIDTH]);
    for part in ["query", "key", "value"] {
        add(&format!("encoder.layer.0.attention.self.{part}"), &[WIDTH, WIDTH]);
    }
    add("encoder.layer.0.intermediate.dense", &[WIDTH, WIDTH]);
    for part in ["attention.output", "output"] {
        add(&format!("encoder.layer.0.{part}.dense"), &[WIDTH, WIDTH]);
        add(&format!("encoder.layer.0.{part}.LayerNorm"), &[WIDTH]);
    }
    if is_reranker {
        add("pooler.dense", &[WIDTH, WIDTH]);
        add("classifier", &[1, WIDTH]);
    }
    shapes
}

fn weights(is_reranker: bool) -> Vec<u8> {
    let (mut header, mut data, mut random) = (Map::new(), Vec::new(), Random::new(1));
    for (name, shape) in shapes(is_reranker) {
        let start = data.len();
        let mean = f32::from(name.ends_with("LayerNorm.weight"));
        for _ in 0..shape.iter().product::<usize>() {
            data.extend((mean + random.between(0, 500) as f32 / 1000.0 - 0.25).to_le_bytes());
        }
        let entry = json!({ "dtype": "F32", "shape": shape, "data_offsets": [start, data.len()] });
        header.insert(name, entry);
    }
    let mut header = Value::Object(header).to_string().into_bytes();
    header.resize(header.len().next_multiple_of(8), b' ');
    [(header.len() as u64).to_le_bytes().to_vec(), header, data].concat()
}
