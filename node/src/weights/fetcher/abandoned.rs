//! Finds the partial copies that nothing will finish. Downloads from the hub are in other folders, and stay.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use pomona_common::{ModelName, limits};

use crate::pull::partial_downloads;
use crate::store::{exists_as_spelt, fetch_folder};

pub(super) const SWEEP_INTERVAL: Duration = Duration::from_hours(1);

/// The copies of models that are not `listed`, and the unwanted ones that have stood still for a day.
pub(super) fn abandoned_copies(
    models: &Path,
    listed: &BTreeSet<ModelName>,
    is_unwanted: impl Fn(&ModelName) -> bool,
    now_s: u64,
) -> Vec<ModelName> {
    let mut abandoned = Vec::new();
    for model in partial_downloads(models).into_keys() {
        for copy in [model.next_version(), model.clone()] {
            let folder = fetch_folder(models, &copy);
            let is_stale = || now_s.saturating_sub(last_write_s(&folder)) > limits::COPY_TIMEOUT.as_secs();
            if exists_as_spelt(&folder) && (!listed.contains(&model) || (is_unwanted(&copy) && is_stale())) {
                abandoned.push(copy);
            }
        }
    }
    abandoned
}

fn last_write_s(folder: &Path) -> u64 {
    let files = fs::read_dir(folder).into_iter().flatten().flatten().filter_map(|file| file.metadata().ok());
    let times = files.chain(fs::metadata(folder)).map(|meta| u64::try_from(meta.mtime()).unwrap_or(0));
    times.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::partial_folder;

    #[test]
    fn only_copies_of_removed_models_and_stale_unwanted_ones_are_abandoned() {
        let models = tempfile::tempdir().unwrap();
        let [removed, ordered, unwanted, download]: [ModelName; 4] =
            ["team/removed", "ordered", "unwanted", "download"].map(|name| name.parse().unwrap());
        let copies = [&removed, &removed.next_version(), &ordered, &ordered.next_version(), &unwanted];
        let folders = copies.map(|name| fetch_folder(models.path(), name));
        for folder in folders.into_iter().chain([partial_folder(models.path(), &download)]) {
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join("model.safetensors"), "half").unwrap();
        }

        let listed = BTreeSet::from([ordered.clone(), unwanted.clone()]);
        let after_hours = |hours: u64| {
            let is_unwanted = |name: &ModelName| *name == unwanted || *name == download;
            abandoned_copies(models.path(), &listed, is_unwanted, pomona_clocks::wall_s() + hours * 3600)
        };

        assert_eq!(after_hours(23), [removed.next_version(), removed.clone()]);
        assert_eq!(after_hours(25), [removed.next_version(), removed.clone(), unwanted.clone()]);
    }
}
