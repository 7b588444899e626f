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

/// A version's settings as a coordinator passes them on.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ToldSettings {
    pub settings: VersionSettings,
    pub rank: SettingsRank,
}

/// Decides between two holders' settings for the same digests, by the order of its fields. The higher one wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SettingsRank {
    /// No digest covers the settings, so the team's word outranks a rented Mac's.
    pub is_of_team: bool,
    /// Whether the holder has the files of the latest update, which may have changed only the settings.
    pub is_latest: bool,
    /// The position in the log since which a coordinator has known this, so that one that lags changes nothing.
    pub position: u64,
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

impl ByVersion<ToldSettings> {
    /// Takes settings unless the known ones of that version outrank them.
    pub fn take(&mut self, model: ModelName, digests: ModelDigests, told: ToldSettings) {
        let mut versions = self.0.get(&model).into_iter().flatten();
        if !versions.any(|(known, best)| *known == digests && best.rank > told.rank) {
            self.insert(model, digests, told);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_settings_to_arrive_do_not_replace_better_ones() {
        let (mut known, model) = (ByVersion::default(), "m".parse::<ModelName>().unwrap());
        for (case, (is_of_team, is_latest, position), expected) in [
            ("a rented holder", (false, true, 9), 9),
            ("the team's holder", (true, true, 5), 5),
            ("a coordinator that lags", (true, true, 4), 5),
            ("an outdated holder", (true, false, 8), 5),
            ("a rented holder again", (false, true, 9), 5),
            ("an update", (true, true, 6), 6),
        ] {
            let rank = SettingsRank { is_of_team, is_latest, position };
            known.take(
                model.clone(),
                ModelDigests::default(),
                ToldSettings { settings: VersionSettings::default(), rank },
            );
            assert_eq!(known.0[&model][0].1.rank.position, expected, "{case}");
        }
    }
}
