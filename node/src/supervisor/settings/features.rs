//! The optional features of the MLX engine, as configured.

use std::path::PathBuf;

use pomona_cluster_config::Config;
use pomona_common::Request;
use pomona_common::protocol::engine::{DiskCacheSettings, EngineSettings};
use tokio::sync::watch;

#[derive(Debug, Clone)]
pub(crate) struct Features {
    speculation: bool,
    loop_guard: bool,
    pub(super) tune: bool,
    tuning_folder: PathBuf,
    /// `None` until the cache is first allowed.
    pub(super) disk_cache: watch::Receiver<Option<DiskCacheSettings>>,
}

impl Features {
    pub(crate) fn new(config: &Config, disk_cache: watch::Receiver<Option<DiskCacheSettings>>) -> Self {
        Self {
            speculation: config.speculation,
            loop_guard: config.loop_guard,
            tune: config.tune,
            tuning_folder: config.state_folder().tuning(),
            disk_cache,
        }
    }

    /// The default settings, with the features that stay as they are configured.
    pub(super) fn settings(&self) -> EngineSettings {
        EngineSettings {
            speculates: self.speculation,
            tuning_folder: Some(self.tuning_folder.to_string_lossy().into_owned()),
            ..EngineSettings::default()
        }
    }

    pub(super) fn restrict(&self, request: &mut Request) {
        request.hints.loop_guard &= self.loop_guard;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_loop_guard_needs_the_setting_and_the_request() -> Result<(), Box<dyn std::error::Error>> {
        let variables: BTreeMap<String, String> = BTreeMap::new();
        for (file, loop_guard, is_guarded) in
            [("", true, true), ("", false, false), ("[engine]\nloop_guard = false", true, false)]
        {
            let features = Features::new(&Config::load(file, &variables)?, watch::channel(None).1);
            let mut request = Request::new("m".parse()?);
            request.hints.loop_guard = loop_guard;
            features.restrict(&mut request);
            assert_eq!(request.hints.loop_guard, is_guarded, "{file}");
        }
        Ok(())
    }
}
