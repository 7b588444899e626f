//! Versions of a model in a node's store: the one that serves, and the next one during an update.

use serde::{Deserialize, Serialize};

use crate::catalogue::{DIGEST_CHARS, ModelDigests, ModelRecord};

/// Earlier versions that are remembered of a model. A machine that missed more updates needs a pull of its own.
pub const MAX_REPLACED_VERSIONS: usize = 16;
const MAX_REASON_CHARS: usize = 500;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelVersion {
    pub record: ModelRecord,
    /// Digest of its manifest, which also covers stop tokens, sampling defaults and an MTP head. Empty if unknown.
    pub files: String,
    /// The versions that it was pulled to replace, newest first.
    pub replaces: Vec<ModelDigests>,
}

/// What a node has of one model.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelVersions {
    pub current: Option<ModelVersion>,
    pub next: Option<ModelVersion>,
    /// Outcome of the test load of `next`. Only nodes that are to hold the model run one.
    pub test_load: Option<TestLoad>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TestLoad {
    Passed,
    Failed(String),
}

impl TestLoad {
    pub fn failed(reason: &str) -> Self {
        Self::Failed(reason.chars().take(MAX_REASON_CHARS).collect())
    }
}

impl ModelVersion {
    fn is_plausible(&self) -> bool {
        self.record.is_plausible()
            && self.files.len() <= DIGEST_CHARS
            && self.replaces.len() <= MAX_REPLACED_VERSIONS
            && self.replaces.iter().all(ModelDigests::is_plausible)
    }
}

impl ModelVersions {
    /// The next version first.
    pub fn iter(&self) -> impl Iterator<Item = &ModelVersion> {
        self.next.iter().chain(&self.current)
    }

    /// Whether its sizes are possible: the sender may be wrong.
    pub fn is_plausible(&self) -> bool {
        let is_long =
            matches!(&self.test_load, Some(TestLoad::Failed(why)) if why.chars().count() > MAX_REASON_CHARS);
        !is_long && self.iter().all(ModelVersion::is_plausible)
    }
}

/// The distinct digests of a list of versions, as many as are remembered.
pub fn newest_distinct(versions: impl IntoIterator<Item = ModelDigests>) -> Vec<ModelDigests> {
    let mut distinct = Vec::new();
    for digests in versions {
        if distinct.len() < MAX_REPLACED_VERSIONS && !distinct.contains(&digests) {
            distinct.push(digests);
        }
    }
    distinct
}
