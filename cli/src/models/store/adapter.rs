//! `pull --adapter`: finds the adapter and its base.

use std::path::Path;

use anyhow::bail;
use pomona_cluster_config::Config;
use pomona_common::ModelName;
use pomona_node::pull::{self, HubSource, Located, PulledAdapter, Puller};

use super::{folder, hub, is_path};

/// Reads the adapter at a path, or downloads it.
pub(super) fn fetch(
    puller: &Puller,
    text: &str,
    name: &ModelName,
    progress: &mut dyn FnMut(pull::Progress),
) -> anyhow::Result<PulledAdapter> {
    if Path::new(text).exists() {
        return Ok(PulledAdapter::read(Path::new(text))?);
    }
    if !HubSource::is_url(text) && (is_path(text) || !text.contains('/')) {
        bail!("there is no adapter `{text}`: check the path");
    }
    let hub = hub();
    let source = HubSource::parse(text, &hub.endpoint).map_err(anyhow::Error::msg)?;
    Ok(puller.download_adapter(&hub, &source, name, progress)?)
}

/// The folder of a base that this machine stores, and so need not download again.
pub(super) fn stored_base(config: &Config, text: &str) -> Option<Located> {
    let name: ModelName = text.parse().ok().filter(|_| !Path::new(text).exists())?;
    let folder = folder(config).join(name.as_folder());
    pomona_node::store::recorded(&folder, &name).map(|_| folder.into())
}
