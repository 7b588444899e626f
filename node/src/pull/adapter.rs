//! Brings a LoRA adapter from a path or from the hub, for a pull to add to its base.

use std::fs;
use std::path::Path;

use pomona_common::ModelName;
use pomona_common::protocol::hub_origin::HubOrigin;
use pomona_store::ModelFolder;
use pomona_store::adapter::{self, Adapter};

use super::staging::{self, check_disk, check_volume};
use super::{Hub, HubSource, Progress, PullError, Puller, io_error};
use crate::store::{check_name, unpack_folder};

/// An adapter that a pull adds to the model which it stores.
#[derive(Debug)]
pub struct PulledAdapter {
    pub(super) adapter: Adapter,
    is_unpublished: bool,
}

impl PulledAdapter {
    /// # Errors
    /// It is damaged, or more than a plain LoRA.
    pub fn read(path: &Path) -> Result<Self, PullError> {
        Ok(Self { adapter: Adapter::read(path)?, is_unpublished: true })
    }

    /// The origin of a fine-tune of the base in this folder. It is public only if both parts are, and no hub has its files.
    pub(super) fn origin_with(
        &self,
        folder: &Path,
        name: &ModelName,
        origin: &HubOrigin,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<HubOrigin, PullError> {
        let base = ModelFolder::open(folder)?;
        let mut show = super::checking(base.disk_bytes(), progress);
        let record = base.record(name.clone(), 0, &mut |_, bytes| show(bytes.len() as u64))?;
        Ok(HubOrigin {
            is_unpublished: self.is_unpublished || origin.is_unpublished,
            base: Some(record.digests.weights),
            ..HubOrigin::default()
        })
    }
}

impl Puller {
    /// Downloads the adapter for the model of this name.
    ///
    /// # Errors
    /// The hub fails for good, or has no plain LoRA there.
    pub fn download_adapter(
        &self,
        hub: &Hub,
        source: &HubSource,
        name: &ModelName,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<PulledAdapter, PullError> {
        check_name(&self.models, name)?;
        check_volume(&self.models)?;
        let listing = hub.listing(source)?;
        let root = source.folder.as_ref().map_or_default(|folder| format!("{folder}/"));
        let entry = |file: &str| listing.entry(&format!("{root}{file}"));
        let refused = |problem: String| PullError::Damaged { file: source.repository.to_string(), problem };
        if entry(adapter::CONFIG_FILE).is_none()
            || adapter::WEIGHT_FILES.into_iter().all(|file| entry(file).is_none())
        {
            let weights = adapter::WEIGHT_FILES.join(" or ");
            return Err(refused(format!(
                "it is no adapter, which has {root}{} and {weights}",
                adapter::CONFIG_FILE
            )));
        }

        let names =
            [adapter::CONFIG_FILE].into_iter().chain(adapter::WEIGHT_FILES).chain(adapter::TEXT_FILES);
        let files = names.filter_map(entry).map(|entry| hub.file(&listing, entry));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let bytes = files.iter().filter_map(|file| file.remote.size).fold(0, u64::saturating_add);
        if bytes > adapter::MAX_BYTES {
            return Err(refused(format!("{bytes} bytes exceed the limit of {}", adapter::MAX_BYTES)));
        }
        check_disk(&self.models, bytes)?;

        let unpacked = unpack_folder(&self.models, name);
        let folder = unpacked.join("adapter");
        fs::create_dir_all(&folder).map_err(io_error(&folder))?;
        let _lock = staging::lock(&unpacked, name)?;
        let fetched =
            files.iter().try_for_each(|file| listing.downloads.fetch(&file.remote, &folder, progress));
        let read = fetched.and_then(|()| Ok(Adapter::read(&folder)?));
        let _ = fs::remove_dir_all(&folder);
        let _ = fs::remove_dir(&unpacked);
        Ok(PulledAdapter { adapter: read?, is_unpublished: files.iter().any(|file| file.is_private) })
    }
}
