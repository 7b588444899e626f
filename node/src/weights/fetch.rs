//! Fetches a model into the store, in a single attempt.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::protocol::hub_origin::HubOrigin;
use pomona_common::protocol::weights::{CopySource, Manifest};
use pomona_common::{ModelRecord, durable};
use pomona_link::{Identity, Session, TransferThrottle};
use pomona_store::StoreError;
use tokio_util::sync::CancellationToken;

use super::assembly::{Assembly, FetchEvent, Observer};
use super::error::{FetchError, SourceFault};
use super::from_hub::HubDownload;
use super::partial::Partial;
use super::sources::{Offer, WeightSources};
use super::{blocking, from_nodes};
use crate::blocking::in_place;
use crate::pull::Hub;
use crate::store::record::{set_history, write_version};
use crate::store::{check_name, fetch_folder, folder_of_name, hub_origin, vault};

pub struct Fetch<'a> {
    /// The store's folder.
    pub models: &'a Path,
    pub record: &'a ModelRecord,
    pub identity: &'a Identity,
    pub pace: &'a TransferThrottle,
    /// Asked before the sources, if they know the model's commit.
    pub hub: Option<&'a Arc<Hub>>,
    /// Ends the waits for the network. Work on the disk runs to its end, so that the caller can then delete the files.
    pub stop: &'a CancellationToken,
    pub observer: Observer,
}

impl Fetch<'_> {
    /// Resumes an earlier attempt, if there was one.
    ///
    /// # Errors
    /// No source has the model, all failed midway, the disk is full, the content is not the catalogue's, or the name collides.
    pub async fn run(&self, sources: &WeightSources) -> Result<(), FetchError> {
        let name = &self.record.name;
        in_place(|| check_name(self.models, name))?;
        let reached = self.unless_stopped(sources.reach(self.identity, name, self.hub.is_some())).await?;
        let (sessions, Offer { manifest, origin }) =
            reached.map_err(|fault| FetchError::NoSource(name.to_string(), fault))?;

        let _awake = pomona_clocks::stay_awake();
        let assembly = self.open(manifest).await?;
        let missing_before = assembly.missing_bytes();

        if let Some(fault) =
            self.unless_stopped(self.take(sources, sessions, origin.as_ref(), &assembly)).await??
        {
            let has_advanced = assembly.missing_bytes() < missing_before;
            let error = if has_advanced { FetchError::Broken } else { FetchError::NoSource };
            return Err(error(name.to_string(), fault));
        }

        let (models, record, origin) =
            (self.models.to_owned(), self.record.clone(), origin.unwrap_or_default());
        let settled = tokio::task::spawn_blocking(move || {
            settle(assembly.partial.manifest(), &origin, &models, &record)
        });
        settled.await.map_err(io::Error::other)?
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, FetchError> {
        self.stop.run_until_cancelled(work).await.ok_or(FetchError::Stopped)
    }

    fn check_volume(&self) -> Result<(), FetchError> {
        if in_place(|| vault::is_unmounted(self.models)) { Err(FetchError::Unmounted) } else { Ok(()) }
    }

    /// Opens the partial model, and checks that the disk has room for the rest.
    async fn open(&self, manifest: Manifest) -> Result<Arc<Assembly>, FetchError> {
        let (name, total) = (&self.record.name, manifest.bytes());
        let folder = fetch_folder(self.models, name);
        let earlier = name.next_version_of().map(|_| in_place(|| folder_of_name(self.models, name)));

        self.check_volume()?;
        let (at, observer) = (folder.clone(), self.observer.clone());
        let opened = blocking(move || {
            if let Some(earlier) = earlier {
                seed(&at, &earlier, &manifest)?;
            }
            Assembly::of(Partial::open(&at, manifest)?, observer)
        });
        let assembly = opened.await?;
        // The volume may have left just before the files were opened. Open files stay on their volume.
        self.check_volume()?;

        // An update overwrites the files of the version before.
        let need = assembly
            .missing_bytes()
            .min(total.saturating_sub(in_place(|| assembly.partial.allocated_bytes())?));
        match in_place(|| pomona_probe::disk_free(&folder)) {
            Some(free) if free < need => Err(FetchError::NoDisk { need, free }),
            _ => Ok(Arc::new(assembly)),
        }
    }

    /// Takes the missing chunks from the hub, and what it does not send from the nodes. Returns why some are still missing.
    async fn take(
        &self,
        sources: &WeightSources,
        sessions: Vec<Session>,
        origin: Option<&HubOrigin>,
        assembly: &Arc<Assembly>,
    ) -> io::Result<Option<SourceFault>> {
        let from_nodes = self.take_from_nodes(sources, sessions, assembly);
        let Some((hub, origin)) = self.hub.zip(origin.filter(|origin| !origin.is_unpublished)) else {
            return from_nodes.await;
        };
        if !hub.may_be_asked_for(origin) {
            tracing::info!(model = %self.record.name, "the model is not known to be of this machine's hub, so the cluster sends it");
            // The coordinator would spare no laptop while it expects the hub to send.
            (self.observer)(FetchEvent::HubEnded { has_failed: true });
            let fault = from_nodes.await?;
            if fault.is_none() {
                (self.observer)(FetchEvent::HubEnded { has_failed: false });
            }
            return Ok(fault);
        }

        assembly.announce(CopySource::Hub);
        let mut download = HubDownload::new(hub, origin, assembly, self.pace);
        let mut delay = self.take_from_hub(&mut download, assembly).await?;

        let from_hub_again = async {
            while let Some(pause) = delay {
                tokio::time::sleep(pause).await;
                delay = self.take_from_hub(&mut download, assembly).await?;
            }
            if assembly.missing_bytes() > 0 {
                std::future::pending::<()>().await;
            }
            Ok(None)
        };
        tokio::select! {
            fault = from_nodes => fault,
            whole = from_hub_again => whole,
        }
    }

    /// Returns the time after which the hub is worth asking again.
    async fn take_from_hub(
        &self,
        download: &mut HubDownload<'_>,
        assembly: &Assembly,
    ) -> io::Result<Option<Duration>> {
        let before = assembly.missing_bytes();
        let pause = download.run().await?;

        let (model, left) = (&self.record.name, assembly.missing_bytes());
        let has_failed = left > assembly.partial.manifest().bytes() / 2;
        if has_failed || pause.is_some() {
            let why = pause.as_ref().map_or("it refuses the files, or has other ones", |pause| &pause.why);
            tracing::warn!(%model, bytes = before - left, left, why, lasting = true, "the hub does not serve the whole model, so the cluster sends the rest");
        } else {
            tracing::info!(%model, bytes = before - left, left, "took the model from the hub");
        }
        (self.observer)(FetchEvent::HubEnded { has_failed });
        Ok(pause.map(|pause| pause.delay))
    }

    /// Returns why chunks are still missing.
    async fn take_from_nodes(
        &self,
        sources: &WeightSources,
        mut sessions: Vec<Session>,
        assembly: &Arc<Assembly>,
    ) -> io::Result<Option<SourceFault>> {
        if assembly.missing_bytes() == 0 {
            return Ok(None);
        }

        // A relay closes a session that was idle during the hub's download.
        if !sessions.iter().any(Session::is_open) {
            match sources.reach(self.identity, &self.record.name, false).await {
                Ok((reopened, _)) => sessions = reopened,
                Err(fault) => return Ok(Some(fault)),
            }
        }

        assembly.announce(sources.kind());
        from_nodes::take(assembly, &self.record.name, sessions, self.pace).await
    }
}

/// Begins an update's copy with the files of the version before, so that only changed chunks cross the network.
fn seed(folder: &Path, earlier: &Path, manifest: &Manifest) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    for file in &manifest.files {
        let (from, to) = (earlier.join(&file.name), folder.join(&file.name));
        if !to.exists() && fs::metadata(&from).is_ok_and(|meta| meta.len() == file.bytes) {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Verifies the whole model and moves it to its place.
fn settle(
    manifest: &Manifest,
    origin: &HubOrigin,
    models: &Path,
    record: &ModelRecord,
) -> Result<(), FetchError> {
    let folder = &fetch_folder(models, &record.name);

    // Every chunk was checked against the manifest, so it is not computed again.
    let manifest = Some(manifest);
    let name = record.name.next_version_of().unwrap_or_else(|| record.name.clone());
    match write_version(folder, name, manifest, &mut |_| {}) {
        Ok(found) if found.record.digests == record.digests => {
            set_history(folder, found, record.created_s, Vec::new())?;
            hub_origin::write(folder, origin)?;
            // The store may have changed during the transfer.
            check_name(models, &record.name)?;
            let place = models.join(record.name.as_folder());
            Ok(durable::replace_folder(folder, &place)?)
        }
        // Too many open files, say, is no evidence against the files. A full disk is freed at once.
        Err(error) if matches!(&error, StoreError::Io { source, .. } if !is_lasting(source.kind())) => {
            Err(error.into())
        }
        found => {
            fs::remove_dir_all(folder)?;
            found?;
            Err(FetchError::OtherContents(record.name.to_string()))
        }
    }
}

fn is_lasting(error: io::ErrorKind) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, QuotaExceeded, StorageFull, UnexpectedEof};
    matches!(error, StorageFull | QuotaExceeded | NotFound | InvalidData | UnexpectedEof)
}
