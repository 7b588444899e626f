//! Finds out which models see. Lists do not wait for a machine.

use std::time::Duration;

use futures_util::future::join_all;
use pomona_common::{Failure, ModelRecord};

use crate::backend::Backend;

/// Longest wait of a list for vision settings: editors give up on it after a few seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the cluster's own engines show images to a model. An adopted server's abilities are unknown.
pub async fn sees<B: Backend>(backend: &B, model: &ModelRecord) -> bool {
    if model.digests.is_adopted() || !model.task().is_chat() {
        return false;
    }
    let spec = tokio::time::timeout(LOOKUP_TIMEOUT, backend.vision(model)).await;
    matches!(spec, Ok(Ok(Some(_))))
}

/// Passes if no machine would show images to a model, so that notes lose nothing.
pub(crate) async fn require_blind<B: Backend>(backend: &B, model: &ModelRecord) -> Result<(), Failure> {
    match backend.vision(model).await {
        Ok(None) => Ok(()),
        Ok(Some(_)) | Err(_) => Err(Failure::vision_unknown(&model.name)),
    }
}

/// The same for each model of a list, all at once.
pub(crate) async fn each_sees<B: Backend>(backend: &B, models: &[(String, ModelRecord)]) -> Vec<bool> {
    let mut lookups = Vec::new();
    for (_, model) in models {
        lookups.push(sees(backend, model));
    }
    join_all(lookups).await
}
