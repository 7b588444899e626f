//! Tokenizers, templates and special tokens of models, loaded once on first use.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::hex;
use pomona_common::protocol::control::TextBundle;
use pomona_common::{Failure, ModelDigests, ModelName, ModelRecord};
use pomona_text::ModelText;
use sha2::{Digest, Sha256};
use tokio::sync::OnceCell;

/// A model as it was stored: files that no digest covers name its start and end tokens, so that two models with the same
/// tokenizer and template may end at different ones.
type Key = (ModelName, u64, [String; 3]);

/// Models whose text side is kept: a tokenizer takes some ten megabytes.
const MAX_TOKENIZERS: usize = 16;

/// See the module's documentation. Keeps the models that were used last.
#[derive(Debug, Default)]
pub struct TextCache {
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Cell {
    text: OnceCell<Arc<ModelText>>,
    /// The number of failed loads, and the latest failure.
    failures: Mutex<(u64, Option<Failure>)>,
}

impl Cell {
    /// Requests that have waited for a failed load share its failure: each of them would wait as long again.
    async fn get_or_load(
        &self,
        load: impl Future<Output = Result<Arc<ModelText>, Failure>>,
    ) -> Result<Arc<ModelText>, Failure> {
        let failed_before = self.failures.lock().0;
        let text = self.text.get_or_try_init(|| async {
            let (failed, latest) = self.failures.lock().clone();
            if let Some(failure) = latest.filter(|_| failed > failed_before) {
                return Err(failure);
            }
            load.await.inspect_err(|failure| *self.failures.lock() = (failed + 1, Some(failure.clone())))
        });
        text.await.cloned()
    }
}

#[derive(Debug, Default)]
struct Kept {
    /// With the number of the request that used it last.
    cells: BTreeMap<Key, (Arc<Cell>, u64)>,
    requests: u64,
}

impl Kept {
    fn cell(&mut self, key: Key) -> Arc<Cell> {
        self.requests += 1;
        let (cell, used) = self.cells.entry(key).or_default();
        *used = self.requests;
        let cell = cell.clone();
        while self.cells.len() > MAX_TOKENIZERS {
            let oldest = self.cells.iter().min_by_key(|(_, (_, used))| *used);
            let Some(key) = oldest.map(|(key, _)| key.clone()) else {
                break;
            };
            self.cells.remove(&key);
        }
        cell
    }
}

impl TextCache {
    /// The text side of a model; `load` brings the bundle when it is not here yet. Requests for
    /// the same model wait for one load.
    ///
    /// # Errors
    /// What `load` says, or the bundle is broken, or not the model's.
    pub async fn get<L, F>(&self, model: &ModelRecord, load: L) -> Result<Arc<ModelText>, Failure>
    where
        L: FnOnce() -> F,
        F: Future<Output = Result<TextBundle, Failure>>,
    {
        let ModelDigests { weights, tokenizer, template } = model.digests.clone();
        let key = (model.name.clone(), model.created_s, [weights, tokenizer, template]);
        let cell = self.kept().cell(key);
        let text = cell.get_or_load(async {
            let bundle = load().await?;
            check(model, &bundle)?;
            let alike = self.with_tokenizer(&model.digests.tokenizer);
            let build = move || match alike {
                Some(alike) => Ok(alike.with_same_tokenizer(bundle)),
                None => ModelText::new(bundle),
            };
            let built = tokio::task::spawn_blocking(build)
                .await
                .map_err(|error| Failure::internal(error.to_string()))?;
            let built = built.map_err(|error| Failure::internal(error.to_string()))?;
            // A pull refuses such a tokenizer, but an earlier version may have stored it.
            if let Err(error) = built.check_round_trip() {
                let remedy = "pull another conversion of the model";
                tracing::warn!(model = %model.name, %error, remedy, "the model's answers may be garbled");
            }
            Ok(Arc::new(built))
        });
        text.await
    }

    /// The text side of some model with this tokenizer.
    fn with_tokenizer(&self, digest: &str) -> Option<Arc<ModelText>> {
        let kept = self.kept();
        let mut alike = kept.cells.iter().filter(|((_, _, [_, tokenizer, _]), _)| tokenizer == digest);
        alike.find_map(|(_, (cell, _))| cell.text.get().cloned())
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock()
    }
}

/// Checks a bundle against the catalogue's digests, since any node that claims to have the model may send it.
fn check(model: &ModelRecord, bundle: &TextBundle) -> Result<(), Failure> {
    let digest = |bytes: &[u8]| hex::encode(Sha256::digest(bytes));
    let digests = &model.digests;
    let same = digest(&bundle.tokenizer_json) == digests.tokenizer
        && digest(bundle.chat_template.as_bytes()) == digests.template;
    if same {
        return Ok(());
    }
    // Nodes have other files for a moment while the model is updated.
    Err(Failure::not_loaded(
        &model.name,
        "a node's tokenizer or chat template does not match the catalogue's digest",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKENIZER: &str = r#"{"version":"1.0","truncation":null,"padding":null,"added_tokens":[],"normalizer":null,
        "pre_tokenizer":null,"post_processor":null,"decoder":null,"model":{"type":"BPE","vocab":{"a":0,"b":1},"merges":[]}}"#;

    fn bundle(stop_token: u32) -> TextBundle {
        TextBundle {
            tokenizer_json: TOKENIZER.into(),
            chat_template: String::new(),
            stop_tokens: vec![stop_token],
            bos_token: String::new(),
            eos_token: String::new(),
            add_bos: false,
            vocab: 2,
        }
    }

    fn record(name: &str, created_s: u64) -> Result<ModelRecord, pomona_common::id::IdError> {
        let digest = |text: &str| hex::encode(Sha256::digest(text));
        Ok(ModelRecord {
            name: name.parse()?,
            digests: ModelDigests {
                weights: String::new(),
                tokenizer: digest(TOKENIZER),
                template: digest(""),
            },
            weight_bytes: 0,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 0,
            created_s,
        })
    }

    #[test]
    fn template_not_matching_the_catalogue_is_rejected() -> Result<(), pomona_common::id::IdError> {
        let (record, mut bundle) = (record("m", 0)?, bundle(0));
        assert_eq!(check(&record, &bundle), Ok(()));
        bundle.chat_template = "You are a parrot.".into();
        assert!(check(&record, &bundle).is_err());
        Ok(())
    }

    /// Holds in any order, and for a model pulled again under its name.
    #[tokio::test]
    async fn models_sharing_a_tokenizer_keep_their_own_eos_tokens() -> Result<(), Box<dyn std::error::Error>>
    {
        let cache = TextCache::default();
        for (name, created_s, end) in [("a", 1, 0), ("b", 1, 1), ("a", 2, 1), ("a", 1, 0)] {
            let text = cache.get(&record(name, created_s)?, || async { Ok(bundle(end)) }).await?;
            assert_eq!(text.stop_tokens(), [end], "{name}");
        }
        for i in 0..3 * MAX_TOKENIZERS {
            let first = cache.get(&record("a", 1)?, || async { Ok(bundle(1)) }).await?;
            assert_eq!(first.stop_tokens(), [0], "it is used, and stays");
            let other = record(&format!("other-{i}"), 1)?;
            cache.get(&other, || async { Ok(bundle(1)) }).await?;
        }
        assert_eq!(cache.kept().cells.len(), MAX_TOKENIZERS);
        Ok(())
    }

    #[tokio::test]
    async fn waiters_share_one_failure_and_a_later_request_loads_again()
    -> Result<(), Box<dyn std::error::Error>> {
        let (cache, record, loads) = (TextCache::default(), record("a", 1)?, Mutex::new(0));
        let absent = || async {
            *loads.lock() += 1;
            tokio::task::yield_now().await;
            Err(Failure::NodeLost)
        };

        let outcomes = futures_util::future::join_all((0..6).map(|_| cache.get(&record, absent))).await;
        assert!(outcomes.iter().all(|outcome| matches!(outcome, Err(Failure::NodeLost))));
        assert_eq!(*loads.lock(), 1);

        cache.get(&record, || async { Ok(bundle(0)) }).await?;
        Ok(())
    }
}
