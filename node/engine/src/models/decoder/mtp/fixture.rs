//! Tiny models with an MTP head, under the names that Qwen publishes.

use std::collections::BTreeMap;

use mlx_rs::Array;
use mlx_rs::ops::concatenate;
use tempfile::TempDir;

use crate::fixtures::tiny_path;

pub(crate) type Tensors = BTreeMap<String, Array>;

const HIDDEN: i32 = 64;
const VOCAB: i32 = 96;
/// Qwen3.5's.
pub(crate) const LARGE_VOCAB: u32 = 248_320;

fn matrix(rows: i32, columns: i32, number: impl Fn(i32, i32) -> f32) -> Array {
    let numbers = (0..rows * columns).map(|nth| number(nth / columns, nth % columns));
    Array::from_iter(numbers, &[rows, columns])
}

fn scattered(a: i32, b: i32) -> f32 {
    ((a * 131 + b).pow(2) % 1009) as f32 / 1009.0 - 0.5
}

/// A tiny Qwen3.5 with a head that guesses at random, after `edit`. Its layer is a copy of the model's last.
pub(crate) fn with_head(tiny: &str, edit: impl FnOnce(&mut Tensors)) -> TempDir {
    let source = tiny_path(tiny);
    let loaded = Array::load_safetensors(source.join("model.safetensors")).unwrap();
    let mut tensors: Tensors = loaded.into_iter().collect();
    for (name, tensor) in tensors.clone() {
        if let Some(rest) = name.strip_prefix("language_model.model.layers.3.") {
            tensors.insert(format!("mtp.layers.0.{rest}"), tensor);
        }
    }
    let input = matrix(HIDDEN, 2 * HIDDEN, |row, column| 0.5 * scattered(row, column));
    tensors.insert("mtp.fc.weight".into(), input);
    // The means of published heads.
    for (seed, name, mean) in
        [(1, "pre_fc_norm_embedding", 0.3), (2, "pre_fc_norm_hidden", 0.5), (3, "norm", 2.3)]
    {
        let numbers = (0..HIDDEN).map(|nth| mean + 0.4 * scattered(seed, nth));
        tensors.insert(format!("mtp.{name}.weight"), Array::from_iter(numbers, &[HIDDEN]));
    }
    edit(&mut tensors);
    let folder = tempfile::tempdir().unwrap();
    Array::save_safetensors(&tensors, None, folder.path().join("model.safetensors")).unwrap();
    std::fs::copy(source.join("config.json"), folder.path().join("config.json")).unwrap();
    folder
}

/// A model that counts modulo [`HIDDEN`]. Its head reads only the hidden state, and counts two further from it.
pub(crate) fn counting() -> TempDir {
    counting_with_errors(0)
}

/// The same with a head that is wrong after this many of the tokens, which lie scattered.
pub(crate) fn counting_with_errors(errors: i32) -> TempDir {
    let shift = move |token: i32| 2 * i32::from(token * 27 % HIDDEN < errors);
    with_head("qwen3_5", |tensors| {
        let outputs = ["o_proj.weight", "out_proj.weight", "down_proj.weight"];
        for (name, tensor) in tensors.iter_mut() {
            if outputs.iter().any(|output| name.ends_with(output)) {
                *tensor = matrix(tensor.dim(0), tensor.dim(1), |_, _| 0.0);
            }
        }
        let follows = |next: i32, token: i32| f32::from(token >= 0 && next == (token + 1) % HIDDEN);
        let embedding = matrix(VOCAB, HIDDEN, |token, nth| f32::from(token % HIDDEN == nth));
        tensors.insert("language_model.model.embed_tokens.weight".into(), embedding);
        tensors.insert("language_model.lm_head.weight".into(), matrix(VOCAB, HIDDEN, follows));
        let input = matrix(HIDDEN, 2 * HIDDEN, |next, column| match column - HIDDEN {
            ..0 => 0.0,
            token => follows(next, token + shift(token)),
        });
        tensors.insert("mtp.fc.weight".into(), input);
    })
}

/// The id that a token of the counting model has in [`counting_in_a_large_vocabulary`]. It lies before the tail, so that
/// drafts stay lean.
pub(crate) fn large_id(token: u32) -> u32 {
    token * 37 % VOCAB as u32 * 1531 + 5
}

/// The counting model with its tokens scattered among [`LARGE_VOCAB`] ids. After any other id all logits are equal.
pub(crate) fn counting_in_a_large_vocabulary() -> TempDir {
    let (small, folder) = (counting(), tempfile::tempdir().unwrap());
    let mut rows = vec![VOCAB as u32; LARGE_VOCAB as usize];
    for token in 0..VOCAB as u32 {
        rows[large_id(token) as usize] = token;
    }
    let rows = Array::from_slice(&rows, &[LARGE_VOCAB as i32]);
    let mut tensors = Array::load_safetensors(small.path().join("model.safetensors")).unwrap();
    for name in ["model.embed_tokens", "lm_head"] {
        let tensor = tensors.get_mut(&format!("language_model.{name}.weight")).unwrap();
        let with_zeros = concatenate(&[tensor.clone(), matrix(1, HIDDEN, |_, _| 0.0)], 0).unwrap();
        *tensor = with_zeros.take_axis(&rows, 0).unwrap();
    }
    Array::save_safetensors(&tensors, None, folder.path().join("model.safetensors")).unwrap();
    let config = std::fs::read(small.path().join("config.json")).unwrap();
    let mut config: serde_json::Value = serde_json::from_slice(&config).unwrap();
    config["vocab_size"] = LARGE_VOCAB.into();
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
    folder
}
