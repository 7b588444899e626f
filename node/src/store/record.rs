//! The record that is kept in a model's folder, and whether the files are still those that it describes.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::model_versions::ModelVersion;
use pomona_common::protocol::weights::{Manifest, is_file_name};
use pomona_common::{ModelDigests, ModelName, ModelRecord, durable};
use pomona_store::manifest::ManifestBuilder;
use pomona_store::{ModelFolder, StoreError, digest};
use serde::{Deserialize, Serialize};

use crate::engines::adopted::Adopted;

pub(super) const RECORD: &str = "pomona.json";
pub(super) const MANIFEST: &str = "pomona.manifest";

#[derive(Debug, Serialize, Deserialize)]
struct RecordFile {
    #[serde(flatten)]
    record: ModelRecord,
    #[serde(default)]
    files: String,
    #[serde(default)]
    replaces: Vec<ModelDigests>,
    stamps: Option<Stamps>,
}

type Stamps = BTreeMap<String, Stamp>;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    bytes: u64,
    inode: u64,
    modified: (i64, i64),
    /// The inode's change time, which `cp -p` and `rsync -a` cannot set back.
    changed: (i64, i64),
}

impl RecordFile {
    fn read(folder: &Path, name: &ModelName) -> Result<Option<Self>, StoreError> {
        let path = folder.join(RECORD);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            // A new record would cost a read of all weights.
            read => read.map_err(StoreError::io(&path))?,
        };
        let file = serde_json::from_slice::<Self>(&bytes).ok();
        Ok(file.filter(|file| file.record.name == *name))
    }

    fn write(&self, folder: &Path) -> Result<(), StoreError> {
        let path = folder.join(RECORD);
        let json = serde_json::to_string_pretty(self).map_err(io::Error::from);
        json.and_then(|json| durable::write(&path, &json)).map_err(StoreError::io(&path))
    }

    fn describes(&self, folder: &Path, now: &Stamps) -> bool {
        if let Some(recorded) = &self.stamps {
            return recorded == now;
        }
        // Versions before 0.4.0 kept no stamps, and hashing every model again would delay an update by minutes.
        let written = fs::metadata(folder.join(RECORD)).map(|meta| (meta.mtime(), meta.mtime_nsec()));
        written.is_ok_and(|written| now.values().all(|stamp| stamp.changed <= written))
    }

    fn to_version(&self) -> ModelVersion {
        ModelVersion {
            record: self.record.clone(),
            files: self.files.clone(),
            replaces: self.replaces.clone(),
        }
    }
}

fn stamps(folder: &Path) -> Result<Stamps, StoreError> {
    let mut stamps = Stamps::new();
    for entry in fs::read_dir(folder).map_err(StoreError::io(folder))? {
        let entry = entry.map_err(StoreError::io(folder))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let meta = fs::metadata(entry.path()).ok();
        if let Some(meta) = meta.filter(|meta| meta.is_file() && is_file_name(&name)) {
            let stamp = Stamp {
                bytes: meta.len(),
                inode: meta.ino(),
                modified: (meta.mtime(), meta.mtime_nsec()),
                changed: (meta.ctime(), meta.ctime_nsec()),
            };
            stamps.insert(name, stamp);
        }
    }
    Ok(stamps)
}

fn manifest_digest(folder: &Path) -> String {
    digest::of_file(&folder.join(MANIFEST)).unwrap_or_default()
}

/// The result of reading all files of a folder.
#[derive(Debug)]
struct Hashed {
    file: RecordFile,
    manifest: Arc<Manifest>,
}

impl Hashed {
    /// A given manifest is known to match its chunks.
    fn of(
        folder: &Path,
        name: ModelName,
        manifest: Option<&Manifest>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Self, StoreError> {
        // Taken first, so that a change during the hashing is noticed.
        let stamps = stamps(folder)?;
        let mut builder = ManifestBuilder::default();
        let record =
            ModelFolder::open(folder)?.record(name, pomona_clocks::wall_s(), &mut |path, bytes| {
                if manifest.is_none() {
                    builder.update(path, bytes);
                }
                progress(bytes.len() as u64);
            })?;
        let manifest = manifest.cloned().map_or_else(|| builder.finish(folder), Ok)?;
        let file = RecordFile {
            record,
            files: digest::of_bytes(&encode_manifest(folder, &manifest)?),
            replaces: Vec::new(),
            stamps: Some(stamps),
        };
        let manifest = Arc::new(manifest);
        Ok(Self { file, manifest })
    }

    fn save(&self, folder: &Path) -> Result<(), StoreError> {
        write_manifest(folder, &self.manifest)?;
        self.file.write(folder)
    }
}

/// Reads records, and keeps those in memory that a read-only or full disk does not take: each would otherwise cost a
/// read of all weights at every scan.
#[derive(Debug, Default)]
pub(super) struct Records {
    unsaved: Mutex<BTreeMap<PathBuf, Arc<Hashed>>>,
}

impl Records {
    /// The version in a folder. Its files are hashed again if any has changed since it was recorded.
    pub(super) fn version(&self, folder: &Path, name: ModelName) -> Result<ModelVersion, StoreError> {
        if let Some(adopted) = Adopted::read(folder) {
            return Ok(ModelVersion {
                record: adopted.map_err(StoreError::io(folder))?.record(name),
                files: String::new(),
                replaces: Vec::new(),
            });
        }
        let now = stamps(folder)?;
        if let Some(unsaved) = self.unsaved(folder, &now) {
            if unsaved.save(folder).is_ok() {
                self.unsaved.lock().remove(folder);
            }
            return Ok(unsaved.file.to_version());
        }
        self.unsaved.lock().remove(folder);
        match RecordFile::read(folder, &name)? {
            Some(mut kept) if kept.describes(folder, &now) => {
                if kept.stamps.replace(now).is_none() {
                    kept.files = manifest_digest(folder);
                    // A read-only store works without stamps.
                    let _ = kept.write(folder);
                }
                Ok(kept.to_version())
            }
            outdated => self.hash(folder, name, outdated),
        }
    }

    fn hash(
        &self,
        folder: &Path,
        name: ModelName,
        outdated: Option<RecordFile>,
    ) -> Result<ModelVersion, StoreError> {
        let mut hashed = Hashed::of(folder, name, None, &mut |_| {})?;
        match outdated {
            // Only metadata has changed, as after a move to another disk.
            Some(outdated) if outdated.files == hashed.file.files => {
                hashed.file.record.created_s = outdated.record.created_s;
                hashed.file.replaces = outdated.replaces;
            }
            Some(_) => {
                tracing::warn!(folder = %folder.display(), "the model's files were changed by another program")
            }
            None => {}
        }
        let version = hashed.file.to_version();
        if let Err(error) = hashed.save(folder) {
            tracing::warn!(%error, "cannot save the model's record, so each start reads all its weights");
            self.unsaved.lock().insert(folder.to_owned(), Arc::new(hashed));
        }
        Ok(version)
    }

    fn unsaved(&self, folder: &Path, now: &Stamps) -> Option<Arc<Hashed>> {
        let unsaved = self.unsaved.lock().get(folder).cloned();
        unsaved.filter(|unsaved| unsaved.file.describes(folder, now))
    }

    /// The manifest of a folder whose own file is missing or outdated.
    pub(super) fn unsaved_manifest(&self, folder: &Path) -> Option<Arc<Manifest>> {
        Some(self.unsaved(folder, &stamps(folder).ok()?)?.manifest.clone())
    }

    /// Whether a folder has exactly these files. Reads only metadata.
    pub(super) fn has_files_of(&self, folder: &Path, record: &ModelRecord) -> bool {
        if record.digests.is_adopted() {
            return true;
        }
        let Ok(now) = stamps(folder) else {
            return false;
        };
        let is_match =
            |kept: &RecordFile| kept.record.digests == record.digests && kept.describes(folder, &now);
        match self.unsaved(folder, &now) {
            Some(unsaved) => is_match(&unsaved.file),
            None => matches!(RecordFile::read(folder, &record.name), Ok(Some(kept)) if is_match(&kept)),
        }
    }

    pub(super) fn forget_removed(&self) {
        self.unsaved.lock().retain(|folder, _| folder.exists());
    }
}

/// As [`Records::version`], for a single look.
pub(crate) fn version(folder: &Path, name: ModelName) -> Result<ModelVersion, StoreError> {
    Records::default().version(folder, name)
}

/// The version that a folder had when it was last recorded, without a look at its files.
pub fn recorded(folder: &Path, name: &ModelName) -> Option<ModelVersion> {
    Some(RecordFile::read(folder, name).ok()??.to_version())
}

/// Checks and hashes a folder, and records the result there. A given manifest is known to match its chunks.
pub(crate) fn write_version(
    folder: &Path,
    name: ModelName,
    manifest: Option<&Manifest>,
    progress: &mut dyn FnMut(u64),
) -> Result<ModelVersion, StoreError> {
    let hashed = Hashed::of(folder, name, manifest, progress)?;
    hashed.save(folder)?;
    Ok(hashed.file.to_version())
}

/// Records when a version was pulled, and which ones it replaces.
pub(crate) fn set_history(
    folder: &Path,
    version: ModelVersion,
    created_s: u64,
    replaces: Vec<ModelDigests>,
) -> Result<ModelVersion, StoreError> {
    let kept = RecordFile::read(folder, &version.record.name)?;
    let mut kept = kept.ok_or_else(|| StoreError::invalid(folder, "its record is missing"))?;
    kept.record.created_s = created_s;
    kept.replaces = replaces;
    kept.write(folder)?;
    Ok(kept.to_version())
}

fn encode_manifest(folder: &Path, manifest: &Manifest) -> Result<Vec<u8>, StoreError> {
    pomona_wire::encode(manifest)
        .map_err(|error| StoreError::invalid(&folder.join(MANIFEST), error.to_string()))
}

pub(super) fn write_manifest(folder: &Path, manifest: &Manifest) -> Result<(), StoreError> {
    let path = folder.join(MANIFEST);
    let frame = encode_manifest(folder, manifest)?;
    durable::write(&path, frame).map_err(StoreError::io(&path))
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use super::*;

    pub(in crate::store) fn write_tiny_model(folder: &Path) {
        fs::create_dir_all(folder).unwrap();
        let tiny = Path::new(env!("CARGO_MANIFEST_DIR")).join("engine/tests/tiny/q4");
        for file in ["config.json", "model.safetensors"] {
            fs::copy(tiny.join(file), folder.join(file)).unwrap();
        }
        fs::write(folder.join("tokenizer.json"), "{}").unwrap();
    }

    /// Changes the last weight and keeps the file's size and time, in place as `cp -p` does, or by a rename as `rsync` does.
    pub(in crate::store) fn replace_weights(folder: &Path, is_in_place: bool) {
        // Longer than a tick of the file system's clock.
        std::thread::sleep(Duration::from_millis(20));
        let path = folder.join("model.safetensors");
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        let mut bytes = fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        let written = if is_in_place { path.clone() } else { folder.join(".new") };
        fs::write(&written, bytes).unwrap();
        let file = fs::File::options().write(true).open(&written).unwrap();
        file.set_modified(modified).unwrap();
        fs::rename(written, path).unwrap();
    }

    fn has_files_of(folder: &Path, record: &ModelRecord) -> bool {
        Records::default().has_files_of(folder, record)
    }

    #[test]
    fn a_record_that_cannot_be_saved_is_kept_until_it_can() {
        let folder = tempfile::tempdir().unwrap();
        let (folder, records) = (folder.path(), Records::default());
        write_tiny_model(folder);
        // A folder in its place fails the write, for root too.
        fs::create_dir(folder.join(MANIFEST)).unwrap();
        let scan = || records.version(folder, "m".parse().unwrap()).unwrap();
        let first = scan();
        let manifest = records.unsaved_manifest(folder).unwrap();
        assert!(records.has_files_of(folder, &first.record));
        assert_eq!(scan(), first);
        let is_hashed_once = Arc::ptr_eq(&manifest, &records.unsaved_manifest(folder).unwrap());
        assert!(is_hashed_once);

        replace_weights(folder, true);
        assert!(!records.has_files_of(folder, &first.record));
        let second = scan();
        assert_ne!(second.record.digests, first.record.digests);

        fs::remove_dir(folder.join(MANIFEST)).unwrap();
        assert_eq!(scan(), second);
        assert!(records.unsaved_manifest(folder).is_none());
        assert_eq!(second.files, manifest_digest(folder));
        assert_eq!(recorded(folder, &first.record.name), Some(second));
    }

    #[test]
    fn a_replaced_file_of_the_same_size_and_time_changes_the_digest() {
        for (is_in_place, is_unstamped) in [(true, false), (false, false), (true, true), (false, true)] {
            let folder = tempfile::tempdir().unwrap();
            let folder = folder.path();
            write_tiny_model(folder);
            let before = version(folder, "m".parse().unwrap()).unwrap().record;
            if is_unstamped {
                fs::write(folder.join(RECORD), serde_json::to_vec(&before).unwrap()).unwrap();
            }
            assert!(has_files_of(folder, &before));
            replace_weights(folder, is_in_place);
            assert!(!has_files_of(folder, &before));
            let after = version(folder, before.name.clone()).unwrap().record;
            assert_ne!(after.digests.weights, before.digests.weights);
            assert!(has_files_of(folder, &after) && !has_files_of(folder, &before));
        }
    }

    #[test]
    fn a_record_of_0_3_0_is_trusted_and_a_touched_file_keeps_the_history() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        write_tiny_model(folder);
        let hashed = version(folder, "m".parse().unwrap()).unwrap();
        let name = hashed.record.name.clone();
        let mut unstamped = hashed.record.clone();
        unstamped.digests.weights = "not hashed again".into();
        fs::write(folder.join(RECORD), serde_json::to_vec(&unstamped).unwrap()).unwrap();
        let adopted = version(folder, name.clone()).unwrap();
        assert_eq!((&adopted.record, &adopted.files), (&unstamped, &hashed.files));

        set_history(folder, adopted, 7, vec![ModelDigests::default()]).unwrap();
        replace_weights(folder, true);
        replace_weights(folder, false);
        let touched = version(folder, name).unwrap();
        assert_eq!((touched.record.created_s, touched.replaces.len()), (7, 1));
    }
}
