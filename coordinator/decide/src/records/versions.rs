//! What the cluster remembers of a model that was updated.

use pomona_common::ModelDigests;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionHistory {
    /// Digest of the manifest of the catalogue's version.
    pub files: String,
    /// Newest first. Only these are replaced on nodes: any other model of that name is its owner's.
    pub replaced: Vec<ModelDigests>,
}
