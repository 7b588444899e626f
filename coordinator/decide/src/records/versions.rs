//! What the cluster remembers of a model that was updated.

use pomona_common::model_versions::ModelVersion;
use pomona_common::{ModelDigests, ModelRecord};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionHistory {
    /// Digest of the manifest of the catalogue's version.
    pub files: String,
    /// Newest first. Only these are replaced on nodes: any other model of that name is its owner's.
    pub replaced: Vec<ModelDigests>,
}

impl VersionHistory {
    /// Whether a node's version is an earlier one of the `listed` model. An update of only the settings keeps the digests.
    pub fn has_replaced(&self, own: &ModelVersion, listed: &ModelRecord) -> bool {
        let digests = &own.record.digests;
        own.files != self.files && (*digests == listed.digests || self.replaced.contains(digests))
    }
}
