//! The sampling defaults and vision settings of each stored version. The scan reads them before it lists a version: by
//! the time of a request, the folder may hold the files of another one.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use parking_lot::Mutex;
use pomona_common::model_versions::ModelVersion;
use pomona_common::vision::VisionSpec;
use pomona_common::{ModelName, ModelRecord, SamplingDefaults};
use pomona_store::{ModelFolder, StoreError};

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
    /// Read with the sampling, and not again: it takes the whole tokenizer's file.
    pub(crate) fingerprint: Option<String>,
}

impl VersionSettings {
    fn is_complete(&self) -> bool {
        self.sampling.is_some() && self.vision.is_some()
    }

    fn read_missing(&mut self, folder: &Path, model: &ModelRecord) {
        if self.sampling.is_none() {
            self.sampling = pomona_store::sampling_defaults(folder).ok();
            self.fingerprint = fingerprint(folder, model);
        }
        if self.vision.is_none() {
            self.vision = read_vision(folder, &model.name);
        }
    }
}

/// The fingerprint that answers of the version in a folder have; `None` for an adopted server's model.
pub fn fingerprint(folder: &Path, model: &ModelRecord) -> Option<String> {
    let text = ModelFolder::open(folder).and_then(|files| files.text()).ok()?;
    Some(pomona_api::fingerprint(&model.digests, &text, &pomona_store::sampling_defaults(folder).ok()?))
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

/// The settings of each model's latest versions, the current one first.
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

    /// The settings of the version that a name means among those `listed`. A next version's reserved name means the
    /// current one once it is promoted.
    pub(super) fn by_name(&self, listed: &Versions, name: &ModelName) -> Option<VersionSettings> {
        let version = match name.next_version_of() {
            Some(model) => {
                let versions = listed.get(&model)?;
                versions.next.as_ref().or(versions.current.as_ref())?
            }
            None => listed.get(name)?.current.as_ref()?,
        };
        self.of_version(version)
    }

    /// Reads the missing settings of the versions that a scan has found, and forgets removed models.
    pub(super) fn update(&self, models: &Path, found: &Versions, records: &Records) {
        self.0.lock().retain(|name, _| found.contains_key(name));
        for (name, versions) in found {
            if let Some(next) = &versions.next {
                self.update_version(&folder_of_name(models, &name.next_version()), next, records);
            }
            // Last, so that it comes before other versions with the same record.
            if let Some(current) = &versions.current {
                self.update_version(&folder_of_name(models, name), current, records);
            }
        }
    }

    fn update_version(&self, folder: &Path, version: &ModelVersion, records: &Records) {
        let mut settings = self.of_version(version).unwrap_or_default();
        if !settings.is_complete() {
            let mut read = settings.clone();
            read.read_missing(folder, &version.record);
            // Another program may have replaced the files since the scan saw them.
            if records.has_files_of(folder, &version.record) {
                settings = read;
            }
        }
        self.insert(version, settings);
    }

    fn of_version(&self, version: &ModelVersion) -> Option<VersionSettings> {
        let models = self.0.lock();
        let entry = models.get(&version.record.name)?.iter().find(|entry| entry.is_of(version))?;
        Some(entry.settings.clone())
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
    use crate::store::{ScanResults, Store, next_folder, next_version};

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

    #[tokio::test]
    async fn a_next_version_has_its_own_settings_before_and_after_its_promotion() {
        let models = tempfile::tempdir().unwrap();
        let name: ModelName = "m".parse().unwrap();
        for (folder, temperature) in
            [(models.path().join("m"), 0.5), (next_folder(models.path(), &name), 0.25)]
        {
            write_tiny_model(&folder);
            write_temperature(&folder, temperature);
        }
        let store = Store::open(models.path().to_owned(), &mut JoinSet::new(), CancellationToken::new());
        let temperatures = || {
            let results = ScanResults::default();
            store.maintain(&results);
            let listed = results.versions.borrow().clone();
            [name.clone(), name.next_version()].map(|name| {
                store.settings.by_name(&listed, &name).unwrap().sampling.unwrap().get("temperature")
            })
        };
        assert_eq!(temperatures(), [Some(0.5), Some(0.25)]);
        next_version::promote(models.path(), &name).unwrap();
        assert_eq!(temperatures(), [Some(0.25), Some(0.25)]);
    }
}
