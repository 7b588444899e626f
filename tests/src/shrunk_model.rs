//! The default model at a sixtieth of its size. It keeps the template, the context and the first tokens.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::Random;
use crate::model_folder::{llama_shapes, safetensors};

/// The special tokens, the bytes and the most frequent merges.
const VOCAB: usize = 2048;
const LAYERS: usize = 2;
const WIDTH: usize = 32;
/// A token has 16 KiB of KV in f32, so that budgets of some MiB limit the context, as they do for the real model.
const HEADS: usize = 8;
const HEAD_WIDTH: usize = 128;

/// Writes a small copy of the stored model in `real` into `folder`.
pub(crate) fn write(real: &Path, folder: &Path) {
    for file in fs::read_dir(real).unwrap().flatten() {
        let name = file.file_name().into_string().unwrap();
        if !name.starts_with("pomona.") && !name.contains(".safetensors") {
            fs::copy(file.path(), folder.join(name)).unwrap();
        }
    }

    edit(&folder.join("config.json"), shrink_config);
    edit(&folder.join("tokenizer.json"), |tokenizer| shrink_vocabulary(&mut tokenizer["model"]));

    let mut random = Random::new(1);
    let shapes = llama_shapes(VOCAB, WIDTH, HEADS * HEAD_WIDTH, LAYERS);
    let weights = safetensors(shapes, |name, _| {
        if name.ends_with("norm") { 1.0 } else { random.between(0, 2001) as f32 / 5000.0 - 0.2 }
    });
    fs::write(folder.join("model.safetensors"), weights).unwrap();
}

fn edit(file: &Path, change: impl FnOnce(&mut Value)) {
    let mut value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    change(&mut value);
    fs::write(file, value.to_string()).unwrap();
}

fn shrink_config(config: &mut Value) {
    let sizes = json!({
        "hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": LAYERS, "num_attention_heads": HEADS,
        "num_key_value_heads": HEADS, "head_dim": HEAD_WIDTH, "vocab_size": VOCAB, "tie_word_embeddings": false,
    });

    let config = config.as_object_mut().unwrap();
    config.retain(|key, _| !key.starts_with("quantization"));
    config.extend(sizes.as_object().unwrap().clone());
}

fn shrink_vocabulary(model: &mut Value) {
    let mut vocab = model["vocab"].take();
    vocab.as_object_mut().unwrap().retain(|_, id| id.as_u64() < Some(VOCAB as u64));

    model["merges"].as_array_mut().unwrap().retain(|merge| {
        let (left, right) = merge.as_str().unwrap().split_once(' ').unwrap();
        [left, right, &format!("{left}{right}")].iter().all(|token| vocab.get(token).is_some())
    });
    model["vocab"] = vocab;
}
