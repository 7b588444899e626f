//! The models on this machine: folders below one directory, each with a record that is computed
//! once and kept beside it.

mod collision;
mod folder_check;
pub(crate) mod hub_origin;
mod next_version;
mod readability;
pub(crate) mod record;
mod settings;
mod space;
mod unpublished;
pub(crate) mod vault;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use parking_lot::Mutex;
use pomona_common::id::NEXT_VERSION_SUFFIX;
use pomona_common::model_versions::{ModelVersion, ModelVersions};
use pomona_common::protocol::control::TextBundle;
use pomona_common::protocol::folder_problem::FolderProblem;
use pomona_common::protocol::store_listing::StoreListing;
use pomona_common::protocol::weights::Manifest;
use pomona_common::version_settings::VersionSettings;
use pomona_common::{ModelName, ModelRecord, durable};
use pomona_link::Peer;
use pomona_store::manifest::manifest_of;
use pomona_store::{ModelFolder, StoreError};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use self::collision::{NameCollision, check_name, is_stored};
pub(crate) use self::collision::{exists_as_spelt, opens_other_spelling};
use self::hub_origin::Origins;
pub use self::next_version::{is_being_promoted, next_folder};
use self::readability::Unreadable;
pub use self::record::recorded;
use self::record::{MANIFEST, Records, write_manifest};
use self::settings::SettingsByVersion;
pub use self::settings::fingerprint;
use self::space::Space;

/// How often the directory is looked at: a pull by another process appears within this time.
const RESCAN_INTERVAL: Duration = Duration::from_secs(2);
/// The hub's files that the model was made of, kept in its folder.
pub(crate) const ORIGIN: &str = "pomona.origin";
/// A folder that is being written; its name tells scans to leave it alone.
pub(crate) const PARTIAL: &str = ".partial";

/// A handle on the store; clones share it.
#[derive(Debug, Clone)]
pub struct Store {
    folder: Arc<PathBuf>,
    models: watch::Receiver<Arc<Vec<ModelRecord>>>,
    versions: watch::Receiver<Arc<Versions>>,
    promotions: Arc<Promotions>,
    records: Arc<Records>,
    settings: Arc<SettingsByVersion>,
    /// Whether the folder was read once.
    scanned: watch::Receiver<bool>,
    /// Manifests by model, each with the time of its file.
    manifests: Arc<Mutex<Manifests>>,
    origins: Arc<Mutex<Origins>>,
    unpublished: Arc<unpublished::Unpublished>,
    unreadable: Unreadable,
    folder_problem: Arc<Mutex<Option<FolderProblem>>>,
    space: Arc<Mutex<Option<Space>>>,
}

type Manifests = BTreeMap<ModelName, (Option<SystemTime>, Arc<Manifest>)>;
pub(crate) type Versions = BTreeMap<ModelName, ModelVersions>;

/// Models whose next version is to replace the current one. The scanning task does it, so no scan sees half of it.
#[derive(Debug, Default)]
struct Promotions {
    requested: Mutex<BTreeSet<ModelName>>,
    wake: Notify,
}

/// The sending ends of what a scan finds.
#[derive(Debug, Clone, Default)]
struct ScanResults {
    models: watch::Sender<Arc<Vec<ModelRecord>>>,
    versions: watch::Sender<Arc<Versions>>,
    scanned: watch::Sender<bool>,
}

impl ScanResults {
    fn publish(&self, found: Versions) {
        let records = current_records(&found);
        publish(&self.versions, found);
        publish(&self.models, records);
        self.scanned.send_replace(true);
    }
}

impl Store {
    /// Follows a folder until the stop.
    pub fn open(folder: PathBuf, tasks: &mut JoinSet<()>, stopped: CancellationToken) -> Self {
        let results = ScanResults::default();
        let store = Self {
            folder: Arc::new(folder),
            models: results.models.subscribe(),
            versions: results.versions.subscribe(),
            promotions: Arc::default(),
            records: Arc::default(),
            settings: Arc::default(),
            scanned: results.scanned.subscribe(),
            manifests: Arc::default(),
            origins: Arc::default(),
            unpublished: Arc::default(),
            unreadable: Unreadable::default(),
            folder_problem: Arc::default(),
            space: Arc::default(),
        };
        let watching = store.unreadable.clone().watch(store.folder.clone(), store.models.clone());
        tasks.spawn(stopped.clone().run_until_cancelled_owned(watching).map(drop));
        let scanning = store.clone();
        tasks.spawn(async move {
            loop {
                let (store, results) = (scanning.clone(), results.clone());
                let _ = tokio::task::spawn_blocking(move || store.maintain(&results)).await;
                tokio::select! {
                    () = pomona_clocks::tick(RESCAN_INTERVAL) => {}
                    () = scanning.promotions.wake.notified() => {}
                    () = stopped.cancelled() => return,
                }
            }
        });
        store
    }

    /// Promotes and expires next versions, and scans the folder.
    fn maintain(&self, results: &ScanResults) {
        let known = self.versions.borrow().clone();
        let promoted = std::mem::take(&mut *self.promotions.requested.lock());
        for (name, versions) in known.iter() {
            let Some(next) = &versions.next else {
                continue;
            };
            let folder = next_folder(&self.folder, name);
            // Another pull may have replaced it since the request.
            let outcome = if promoted.contains(name) && self.records.has_files_of(&folder, &next.record) {
                next_version::promote(&self.folder, name)
            } else if next_version::has_expired(&folder, next) {
                crate::files::remove(&folder).map_err(StoreError::io(&folder))
            } else {
                Ok(())
            };
            if let Err(error) = outcome {
                tracing::warn!(model = %name, %error, lasting = true, "cannot move or delete the model's next version");
            }
        }
        self.records.forget_removed();
        // Checked before the scan, which then finds the models of a folder that has just returned.
        let folder_problem = folder_check::problem_of(&self.folder);
        let found = rescan(&self.folder, &known, &self.records);
        self.settings.update(&self.folder, &found, &self.records);
        let origins = Origins::read(&self.folder, &found);
        self.unpublished.set_own(origins.unpublished.clone());
        *self.origins.lock() = origins;
        let space = Space::of(&self.folder);
        *self.space.lock() = space;
        // Readers must never see the list of an unusable folder without its problem.
        if folder_problem.is_some() {
            self.folder_problem.lock().clone_from(&folder_problem);
        }
        results.publish(found);
        *self.folder_problem.lock() = folder_problem;
        // Only now: `is_being_promoted` tells other processes by this folder that requests may get the old version.
        for name in &promoted {
            if let Err(error) = next_version::remove_replaced(&self.folder, name) {
                tracing::warn!(model = %name, %error, lasting = true, "cannot delete the model's replaced version");
            }
        }
    }

    pub(crate) fn unpublished(&self) -> &unpublished::Unpublished {
        &self.unpublished
    }

    /// Whether a peer may copy the model, or the next version, that has this name.
    pub(crate) fn may_send(&self, name: &ModelName, peer: &Peer) -> bool {
        let updated = name.next_version_of();
        let versions = self.versions.borrow();
        let Some(stored) = versions.get(updated.as_ref().unwrap_or(name)) else {
            // A pull's mark is unknown until the next scan.
            return false;
        };
        let served = stored.next.as_ref().filter(|_| updated.is_some()).or(stored.current.as_ref());
        served.is_some_and(|version| {
            self.unpublished.may_send(&version.record.digests.weights, (peer.role, peer.standing))
        })
    }

    /// Has a model's next version replace the current one soon.
    pub(crate) fn promote(&self, model: &ModelName) {
        self.promotions.requested.lock().insert(model.clone());
        self.promotions.wake.notify_one();
    }

    /// Scans the folder now, and waits a moment until it lists a model or next version that has just arrived.
    pub(crate) async fn await_arrival(&self, name: &ModelName) {
        let is_listed = |versions: &Arc<Versions>| match name.next_version_of() {
            Some(model) => versions.get(&model).is_some_and(|stored| stored.next.is_some()),
            None => versions.contains_key(name),
        };
        self.promotions.wake.notify_one();
        let _ = tokio::time::timeout(RESCAN_INTERVAL, self.versions().wait_for(is_listed)).await;
    }

    pub(crate) fn folder_problem(&self) -> Option<FolderProblem> {
        self.folder_problem.lock().clone()
    }

    pub(crate) fn versions(&self) -> watch::Receiver<Arc<Versions>> {
        self.versions.clone()
    }

    /// The folder with exactly the files of a version. `None` until a scan has noticed a change.
    pub(crate) fn folder_of(&self, record: &ModelRecord) -> Option<PathBuf> {
        let folders = [self.path(&record.name), next_folder(&self.folder, &record.name)];
        crate::blocking::in_place(|| {
            folders.into_iter().find(|folder| self.records.has_files_of(folder, record))
        })
    }

    /// Subscribes to the list of models in the store.
    pub fn models(&self) -> watch::Receiver<Arc<Vec<ModelRecord>>> {
        self.models.clone()
    }

    /// Waits until the folder was read for the first time.
    pub(crate) async fn scanned(&self) {
        // Fails only when the node stops: then the result is not needed.
        let _ = self.scanned.clone().wait_for(|scanned| *scanned).await;
    }

    pub(crate) fn is_scanned(&self) -> bool {
        *self.scanned.borrow()
    }

    /// The folder of all models.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// The disk's space at the last scan, which has its own thread.
    pub(crate) fn space(&self) -> Option<Space> {
        *self.space.lock()
    }

    /// The folder of a model.
    pub fn path(&self, model: &ModelName) -> PathBuf {
        folder_of_name(&self.folder, model)
    }

    /// The manifest of a model: made when it came into the store, else now, and kept in memory.
    ///
    /// # Errors
    /// There is no such model, or it cannot be read.
    pub fn manifest(&self, model: &ModelName) -> Result<Arc<Manifest>, StoreError> {
        let folder = self.path(model);
        let is_known = |name: &ModelName| {
            let versions = self.versions.borrow();
            versions.contains_key(name)
                || name.next_version_of().is_some_and(|name| versions.contains_key(&name))
        };
        if !is_known(model) {
            return Err(StoreError::invalid(&folder, "no such model"));
        }
        if let Some(manifest) = self.records.unsaved_manifest(&folder) {
            return Ok(manifest);
        }
        let mut manifests = self.manifests.lock();
        let path = folder.join(MANIFEST);
        let made = fs::metadata(&path).and_then(|meta| meta.modified()).ok();
        if let Some((at, manifest)) = manifests.get(model)
            && made == *at
        {
            return Ok(manifest.clone());
        }
        let kept = fs::read(&path).ok();
        let kept =
            kept.and_then(|bytes| pomona_wire::read_from::<Manifest>(&mut bytes.as_slice()).ok().flatten());
        let manifest = match kept {
            Some(manifest) => manifest,
            None => {
                let manifest = manifest_of(&folder)?;
                // A read-only store keeps it in memory.
                let _ = write_manifest(&folder, &manifest);
                manifest
            }
        };
        let manifest = Arc::new(manifest);
        let made = fs::metadata(&path).and_then(|meta| meta.modified()).ok();
        manifests.retain(|name, _| is_known(name));
        manifests.insert(model.clone(), (made, manifest.clone()));
        Ok(manifest)
    }

    /// Tokenizer and template of a model.
    ///
    /// # Errors
    /// The folder is gone or damaged.
    pub fn text(&self, model: &ModelName) -> Result<TextBundle, StoreError> {
        ModelFolder::open(&self.path(model))?.text()
    }

    /// The settings of exactly this version; `None` unless the store lists it, or did so lately.
    pub(crate) fn settings(&self, record: &ModelRecord) -> Option<VersionSettings> {
        Some(self.settings.get(record)?.settings)
    }

    pub(crate) fn fingerprint(&self, record: &ModelRecord) -> Option<String> {
        self.settings.get(record)?.fingerprint
    }

    /// What coordinators learn of the store.
    pub(crate) fn listing(&self) -> StoreListing {
        // First: a scan publishes the versions after their settings, marks and the folder's problem.
        let versions = Versions::clone(&self.versions.borrow());
        let fingerprint = |record: ModelRecord| Some((record.name.clone(), self.fingerprint(&record)?));
        let origins = self.origins.lock();
        StoreListing {
            settings: self.settings.by_name(&versions),
            fingerprints: current_records(&versions).into_iter().filter_map(fingerprint).collect(),
            versions,
            hub_models: origins.hub_models.clone(),
            unpublished: self.unpublished.own(),
            bases: origins.bases.clone(),
            unreadable: self.unreadable(),
            folder_problem: self.folder_problem(),
        }
    }
}

fn publish<T: PartialEq>(sender: &watch::Sender<Arc<T>>, found: T) {
    if **sender.borrow() != found {
        sender.send_replace(Arc::new(found));
    }
}

/// The name of a next version means the current one once it is promoted, so that copies from here go on.
pub fn folder_of_name(models: &Path, name: &ModelName) -> PathBuf {
    let folder = models.join(name.as_folder());
    match name.next_version_of() {
        Some(model) if !folder.exists() => models.join(model.as_folder()),
        _ => folder,
    }
}

/// Every sound model of a directory; the others are left out with a warning.
pub fn scan(folder: &Path) -> Vec<ModelRecord> {
    current_records(&rescan(folder, &Versions::new(), &Records::default()))
}

fn current_records(versions: &Versions) -> Vec<ModelRecord> {
    let current = versions.values().filter_map(|versions| versions.current.as_ref());
    current.map(|version| version.record.clone()).collect()
}

/// A failed read keeps what is `known`: too many open files, say, must not unload a model.
fn rescan(folder: &Path, known: &Versions, records: &Records) -> Versions {
    // A store that cannot be read is reported below, and a read-only one works.
    let _ = durable::recover(folder);
    let entries = match entries(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Versions::new(),
        Err(error) => {
            tracing::warn!(folder = %folder.display(), %error, lasting = true, "cannot read the store");
            return known.clone();
        }
    };
    let mut found = Versions::new();
    for entry in entries {
        let Some(name) = entry.file_name().to_str().and_then(name_of_folder) else {
            continue;
        };
        if let Some(model) = name.next_version_of() {
            let before = known.get(&model).and_then(|versions| versions.next.as_ref());
            if let Some(version) = read_version(&entry.path(), &model, before, records) {
                found.entry(model).or_default().next = Some(version);
            }
        } else if !name.as_str().ends_with(PARTIAL) {
            let before = known.get(&name).and_then(|versions| versions.current.as_ref());
            if let Some(version) = read_version(&entry.path(), &name, before, records) {
                found.entry(name).or_default().current = Some(version);
            }
        }
    }
    found
}

fn read_version(
    path: &Path,
    model: &ModelName,
    known: Option<&ModelVersion>,
    records: &Records,
) -> Option<ModelVersion> {
    let found = match fs::metadata(path) {
        Ok(meta) if !meta.is_dir() => return None,
        Ok(_) => records.version(path, model.clone()),
        Err(error) => Err(StoreError::io(path)(error)),
    };
    let error = match found {
        Ok(version) => return Some(version),
        Err(error) => error,
    };
    let is_transient =
        matches!(&error, StoreError::Io { source, .. } if source.kind() != io::ErrorKind::NotFound);
    let kept = known.filter(|_| is_transient);
    match kept {
        Some(_) => {
            tracing::warn!(folder = %path.display(), %error, lasting = true, "cannot read a model, which stays listed")
        }
        None => {
            tracing::warn!(folder = %path.display(), %error, lasting = true, "skipping an unreadable model")
        }
    }
    kept.cloned()
}

fn entries(folder: &Path) -> io::Result<Vec<fs::DirEntry>> {
    fs::read_dir(folder)?.collect()
}

fn name_of_folder(folder: &str) -> Option<ModelName> {
    folder.replace("--", "/").parse().ok()
}

/// The model that a partial folder of any kind belongs to.
pub(crate) fn name_of_partial(folder: &str) -> Option<ModelName> {
    if let Some((model, _)) = folder.split_once(NEXT_VERSION_SUFFIX) {
        return name_of_folder(model);
    }
    let name = folder.strip_suffix(PARTIAL)?;
    let of_kind = name.strip_suffix(".fetch").or_else(|| name.strip_suffix(".archive"));
    name_of_folder(of_kind.unwrap_or(name))
}

/// Whether an entry of the store is a model, or what a pull, a copy or an interrupted deletion has left of one.
pub(crate) fn is_of_model(path: &Path) -> bool {
    let is_partial = path.file_name().and_then(|name| name_of_partial(name.to_str()?)).is_some();
    let is_models_file = |file: &fs::DirEntry| {
        file.file_name() == record::RECORD
            || file.path().extension().is_some_and(|kind| kind == "safetensors")
    };
    is_partial || entries(path).is_ok_and(|files| files.iter().any(is_models_file))
}

/// Checks a folder, computes its record and its manifest and keeps both there.
///
/// # Errors
/// The folder is not a sound model.
pub fn write_record(
    folder: &Path,
    name: ModelName,
    progress: &mut dyn FnMut(u64),
) -> Result<ModelRecord, StoreError> {
    Ok(record::write_version(folder, name, None, progress)?.record)
}

/// Folder of a partial download from other nodes.
pub(crate) fn fetch_folder(models: &Path, name: &ModelName) -> PathBuf {
    models.join(format!("{}.fetch{PARTIAL}", name.as_folder()))
}

/// Where a model is put together before it is moved to its name.
pub fn partial_folder(models: &Path, name: &ModelName) -> PathBuf {
    models.join(format!("{}{PARTIAL}", name.as_folder()))
}

/// Where an archive that carries a model lies until it is unpacked.
pub fn unpack_folder(models: &Path, name: &ModelName) -> PathBuf {
    models.join(format!("{}.archive{PARTIAL}", name.as_folder()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::record::RECORD;
    use super::record::tests::{replace_weights, write_tiny_model};
    use super::*;

    fn rescan(folder: &Path, known: &Versions) -> Versions {
        super::rescan(folder, known, &Records::default())
    }

    /// A link to itself fails every read, for root too.
    fn make_unreadable(path: &Path) {
        fs::rename(path, path.with_extension("partial")).unwrap();
        symlink(path, path).unwrap();
    }

    #[test]
    fn model_is_dropped_when_absent_but_not_on_read_error() {
        let state = tempfile::tempdir().unwrap();
        let (models, model) = (state.path().join("models"), state.path().join("models/m"));
        write_tiny_model(&model);
        let known = rescan(&models, &Versions::new());
        assert_eq!(known.len(), 1);

        for path in [&model.join(RECORD), &model, &models] {
            make_unreadable(path);
            assert_eq!(scan(&models), [], "{}", path.display());
            assert_eq!(rescan(&models, &known), known, "{}", path.display());
            fs::remove_file(path).unwrap();
            fs::rename(path.with_extension("partial"), path).unwrap();
        }
        assert_eq!(rescan(&models, &known), known);
        fs::remove_dir_all(&model).unwrap();
        assert!(rescan(&models, &known).is_empty());
    }

    #[test]
    fn a_next_version_is_no_model_until_it_is_promoted() {
        let models = tempfile::tempdir().unwrap();
        let (models, name) = (models.path(), "o/m".parse::<ModelName>().unwrap());
        let (current, next) = (models.join(name.as_folder()), next_folder(models, &name));
        write_tiny_model(&current);
        write_tiny_model(&next);
        replace_weights(&next, true);
        let before = rescan(models, &Versions::new()).remove(&name).unwrap();
        let (old, new) = (before.current.unwrap().record, before.next.unwrap().record);
        assert_eq!(scan(models), std::slice::from_ref(&old));
        assert_eq!(folder_of_name(models, &name.next_version()), next);

        next_version::promote(models, &name).unwrap();
        let after = rescan(models, &Versions::new()).remove(&name).unwrap();
        let promoted = after.current.unwrap();
        assert_eq!((promoted.record, promoted.replaces, after.next), (new, vec![old.digests], None));
        assert_eq!(folder_of_name(models, &name.next_version()), current);
        assert!(is_being_promoted(models, &name));
        next_version::remove_replaced(models, &name).unwrap();
        assert_eq!(entries(models).unwrap().len(), 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_promotion_ends_on_disk_only_after_the_store_lists_the_new_version() {
        let models = tempfile::tempdir().unwrap();
        let (models, name) = (models.path(), "m".parse::<ModelName>().unwrap());
        let next = next_folder(models, &name);
        write_tiny_model(&models.join(name.as_folder()));
        write_tiny_model(&next);
        replace_weights(&next, true);
        let mut tasks = JoinSet::new();
        let store = Store::open(models.to_owned(), &mut tasks, CancellationToken::new());
        store.scanned.clone().wait_for(|scanned| *scanned).await.unwrap();
        let new = store.versions().borrow()[&name].next.clone().unwrap().record;

        store.promote(&name);
        let began = std::time::Instant::now();
        while next.exists() || is_being_promoted(models, &name) {
            assert!(began.elapsed() < Duration::from_mins(2), "no promotion");
            std::thread::yield_now();
        }
        assert_eq!(**store.models().borrow(), [new]);
    }

    #[test]
    fn a_copied_next_version_waits_for_a_day_and_a_pulled_one_for_a_week() {
        let models = tempfile::tempdir().unwrap();
        let (models, name) = (models.path(), "m".parse::<ModelName>().unwrap());
        let next = next_folder(models, &name);
        write_tiny_model(&next);
        let copied = rescan(models, &Versions::new()).remove(&name).unwrap().next.unwrap();
        let pulled = ModelVersion { replaces: vec![copied.record.digests.clone()], ..copied.clone() };

        let (now, hour) = (SystemTime::now(), Duration::from_hours(1));
        for (case, version, written, has_expired) in [
            ("a copy of 23 hours", &copied, now - 23 * hour, false),
            ("a copy of 25 hours", &copied, now - 25 * hour, true),
            ("a copy from before the clock was set back", &copied, now + 25 * hour, false),
            ("a pull of 167 hours", &pulled, now - 167 * hour, false),
            ("a pull of 169 hours", &pulled, now - 169 * hour, true),
        ] {
            let record = fs::File::options().write(true).open(next.join(RECORD)).unwrap();
            record.set_modified(written).unwrap();
            assert_eq!(next_version::has_expired(&next, version), has_expired, "{case}");
        }
    }
}
