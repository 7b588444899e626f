//! The optional record in a model's folder of the hub's commit, or that the model is not public. Manifests and digests do not cover it.

use std::fs;
use std::io;
use std::path::Path;

use pomona_common::durable;
use pomona_common::protocol::hub_origin::HubOrigin;

const FILE: &str = "pomona.hub";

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
