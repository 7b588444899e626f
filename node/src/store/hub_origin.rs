//! The optional record in a model's folder of the hub's commit, or that the model is not public. Manifests and digests do not cover it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;

use pomona_common::model_versions::ModelVersions;
use pomona_common::protocol::hub_origin::HubOrigin;
use pomona_common::{ModelName, durable};

use super::next_version::next_folder;

const FILE: &str = "pomona.hub";

/// What the records of all stored models say.
#[derive(Debug, Default)]
pub(super) struct Origins {
    pub(super) hub_models: BTreeSet<ModelName>,
    /// Digests of weights.
    pub(super) unpublished: BTreeSet<String>,
    /// The digest of each fine-tune's base, by the digest of its own weights.
    pub(super) bases: BTreeMap<String, String>,
}

impl Origins {
    pub(super) fn read(models: &Path, found: &BTreeMap<ModelName, ModelVersions>) -> Self {
        let mut origins = Self::default();
        for (name, versions) in found {
            let current = versions.current.as_ref().zip(read(&models.join(name.as_folder())));
            let next =
                versions.next.as_ref().and_then(|next| Some((next, read(&next_folder(models, name))?)));
            if current.as_ref().is_some_and(|(_, origin)| !origin.restricts()) {
                origins.hub_models.insert(name.clone());
            }
            for (version, origin) in current.into_iter().chain(next) {
                let weights = &version.record.digests.weights;
                origins.unpublished.extend(origin.is_unpublished.then(|| weights.clone()));
                origins.bases.extend(origin.base.map(|base| (weights.clone(), base)));
            }
        }
        origins
    }
}

/// A damaged record counts as none, and so does one of 0.9.0, which names no hub.
pub(crate) fn read(folder: &Path) -> Option<HubOrigin> {
    let origin: HubOrigin = serde_json::from_slice(&fs::read(folder.join(FILE)).ok()?).ok()?;
    (origin.restricts() || (!origin.commits.is_empty() && origin.endpoint.is_some())).then_some(origin)
}

/// A public model works without its record, so only the loss of a mark is an error.
pub(crate) fn write(folder: &Path, origin: &HubOrigin) -> io::Result<()> {
    let path = folder.join(FILE);
    let written = if origin.commits.is_empty() && !origin.restricts() {
        fs::remove_file(&path).or_else(|error| if path.exists() { Err(error) } else { Ok(()) })
    } else {
        let json = serde_json::to_string_pretty(origin).map_err(io::Error::from);
        json.and_then(|json| durable::write(&path, &json))
    };

    match written {
        Err(error) if !origin.restricts() => {
            tracing::warn!(%error, "cannot record the hub's commit, so rented Macs copy the model from the cluster");
            Ok(())
        }
        written => written,
    }
}
