//! The few numbers from a model's files that an endpoint needs beside the tokenizer.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::catalogue::{ModelDigests, ModelRecord};
use crate::id::ModelName;
use crate::policy::sampling_defaults::SamplingDefaults;
use crate::vision::VisionSpec;

/// Versions of one model whose settings are kept. A request may have been resolved for one that is replaced since.
pub const KEPT_VERSIONS: usize = 3;

/// The settings of one version of a model. No digest of its [`ModelRecord`] covers them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct VersionSettings {
    /// The model's own sampling defaults.
    pub sampling: SamplingDefaults,
    /// `None` if the model reads text only.
    pub vision: Option<VisionSpec>,
}

/// A value for each of the [`KEPT_VERSIONS`] latest versions of each model.
#[derive(Debug)]
pub struct ByVersion<T>(BTreeMap<ModelName, VecDeque<(ModelDigests, T)>>);

impl<T> Default for ByVersion<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> ByVersion<T> {
    pub fn get(&self, model: &ModelRecord) -> Option<&T> {
        let (_, value) = self.0.get(&model.name)?.iter().find(|(digests, _)| *digests == model.digests)?;
        Some(value)
    }

    pub fn insert(&mut self, model: ModelName, digests: ModelDigests, value: T) {
        let versions = self.0.entry(model).or_default();
        versions.retain(|(known, _)| *known != digests);
        versions.push_front((digests, value));
        versions.truncate(KEPT_VERSIONS);
    }

    pub fn model_count(&self) -> usize {
        self.0.len()
    }

    pub fn retain_models(&mut self, is_kept: impl Fn(&ModelName) -> bool) {
        self.0.retain(|model, _| is_kept(model));
    }
}
