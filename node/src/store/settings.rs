//! The sampling defaults and vision settings of each stored version. The scan reads them before it lists a version: by
//! the time of a request, the folder may hold the files of another one.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;

use parking_lot::Mutex;
use pomona_common::model_versions::ModelVersion;
use pomona_common::version_settings::{KEPT_VERSIONS, VersionSettings};
use pomona_common::{ModelName, ModelRecord};
use pomona_store::{ModelFolder, StoreError};

use super::record::Records;
use super::{Versions, folder_of_name};

/// What was read from the files of one version.
#[derive(Debug, Clone)]
pub(super) struct FromFiles {
    pub(super) settings: VersionSettings,
    /// Read once with the settings: it takes the whole tokenizer's file.
    pub(super) fingerprint: Option<String>,
}

impl FromFiles {
    /// `None` while the files cannot be read.
    fn of(folder: &Path, model: &ModelRecord) -> Option<Self> {
        let sampling = pomona_store::sampling_defaults(folder).ok()?;
        let vision = match pomona_store::vision_spec(folder) {
            Ok(vision) => vision,
            Err(StoreError::Io { .. }) => return None,
            Err(error @ StoreError::Invalid { .. }) => {
                tracing::warn!(model = %model.name, %error, "the model's vision tower cannot be used");
                None
            }
        };
        Some(Self { settings: VersionSettings { sampling, vision }, fingerprint: fingerprint(folder, model) })
    }
}

/// The fingerprint that answers of the version in a folder have; `None` for an adopted server's model.
pub fn fingerprint(folder: &Path, model: &ModelRecord) -> Option<String> {
    let text = ModelFolder::open(folder).and_then(|files| files.text()).ok()?;
    Some(pomona_api::fingerprint(&model.digests, &text, &pomona_store::sampling_defaults(folder).ok()?))
}

/// The settings of each model's latest versions, the current one first.
#[derive(Debug, Default)]
pub(super) struct SettingsByVersion(Mutex<BTreeMap<ModelName, VecDeque<Entry>>>);

#[derive(Debug)]
struct Entry {
    version: ModelVersion,
    read: FromFiles,
}

impl Entry {
    fn is_of(&self, version: &ModelVersion) -> bool {
        self.version.record == version.record && self.version.files == version.files
    }
}

impl SettingsByVersion {
    pub(super) fn get(&self, record: &ModelRecord) -> Option<FromFiles> {
        let models = self.0.lock();
        let entry = models.get(&record.name)?.iter().find(|entry| entry.version.record == *record)?;
        Some(entry.read.clone())
    }

    /// The settings of all `listed` versions. A next version's stand under its reserved name.
    pub(super) fn by_name(&self, listed: &Versions) -> BTreeMap<ModelName, VersionSettings> {
        let named = listed.iter().flat_map(|(model, versions)| {
            let next = versions.next.iter().map(|version| (model.next_version(), version));
            next.chain(versions.current.iter().map(|version| (model.clone(), version)))
        });
        named.filter_map(|(name, version)| Some((name, self.of_version(version)?.settings))).collect()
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
        // Another program may have replaced the files since the scan saw them.
        let read_now = || {
            FromFiles::of(folder, &version.record).filter(|_| records.has_files_of(folder, &version.record))
        };
        if let Some(read) = self.of_version(version).or_else(read_now) {
            self.insert(version, read);
        }
    }

    fn of_version(&self, version: &ModelVersion) -> Option<FromFiles> {
        let models = self.0.lock();
        let entry = models.get(&version.record.name)?.iter().find(|entry| entry.is_of(version))?;
        Some(entry.read.clone())
    }

    fn insert(&self, version: &ModelVersion, read: FromFiles) {
        let mut models = self.0.lock();
        let entries = models.entry(version.record.name.clone()).or_default();
        entries.retain(|entry| !entry.is_of(version));
        entries.push_front(Entry { version: version.clone(), read });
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
        (settings.sampling.get("temperature"), settings.vision.is_some())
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
            let settings = store.settings.by_name(&results.versions.borrow());
            [name.clone(), name.next_version()].map(|name| settings.get(&name)?.sampling.get("temperature"))
        };
        assert_eq!(temperatures(), [Some(0.5), Some(0.25)]);
        next_version::promote(models.path(), &name).unwrap();
        assert_eq!(temperatures(), [Some(0.25), None]);
    }
}
