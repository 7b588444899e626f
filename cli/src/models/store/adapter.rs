//! `pull --adapter`: finds the adapter and its base.

use std::path::Path;

use anyhow::bail;
use pomona_cluster_config::Config;
use pomona_common::ModelName;
use pomona_node::pull::{self, HubSource, Located, PulledAdapter, Puller};

use super::{folder, hub, is_path};
use crate::client::admin;
use crate::host::machine::Machine;

/// The first release that applies adapters.
const FIRST_VERSION: [u32; 3] = [0, 11, 0];

/// Refuses to replace a plain model by a fine-tune while a Mac might go on serving the plain one under that name.
pub(super) fn check_replacement(config: &Config, name: &ModelName) -> anyhow::Result<()> {
    let why = match admin::status(config) {
        Ok(status) => {
            let behind = status
                .nodes
                .iter()
                .filter(|node| !node.connected || !applies_adapters(node.version.as_deref()));
            let behind: Vec<_> = behind.map(|node| node.name.clone()).collect();
            if behind.is_empty() {
                return Ok(());
            }
            format!("{} (not connected, or with an older Pomona)", pomona_admin::some_of(&behind))
        }
        Err(_) if Machine::of(config).is_member() => "Macs of the cluster, which is out of reach,".to_owned(),
        Err(_) => return Ok(()),
    };
    bail!("{why} might go on serving the old {name}, without the adapter: give the fine-tune another --name")
}

fn applies_adapters(version: Option<&str>) -> bool {
    let numbers = version.unwrap_or_default().split('.').map(|number| number.parse().unwrap_or(0));
    numbers.ge(FIRST_VERSION)
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_newer_versions_apply_adapters() {
        let versions = [None, Some("0.9.0"), Some("0.10.0"), Some(env!("CARGO_PKG_VERSION")), Some("1.0.0")];
        assert_eq!(versions.map(applies_adapters), [false, false, false, true, true]);
    }
}
