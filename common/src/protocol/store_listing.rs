//! What a node says of the models that it stores.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::catalogue::ModelRecord;
use crate::id::ModelName;
use crate::model_versions::ModelVersions;
use crate::protocol::folder_problem::FolderProblem;
use crate::version_settings::VersionSettings;

/// A node's store as one value, so that models arrive with their marks, and an empty list with its `folder_problem`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreListing {
    pub versions: BTreeMap<ModelName, ModelVersions>,
    /// By the model's name, or the reserved name of its next version. A version whose files cannot be read has none.
    pub settings: BTreeMap<ModelName, VersionSettings>,
    /// The `system_fingerprint` of each model's answers.
    pub fingerprints: BTreeMap<ModelName, String>,
    /// Models with a [record of the hub's commit](crate::protocol::hub_origin).
    pub hub_models: BTreeSet<ModelName>,
    /// Digests of the weights that came from a path or a private repository.
    pub unpublished: BTreeSet<String>,
    /// For the weights of each fine-tune, the digest of its base's.
    pub bases: BTreeMap<String, String>,
    /// The models that the node cannot read now, although it can read their folder.
    pub unreadable: BTreeSet<ModelName>,
    /// Set while the node cannot use the folder of its models, and so can store none.
    pub folder_problem: Option<FolderProblem>,
}

impl StoreListing {
    /// The versions that serve.
    pub fn models(&self) -> impl Iterator<Item = &ModelRecord> {
        self.versions.values().filter_map(|versions| Some(&versions.current.as_ref()?.record))
    }

    /// Whether the node can read the files of a listed model.
    pub fn can_read(&self, model: &ModelName) -> bool {
        self.folder_problem.is_none() && !self.unreadable.contains(model)
    }
}
