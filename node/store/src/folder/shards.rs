//! Checks that the weight files of a folder belong together. Converted repositories often keep the index of the original,
//! so the files decide, as in mlx-lm; the engine's check names any tensor that is missing.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use super::{JSON_LIMIT, TensorFile};
use crate::StoreError;
use crate::limited::read_limited;

pub const INDEX: &str = "model.safetensors.index.json";

/// Refuses a tensor in two files, and a gap among numbered shards that no index excuses.
pub(crate) fn check(folder: &Path, files: &[TensorFile]) -> Result<(), StoreError> {
    let mut seen = BTreeSet::new();
    for file in files {
        if let Some(name) = file.tensors.keys().find(|name| !seen.insert(*name)) {
            let problem = format!("tensor `{name}` appears in more than one file");
            return Err(StoreError::invalid(&file.path, problem));
        }
    }
    has_stale_index(folder, files).map(|_| ())
}

/// Whether there is an index that does not describe the files.
///
/// # Errors
/// The index cannot be read, or it is right and a shard is missing.
pub(crate) fn has_stale_index(folder: &Path, files: &[TensorFile]) -> Result<bool, StoreError> {
    let index = folder.join(INDEX);
    if !index.exists() {
        return Ok(false);
    }
    let json: Value = serde_json::from_slice(&read_limited(&index, JSON_LIMIT)?).unwrap_or_default();
    let is_there = |(tensor, shard): (&String, &Value)| {
        let mut files = files.iter();
        files.any(|file| shard.as_str() == Some(name_of(file)) && file.tensors.contains_key(tensor))
    };
    if json["weight_map"].as_object().is_some_and(|map| map.iter().all(is_there)) {
        return Ok(false);
    }
    let names: BTreeSet<&str> = files.iter().map(name_of).collect();
    match names.iter().find_map(|name| missing_sibling(name, &names)) {
        Some(shard) => Err(StoreError::invalid(&index, format!("shard `{shard}` is missing"))),
        None => Ok(true),
    }
}

fn name_of(file: &TensorFile) -> &str {
    file.path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Finds the first gap in the series of a name such as `model-00001-of-00003.safetensors`.
fn missing_sibling(name: &str, names: &BTreeSet<&str>) -> Option<String> {
    let (start, count) = name.strip_suffix(".safetensors")?.rsplit_once("-of-")?;
    let (stem, own) = start.rsplit_once('-')?;
    let width = own.len();
    let shard = |number: u32| format!("{stem}-{number:0width$}-of-{count}.safetensors");
    // Some makers count from 0.
    let first = u32::from(!names.contains(shard(0).as_str()));
    let numbers = (first..).take(count.parse().ok()?);
    numbers.map(shard).find(|shard| !names.contains(shard.as_str()))
}
