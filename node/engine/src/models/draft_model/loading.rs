//! Checks that a draft model suits its model, and loads it part by part.

use std::path::Path;

use anyhow::{Context, ensure};
use pomona_store::ModelFolder;
use serde_json::Value;

use super::{DraftModel, kv_bytes};
use crate::kv::KvSlabs;
use crate::models::loader::Loading;
use crate::runtime::backend::Backend;

/// Share of the tokens that may differ: sizes of one family differ in special tokens and padding.
const MAX_DIFFERING_PERCENT: usize = 1;
const UNUSABLE: &str = "its draft model cannot be used (change or remove `draft_model`)";

#[derive(Debug)]
pub(crate) struct DraftLoading {
    loading: Loading,
    /// Set after the last part.
    pub(crate) model: Option<DraftModel>,
    /// Bytes of its weights and KV cache.
    pub(crate) bytes: u64,
}

impl DraftLoading {
    /// Opens the draft model in `path` for the model in `target`.
    pub(crate) fn open(path: &Path, target: &ModelFolder, backend: &Backend) -> anyhow::Result<Self> {
        let open = || {
            let folder = ModelFolder::open(path)?;
            let are_decoders = folder.encoder.is_none() && target.encoder.is_none();
            ensure!(are_decoders, "an embedding model neither makes nor takes drafts");
            ensure!(folder.config.indexer.is_none(), "a model with sparse attention makes no drafts");
            check_vocabularies(&vocabulary(&target.path)?, &vocabulary(path)?)?;
            Ok(Self {
                loading: Loading::open(&folder, &backend.untuned())?,
                model: None,
                bytes: folder.weight_bytes() + kv_bytes(KvSlabs::new(&folder.config, backend.dtype).cost()),
            })
        };
        open().context(UNUSABLE)
    }

    /// Bytes that its weights take in memory so far.
    pub(crate) fn loaded_bytes(&self) -> u64 {
        self.loading.bytes()
    }

    /// Loads the next part.
    pub(crate) fn advance(&mut self) -> anyhow::Result<()> {
        self.model = self.loading.advance().context(UNUSABLE)?.map(DraftModel::new);
        Ok(())
    }
}

/// The tokens of a model, without those that were added to its tokenizer.
fn vocabulary(folder: &Path) -> anyhow::Result<Value> {
    let path = folder.join("tokenizer.json");
    let read = || anyhow::Ok(serde_json::from_slice::<Value>(&std::fs::read(&path)?)?);
    let mut tokenizer = read().with_context(|| format!("{} cannot be read", path.display()))?;
    let tokens = tokenizer.pointer_mut("/model/vocab").map(Value::take);
    tokens.with_context(|| format!("{} has no vocabulary", path.display()))
}

fn check_vocabularies(target: &Value, draft: &Value) -> anyhow::Result<()> {
    let (all, equal) = match (target, draft) {
        (Value::Object(target), Value::Object(draft)) => {
            let equal = draft.iter().filter(|(token, id)| target.get(*token) == Some(*id));
            (target.len().max(draft.len()), equal.count())
        }
        // Unigram tokenizers list pairs of token and score.
        (Value::Array(target), Value::Array(draft)) => {
            let equal = target.iter().zip(draft).filter(|(a, b)| a[0] == b[0]);
            (target.len().max(draft.len()), equal.count())
        }
        _ => {
            anyhow::bail!("the two have different kinds of tokenizer, so it has to be of the model's family")
        }
    };
    ensure!(
        100 * (all - equal) <= MAX_DIFFERING_PERCENT * all,
        "the vocabularies differ in {} of {all} tokens, so it has to be of the model's family",
        all - equal
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vocabularies_may_differ_in_a_few_tokens() {
        let tokens = |count: u32, first_id: u32| -> Value {
            (0..count).map(|nth| (format!("t{nth}"), first_id + nth)).collect()
        };
        assert!(check_vocabularies(&tokens(1000, 0), &tokens(990, 0)).is_ok());
        assert!(check_vocabularies(&tokens(990, 0), &tokens(1000, 0)).is_ok());
        assert!(check_vocabularies(&tokens(1000, 0), &tokens(900, 0)).is_err());
        assert!(check_vocabularies(&tokens(1000, 0), &tokens(1000, 1)).is_err());
    }
}
