//! Brings a snapshot of the hub into the store. Whatever can refuse a model is checked before its weights are downloaded.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use pomona_common::{ModelName, ModelRecord};
use pomona_store::{
    DecoderConfig, ModelFolder, Provenance, digest, import, mtp, normalize_encoder, preflight, text_bundle,
};

use super::checksum::Checksum;
use super::download::length;
use super::hub::{HubFile, Snapshot};
use super::staging::{Staging, check_disk};
use super::{Progress, PullError, Puller, io_error, is_safetensors, stray_adapter, tower};
use crate::store::{self, ORIGIN, hub_origin};

/// First read of a weight file, which holds the header of most.
const HEAD_BYTES: u64 = 1 << 20;
/// A longer header is checked after the download.
const MAX_HEAD_BYTES: u64 = 64 << 20;

struct Transfer<'a> {
    puller: &'a Puller,
    snapshot: &'a Snapshot,
    staging: &'a Staging,
    /// The model's folder in the store, which may hold an earlier revision.
    place: PathBuf,
    /// The folder of an update that is not complete.
    next_place: PathBuf,
    progress: &'a mut dyn FnMut(Progress),
}

impl Puller {
    /// Stores a snapshot under a name. A pull that broke off is resumed, and files on this machine are reused.
    ///
    /// # Errors
    /// The hub fails for good, the disk is too small, or the model is damaged or cannot run.
    pub fn pull(
        &self,
        snapshot: &Snapshot,
        name: &ModelName,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<ModelRecord, PullError> {
        if snapshot.has_adapter && self.adapter.is_none() {
            stray_adapter::warn_left_out();
        }
        Staging::run(&self.models, name, |staging| {
            let mut transfer = Transfer {
                puller: self,
                snapshot,
                staging,
                place: self.models.join(name.as_folder()),
                next_place: store::next_folder(&self.models, name),
                progress,
            };
            transfer.run(name)
        })
    }
}

impl Transfer<'_> {
    fn run(&mut self, name: &ModelName) -> Result<ModelRecord, PullError> {
        let Self { snapshot, staging, .. } = *self;
        let is_listed = |name: &str| snapshot.all_files().any(|file| file.remote.name == name);
        staging.retain(is_listed)?;
        let is_weights = |file: &&HubFile| snapshot.is_gguf() || is_safetensors(&file.remote.name);
        let (weights, mut small): (Vec<_>, Vec<_>) = snapshot.files.iter().partition(is_weights);
        check_disk(&staging.path, self.missing_bytes(&small))?;
        small.sort_by_key(|file| file.remote.name != "config.json");
        for file in &small {
            self.fetch(file)?;
            if file.remote.name == "config.json" {
                preflight::of_config(&self.head(file)?).map_err(PullError::Unsupported)?;
            }
        }
        let origin = self.origin(&small, &weights).filter(|_| self.puller.adapter.is_none());
        if let Some(record) = origin.as_ref().and_then(|origin| self.stored(name, origin)) {
            let _ = fs::remove_dir_all(&staging.path);
            hub_origin::write(&self.place, &snapshot.hub_origin()).map_err(super::io_error(&self.place))?;
            return Ok(record);
        }
        let is_stored =
            |file: &&HubFile| Some(length(&self.place.join(&file.remote.name))) == file.remote.size;
        let has_stored_weights = weights.iter().all(is_stored);
        // APFS copies by cloning, which takes no space.
        if !(has_stored_weights && cfg!(target_os = "macos")) {
            check_disk(&staging.path, self.missing_bytes(&weights))?;
        }
        let mut missing = weights.clone();
        missing.retain(|file| !self.reuse(file));
        check_disk(&staging.path, self.missing_bytes(&missing))?;
        let has_same_weights = has_stored_weights && missing.is_empty();
        let gguf = weights.first().filter(|_| snapshot.is_gguf());
        if let Some(first) = gguf {
            let total = snapshot.bytes().unwrap_or(0);
            // Without a header's figure: Q6_K grows most, from 6.6 to 9 bits.
            let converted = self.check_gguf_header(first)?.unwrap_or(total / 5 * 7);
            check_disk(&staging.path, self.missing_bytes(&weights).saturating_add(converted))?;
        } else if missing.iter().any(|file| file.remote.size > Some(HEAD_BYTES)) {
            self.check_safetensors_headers(&small, &weights)?;
            self.check_tokenizer_early()?;
        }
        for file in missing {
            snapshot.downloads.fetch(&file.remote, &staging.path, self.progress)?;
        }
        if let Some(first) = gguf {
            import::import_gguf(&self.path(first), &staging.path)?;
            staging.retain(|name| !is_listed(name))?;
        }
        tower::remove_if_unusable(&staging.path)?;
        // A GGUF file brings its own.
        if gguf.is_none() {
            self.add_mtp_head(has_same_weights)?;
        }
        let provenance = Provenance::of_repository(snapshot.repository.as_str(), name.as_str());
        normalize_encoder(&staging.path, &provenance)?;
        let cancel = Some(&snapshot.downloads.cancel);
        let record = self.puller.settle((name, &snapshot.hub_origin()), staging, cancel, self.progress)?;
        if let Some(origin) = origin {
            let place = store::folder_of_name(&self.puller.models, &name.next_version());
            // Without it the next pull only takes longer.
            let _ = fs::write(place.join(ORIGIN), stamp(&origin, &record));
        }
        Ok(record)
    }

    /// Spares the download of the weights. Whatever is unclear before them is left to the check of the whole model.
    fn check_tokenizer_early(&self) -> Result<(), PullError> {
        let folder = &self.staging.path;
        let is_encoder = folder.join("modules.json").exists();
        let config =
            fs::read(folder.join("config.json")).ok().and_then(|json| DecoderConfig::parse(&json).ok());
        match config.filter(|_| !is_encoder).and_then(|config| text_bundle(folder, &config).ok()) {
            Some(bundle) => super::check_tokenizer(bundle),
            None => Ok(()),
        }
    }

    fn path(&self, file: &HubFile) -> PathBuf {
        self.staging.path.join(&file.remote.name)
    }

    fn head(&self, file: &HubFile) -> Result<Vec<u8>, PullError> {
        let (path, mut bytes) = (self.path(file), Vec::new());
        let read = File::open(&path).and_then(|file| file.take(MAX_HEAD_BYTES).read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(io_error(&path))
    }

    fn missing_bytes(&self, files: &[&HubFile]) -> u64 {
        let missing =
            |file: &&HubFile| file.remote.size.unwrap_or(0).saturating_sub(length(&self.path(file)));
        files.iter().map(missing).fold(0, u64::saturating_add)
    }

    fn fetch(&mut self, file: &HubFile) -> Result<(), PullError> {
        if self.reuse(file) {
            Ok(())
        } else {
            self.snapshot.downloads.fetch(&file.remote, &self.staging.path, self.progress)
        }
    }

    /// Adds the hub's head, or else the stored one if the weights are the same. Fails only if the pull is cancelled.
    fn add_mtp_head(&mut self, has_same_weights: bool) -> Result<(), PullError> {
        // The check of the whole model reports a folder that does not open.
        let model = ModelFolder::open_published(&self.staging.path).ok();
        let Some(model) = model.filter(ModelFolder::takes_mtp_file) else {
            return Ok(());
        };
        let (stored, to) = (self.place.join(mtp::FILE), self.staging.path.join(mtp::FILE));
        if let Some(head) = &self.snapshot.mtp_head {
            let fetched =
                check_disk(&self.staging.path, self.missing_bytes(&[head])).and_then(|()| self.fetch(head));
            let Err(error) = fetched.and_then(|()| Ok(mtp::check(&to, &model.config)?)) else {
                return Ok(());
            };
            self.snapshot.downloads.check_cancelled()?;
            tracing::warn!(%error, "the model's MTP head was not downloaded: pull again to add it");
        }
        let is_kept =
            has_same_weights && mtp::check(&stored, &model.config).is_ok() && fs::copy(&stored, &to).is_ok();
        if !is_kept {
            let _ = fs::remove_file(&to);
        }
        Ok(())
    }

    fn fetch_start(&mut self, file: &HubFile, bytes: u64) -> Result<(), PullError> {
        self.snapshot.downloads.fetch_start(&file.remote, &self.staging.path, bytes, self.progress)
    }

    /// Copies a file with the right digest from the store or the hub's cache. A link would let a later pull change it.
    fn reuse(&mut self, file: &HubFile) -> bool {
        let (Some(checksum), Some(size)) = (&file.remote.checksum, file.remote.size) else {
            return false;
        };
        let stored = [&self.place, &self.next_place].map(|folder| folder.join(&file.remote.name));
        let to = self.path(file);
        let candidates = stored.iter().chain(&file.cached);
        candidates.filter(|path| length(path) == size).any(|path| {
            (self.progress)(Progress { file: format!("copying {}", file.remote.name), done: 0, total: size });
            checksum.verify(path).is_ok() && fs::copy(path, &to).is_ok()
        })
    }

    /// Identifies the snapshot's contents and the version that converts them; `None` if weights have no digest.
    fn origin(&self, small: &[&HubFile], weights: &[&HubFile]) -> Option<String> {
        let mut origin = format!("pomona {}\n", env!("CARGO_PKG_VERSION"));
        for file in small {
            origin += &format!("{} {}\n", digest::of_file(&self.path(file)).ok()?, file.remote.name);
        }
        for file in weights {
            origin += &format!("{} {}\n", file.remote.checksum.as_ref()?.as_str(), file.remote.name);
        }
        Some(origin)
    }

    /// The stored model, if it was made of the same files and is still intact.
    fn stored(&mut self, name: &ModelName, origin: &str) -> Option<ModelRecord> {
        let kept =
            fs::read_to_string(self.place.join(ORIGIN)).ok().filter(|kept| kept.starts_with(origin))?;
        let folder = ModelFolder::open(&self.place).ok()?;
        if let Some(head) = self.snapshot.mtp_head.as_ref().filter(|_| folder.takes_mtp_file()) {
            let checksum = head.remote.checksum.as_ref()?;
            checksum.verify(&self.place.join(mtp::FILE)).ok()?;
        }
        let mut progress = super::checking(folder.disk_bytes(), self.progress);
        let found = folder.record(name.clone(), 0, &mut |_, bytes| progress(bytes.len() as u64)).ok()?;
        if kept != stamp(origin, &found) || self.puller.served.replaced_by(&found).is_some() {
            return None;
        }
        Some(store::record::version(&self.place, name.clone()).ok()?.record)
    }

    /// Repeats a check of a download's start once from scratch: an earlier pull may have left that of another revision.
    fn with_fresh_start<T>(
        &mut self,
        files: &[&HubFile],
        mut check: impl FnMut(&mut Self) -> Result<T, PullError>,
    ) -> Result<T, PullError> {
        let was_begun = files.iter().any(|file| length(&self.path(file)) > 0);
        match check(self) {
            Err(PullError::Store(_) | PullError::Unloadable(_) | PullError::Unsupported(_)) if was_begun => {
                for file in files {
                    let is_sound = |checksum: &Checksum| checksum.verify(&self.path(file)).is_ok();
                    if !file.remote.checksum.as_ref().is_some_and(is_sound) {
                        let _ = fs::remove_file(self.path(file));
                    }
                }
                check(self)
            }
            result => result,
        }
    }

    /// Returns the size of the converted weights, if the header gives it.
    fn check_gguf_header(&mut self, file: &HubFile) -> Result<Option<u64>, PullError> {
        let Some(size) = file.remote.size else {
            return Ok(None);
        };
        self.with_fresh_start(&[file], |this| {
            let mut bytes = HEAD_BYTES;
            while bytes <= MAX_HEAD_BYTES {
                this.fetch_start(file, bytes)?;
                if let Some(found) =
                    preflight::of_gguf_head(&this.head(file)?, size).map_err(PullError::Unsupported)?
                {
                    return Ok(found.stored_bytes);
                }
                bytes *= 4;
            }
            Ok(None)
        })
    }

    /// Runs the checks of a finished download on sparse files that have only their headers.
    fn check_safetensors_headers(
        &mut self,
        small: &[&HubFile],
        weights: &[&HubFile],
    ) -> Result<(), PullError> {
        if weights.iter().any(|file| file.remote.size.is_none()) {
            return Ok(());
        }
        let skeleton = self.staging.path.join("headers");
        let verdict = self.with_fresh_start(weights, |this| {
            let _ = fs::remove_dir_all(&skeleton);
            fs::create_dir(&skeleton).map_err(io_error(&skeleton))?;
            for file in small {
                fs::copy(this.path(file), skeleton.join(&file.remote.name)).map_err(io_error(&skeleton))?;
            }
            for file in weights {
                let (path, size) = (this.path(file), file.remote.size.unwrap_or(0));
                this.fetch_start(file, HEAD_BYTES)?;
                let header = header_bytes(&path).min(MAX_HEAD_BYTES);
                if header > length(&path) {
                    this.fetch_start(file, header)?;
                }
                write_sparse(&path, header, &skeleton.join(&file.remote.name), size)
                    .map_err(io_error(&skeleton))?;
            }
            super::normalize(&skeleton)?;
            this.puller.check(&skeleton).map(drop)
        });
        let _ = fs::remove_dir_all(&skeleton);
        verdict
    }
}

fn stamp(origin: &str, record: &ModelRecord) -> String {
    let digests = &record.digests;
    format!("{origin}stored {} {} {}\n", digests.weights, digests.tokenizer, digests.template)
}

/// Length of a safetensors header with its prefix.
fn header_bytes(path: &Path) -> u64 {
    let mut prefix = [0; 8];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut prefix));
    read.map_or(0, |()| u64::from_le_bytes(prefix).saturating_add(8))
}

fn write_sparse(from: &Path, head: u64, to: &Path, size: u64) -> io::Result<()> {
    let mut sparse = File::create(to)?;
    io::copy(&mut File::open(from)?.take(head), &mut sparse)?;
    sparse.set_len(size)
}
