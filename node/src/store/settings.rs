//! The sampling defaults and vision settings of each stored version. The scan reads them before it lists a version: by
//! the time of a request, the folder may hold the files of another one.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use parking_lot::Mutex;
use pomona_common::model_versions::ModelVersion;
use pomona_common::vision::VisionSpec;
use pomona_common::{ModelName, ModelRecord, SamplingDefaults};
use pomona_store::StoreError;

use super::record::Records;
use super::{Versions, folder_of_name};

/// Versions of one model whose settings are kept. A request may have been resolved for one that is replaced since.
const KEPT_VERSIONS: usize = 3;

/// The settings of one version. A field is `None` while its files cannot be read.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct VersionSettings {
    pub(crate) sampling: Option<SamplingDefaults>,
    /// `Some(None)` if the model is blind.
    pub(crate) vision: Option<Option<VisionSpec>>,
}

impl VersionSettings {
    fn is_complete(&self) -> bool {
        self.sampling.is_some() && self.vision.is_some()
    }

    fn read_missing(&mut self, folder: &Path, model: &ModelName) {
        if self.sampling.is_none() {
            self.sampling = pomona_store::sampling_defaults(folder).ok();
        }
        if self.vision.is_none() {
            self.vision = read_vision(folder, model);
        }
    }
}

fn read_vision(folder: &Path, model: &ModelName) -> Option<Option<VisionSpec>> {
    match pomona_store::vision_spec(folder) {
        Ok(vision) => Some(vision),
        Err(StoreError::Io { .. }) => None,
        Err(error @ StoreError::Invalid { .. }) => {
            tracing::warn!(%model, %error, "the model's vision tower cannot be used");
            Some(None)
        }
    }
}

/// The settings of each model's latest versions, the newest first.
#[derive(Debug, Default)]
pub(super) struct SettingsByVersion(Mutex<BTreeMap<ModelName, VecDeque<Entry>>>);

#[derive(Debug)]
struct Entry {
    version: ModelVersion,
    settings: VersionSettings,
}

impl Entry {
    fn is_of(&self, version: &ModelVersion) -> bool {
        self.version.record == version.record && self.version.files == version.files
    }
}

impl SettingsByVersion {
    pub(super) fn get(&self, record: &ModelRecord) -> Option<VersionSettings> {
        let models = self.0.lock();
        let entry = models.get(&record.name)?.iter().find(|entry| entry.version.record == *record)?;
        Some(entry.settings.clone())
    }

    /// Reads the missing settings of the current versions that a scan has found, and forgets removed models.
    pub(super) fn update(&self, models: &Path, found: &Versions, records: &Records) {
        self.0.lock().retain(|name, _| found.contains_key(name));
        for version in found.values().filter_map(|versions| versions.current.as_ref()) {
            let known = self.of_newest(version);
            if known.is_complete() {
                continue;
            }
            let record = &version.record;
            let folder = folder_of_name(models, &record.name);
            let mut read = known.clone();
            read.read_missing(&folder, &record.name);
            // Another program may have replaced the files since the scan saw them.
            let is_same_version = records.has_files_of(&folder, record);
            self.insert(version, if is_same_version { read } else { known });
        }
    }

    /// The settings that are known of a version, if it is its model's newest.
    fn of_newest(&self, version: &ModelVersion) -> VersionSettings {
        let models = self.0.lock();
        match models.get(&version.record.name).and_then(VecDeque::front) {
            Some(entry) if entry.is_of(version) => entry.settings.clone(),
            _ => VersionSettings::default(),
        }
    }

    fn insert(&self, version: &ModelVersion, settings: VersionSettings) {
        let mut models = self.0.lock();
        let entries = models.entry(version.record.name.clone()).or_default();
        entries.retain(|entry| !entry.is_of(version));
        entries.push_front(Entry { version: version.clone(), settings });
        entries.truncate(KEPT_VERSIONS);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tokio::task::JoinSet;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::store::record::tests::write_tiny_model;
    use crate::store::{ScanResults, Store};

    fn write_temperature(folder: &Path, temperature: f64) {
        fs::write(folder.join("generation_config.json"), format!(r#"{{"temperature":{temperature}}}"#))
            .unwrap();
    }

    fn write_model_that_sees(folder: &Path) {
        fs::create_dir_all(folder).unwrap();
        let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests/vision/qwen3_vl");
        for file in ["config.json", "model.safetensors", "tokenizer.json"] {
            fs::copy(tiny.join(file), folder.join(file)).unwrap();
        }
    }

    /// A version's temperature, and whether it sees.
    fn settings_of(store: &Store, record: &ModelRecord) -> (Option<f64>, bool) {
        let settings = store.settings(record).unwrap();
        (settings.sampling.unwrap().get("temperature"), settings.vision.unwrap().is_some())
    }

    #[tokio::test]
    async fn a_version_keeps_its_settings_when_its_folder_gets_other_files() {
        let models = tempfile::tempdir().unwrap();
        let folder = models.path().join("m");
        write_model_that_sees(&folder);
        write_temperature(&folder, 0.5);
        // The store's own task never runs, because this test does not yield.
        let store = Store::open(models.path().to_owned(), &mut JoinSet::new(), CancellationToken::new());
        let scan = || {
            let results = ScanResults::default();
            store.maintain(&results);
            results.models.borrow().first().cloned()
        };
        let old = scan().unwrap();

        fs::remove_dir_all(&folder).unwrap();
        write_tiny_model(&folder);
        write_temperature(&folder, 0.25);
        assert_eq!(settings_of(&store, &old), (Some(0.5), true), "before the next scan");
        let new = scan().unwrap();
        assert_eq!(settings_of(&store, &old), (Some(0.5), true), "after it");
        assert_eq!(settings_of(&store, &new), (Some(0.25), false));

        fs::remove_dir_all(&folder).unwrap();
        assert_eq!(scan(), None);
        assert_eq!(store.settings(&new), None);
    }
}
