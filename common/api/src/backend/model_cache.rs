//! Small settings from models' files, loaded once on first use.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pomona_common::vision::VisionSpec;
use pomona_common::{ModelDigests, ModelName, ModelRecord, SamplingDefaults};
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Time after a failed load during which requests do not wait for another.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Bounds the cache where models come and go.
const MAX_MODELS: usize = 1024;

/// Models' own sampling defaults.
pub type SamplingCache = ModelCache<SamplingDefaults>;
/// Models' vision settings; `None` for a model that reads text only.
pub type VisionCache = ModelCache<Option<VisionSpec>>;

/// The value, or the time at which its load failed.
type Cell<T> = Arc<OnceCell<Result<T, Instant>>>;
/// No digest covers every file, so a model that is pulled again is told apart by its time.
type Key = (ModelName, u64, ModelDigests);

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct ModelCache<T> {
    cells: Mutex<BTreeMap<Key, Cell<T>>>,
}

impl<T: Clone> ModelCache<T> {
    /// Returns a model's value, from `load` if it is not known; `None` if that fails. Requests for the same model wait
    /// for one load.
    pub async fn get(&self, model: &ModelRecord, load: impl Future<Output = Option<T>>) -> Option<T> {
        let cell = self.cell(model);
        let loaded = cell.get_or_init(|| async { load.await.ok_or_else(Instant::now) });
        loaded.await.clone().ok()
    }

    /// Returns a model's value if it was loaded.
    pub fn known(&self, model: &ModelRecord) -> Option<T> {
        self.cell(model).get()?.clone().ok()
    }

    fn cell(&self, model: &ModelRecord) -> Cell<T> {
        let mut cells = self.cells.lock();
        if cells.len() > MAX_MODELS {
            cells.clear();
        }
        let key = (model.name.clone(), model.created_s, model.digests.clone());
        let cell = cells.entry(key).or_default();
        if matches!(cell.get(), Some(Err(failed)) if failed.elapsed() >= RETRY_AFTER) {
            *cell = Cell::default();
        }
        cell.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_load_is_retried_and_success_is_cached() -> Result<(), Box<dyn std::error::Error>> {
        let mut model = ModelRecord {
            name: "m".parse()?,
            digests: ModelDigests::default(),
            weight_bytes: 0,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 0,
            created_s: 1,
        };
        let (cache, own) = (SamplingCache::default(), Some(SamplingDefaults::built_in()));
        assert_eq!(cache.get(&model, ready(None)).await, None);
        assert_eq!(cache.get(&model, ready(own.clone())).await, None);
        tokio::time::advance(RETRY_AFTER).await;
        assert_eq!(cache.get(&model, ready(own.clone())).await, own);
        tokio::time::advance(RETRY_AFTER).await;
        assert_eq!(cache.get(&model, ready(None)).await, own);
        assert_eq!(cache.known(&model), own);
        model.created_s += 1;
        assert_eq!(cache.known(&model), None, "it was pulled again");
        Ok(())
    }
}
