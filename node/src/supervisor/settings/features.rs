//! Sends the settings that only the MLX engine has.

use std::path::PathBuf;

use pomona_cluster_config::Config;
use pomona_common::Request;
use pomona_common::protocol::engine::{DiskCacheSettings, EngineCommand};
use tokio::sync::watch;

use crate::supervisor::process::EngineProcess;

#[derive(Debug, Clone)]
pub(crate) struct Features {
    speculation: bool,
    loop_guard: bool,
    tune: bool,
    tuning_folder: PathBuf,
    /// Whether the engine was last told that it may tune.
    may_tune: bool,
    /// `None` until the cache is first allowed.
    disk_cache: watch::Receiver<Option<DiskCacheSettings>>,
    /// Whether the engine has the latest settings of the disk cache.
    is_sent: bool,
}

impl Features {
    pub(crate) fn new(config: &Config, disk_cache: watch::Receiver<Option<DiskCacheSettings>>) -> Self {
        Self {
            speculation: config.speculation,
            loop_guard: config.loop_guard,
            tune: config.tune,
            tuning_folder: config.state_folder().tuning(),
            may_tune: false,
            disk_cache,
            is_sent: false,
        }
    }

    /// Configures a new engine.
    pub(super) fn start(&mut self, engine: &EngineProcess) {
        self.is_sent = false;
        self.may_tune = false;
        if engine.is_mlx() {
            engine.send(EngineCommand::Speculation(self.speculation));
            let folder = self.tuning_folder.to_string_lossy().into_owned();
            engine.send(EngineCommand::TuningFolder(folder));
        }
        self.send_pending(engine);
    }

    /// Tells the engine when the permission to tune changes.
    pub(super) fn permit_tuning(&mut self, engine: &EngineProcess, is_allowed: bool) {
        let may_tune = is_allowed && self.tune && engine.is_mlx();
        if may_tune != self.may_tune && engine.send(EngineCommand::MayTune(may_tune)) {
            self.may_tune = may_tune;
        }
    }

    pub(super) fn restrict(&self, request: &mut Request) {
        request.hints.loop_guard &= self.loop_guard;
    }

    pub(super) fn has_disk_cache(&self, engine: &EngineProcess) -> bool {
        let settings = self.disk_cache.borrow();
        engine.is_mlx() && settings.as_ref().is_some_and(|now| !now.scopes.is_empty())
    }

    /// Waits for new settings of the disk cache. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        match self.disk_cache.changed().await {
            Ok(()) => self.is_sent = false,
            Err(_) => std::future::pending().await,
        }
    }

    /// Also runs at every tick, so that a full queue does not leave the engine with a revoked key.
    pub(super) fn send_pending(&mut self, engine: &EngineProcess) {
        if engine.is_mlx() && !self.is_sent {
            let settings = self.disk_cache.borrow_and_update().clone();
            self.is_sent = settings.is_none_or(|settings| engine.send(EngineCommand::DiskCache(settings)));
        }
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
