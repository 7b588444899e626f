//! A fine-tune may have trained its head, and kept its base's `tie_word_embeddings: true`. transformers uses that head.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde_json::Value;

use crate::StoreError;
use crate::folder::{JSON_LIMIT, ModelFolder};
use crate::header::TensorInfo;
use crate::limited::read_config;

const CHUNK_BYTES: u64 = 1 << 20;
/// LFM2 with experts has the second one.
const TYING_KEYS: [&str; 2] = ["tie_word_embeddings", "tie_embedding"];

type Tensor<'a> = (&'a Path, &'a TensorInfo);

/// Returns a `config.json` without tying if the head is no exact copy of the embedding. A copy in another precision
/// counts as a head: it gives the model's own answers too.
pub(super) fn untied_config(model: &ModelFolder) -> Result<Option<Value>, StoreError> {
    let uses_head = model.encoder.as_ref().is_none_or(|encoder| encoder.spec.asks_yes_no);
    let has_head = tensor(model, "lm_head.weight").is_some();
    if !uses_head || !has_head || !model.is_tied() || is_copy_of_embedding(model)? {
        return Ok(None);
    }
    let path = model.path.join("config.json");
    let mut config: Value = serde_json::from_slice(&read_config(&path, JSON_LIMIT)?)
        .map_err(|error| StoreError::invalid(&path, format!("not JSON: {error}")))?;
    for section in ["", "/text_config"] {
        for key in TYING_KEYS {
            if let Some(is_tied) = config.pointer_mut(&format!("{section}/{key}")) {
                *is_tied = false.into();
            }
        }
    }
    Ok(Some(config))
}

fn is_copy_of_embedding(model: &ModelFolder) -> Result<bool, StoreError> {
    // The small parts of quantised weights come first.
    for part in ["scales", "biases", "weight"] {
        let pair = ["lm_head", "model.embed_tokens"].map(|layer| tensor(model, &format!("{layer}.{part}")));
        match pair {
            [None, None] => {}
            [Some(head), Some(embedding)] if are_equal(head, embedding)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

fn tensor<'a>(model: &'a ModelFolder, name: &str) -> Option<Tensor<'a>> {
    let mut files = model.files.iter();
    files.find_map(|file| Some((file.path.as_path(), file.tensors.get(name)?)))
}

fn are_equal(left: Tensor<'_>, right: Tensor<'_>) -> Result<bool, StoreError> {
    if left.1.dtype != right.1.dtype || left.1.shape != right.1.shape {
        return Ok(false);
    }
    for start in (0..left.1.bytes).step_by(CHUNK_BYTES as usize) {
        if chunk(left, start)? != chunk(right, start)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn chunk((path, tensor): Tensor<'_>, start: u64) -> Result<Vec<u8>, StoreError> {
    let mut bytes = vec![0; CHUNK_BYTES.min(tensor.bytes - start) as usize];
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut bytes, tensor.offset + start));
    read.map(|()| bytes).map_err(StoreError::io(path))
}
