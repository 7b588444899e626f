//! Sends the settings of optional features to engines that know them.

use std::path::PathBuf;
use std::time::Duration;

use pomona_cluster_config::Config;
use pomona_common::machine::tuning;
use pomona_common::protocol::engine::{DiskCacheSettings, EngineCommand, TUNING_SINCE};
use pomona_common::protocol::generation::{Generation, LOOP_GUARD_SINCE, REUSE_SINCE};
use tokio::sync::watch;

use crate::supervisor::model_options::ModelSettings;
use crate::supervisor::process::EngineProcess;

/// Time for a stopping engine to write its last blocks; less than the node waits for its tasks.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub(crate) struct Features {
    speculation: bool,
    loop_guard: bool,
    tune: bool,
    tuning_folder: PathBuf,
    /// Whether the engine was last told that it may tune.
    may_tune: bool,
    pub(super) models: ModelSettings,
    /// `None` until the cache is first allowed.
    disk_cache: watch::Receiver<Option<DiskCacheSettings>>,
    /// Protocol version of the running engine; 0 for stand-ins and proxies.
    protocol: u16,
    /// Whether the engine has the latest settings of the disk cache.
    is_sent: bool,
}

impl Features {
    pub(crate) fn new(config: &Config, disk_cache: watch::Receiver<Option<DiskCacheSettings>>) -> Self {
        Self {
            speculation: config.speculation,
            loop_guard: config.loop_guard,
            tune: config.tune,
            tuning_folder: config.state.join(tuning::FOLDER),
            may_tune: false,
            models: ModelSettings::new(config),
            disk_cache,
            protocol: 0,
            is_sent: false,
        }
    }

    /// Configures a new engine. `protocol` is `None` for stand-ins and proxies, which have none of the features.
    pub(super) fn start(&mut self, engine: &EngineProcess, protocol: Option<u16>) {
        self.protocol = protocol.unwrap_or(0);
        self.is_sent = false;
        if self.is_supported() {
            engine.send(EngineCommand::Speculation(self.speculation));
        } else if protocol.is_some() {
            tracing::warn!(
                "the engine is older than this node: the disk cache, KV transfer, speculation and settings of models are off"
            );
        }
        self.may_tune = false;
        if self.protocol >= TUNING_SINCE {
            engine.send(EngineCommand::TuningFolder(
                self.tuning_folder.to_string_lossy().into_owned(),
            ));
        }
        self.send_pending(Some(engine));
    }

    /// Tells the engine when the permission to tune changes.
    pub(super) fn permit_tuning(&mut self, engine: &EngineProcess, is_allowed: bool) {
        let may_tune = is_allowed && self.tune && self.protocol >= TUNING_SINCE;
        if may_tune != self.may_tune && engine.send(EngineCommand::MayTune(may_tune)) {
            self.may_tune = may_tune;
        }
    }

    /// Whether the running engine knows the commands of [`REUSE_SINCE`]. An older one exits on them.
    pub(super) fn is_supported(&self) -> bool {
        self.protocol >= REUSE_SINCE
    }

    /// The command that starts a sequence on the running engine.
    pub(super) fn start_command(&self, sequence: u64, generation: &Generation) -> EngineCommand {
        match self.loop_guard && self.protocol >= LOOP_GUARD_SINCE {
            true => EngineCommand::start_guarded(sequence, generation),
            false => EngineCommand::start(sequence, generation),
        }
    }

    /// Ends an engine. One with a disk cache may finish its writes before it is dropped, which kills it.
    pub(super) async fn stop(&self, mut engine: EngineProcess) {
        if self.has_disk_cache() {
            engine.close();
            let exited = async { while engine.events.recv().await.is_some() {} };
            let _ = tokio::time::timeout(FLUSH_TIMEOUT, exited).await;
        }
    }

    fn has_disk_cache(&self) -> bool {
        let settings = self.disk_cache.borrow();
        self.is_supported() && settings.as_ref().is_some_and(|now| !now.scopes.is_empty())
    }

    /// Waits for new settings of the disk cache. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        match self.disk_cache.changed().await {
            Ok(()) => self.is_sent = false,
            Err(_) => std::future::pending().await,
        }
    }

    /// Also runs at every tick, so that a full queue does not leave the engine with a revoked key.
    pub(super) fn send_pending(&mut self, engine: Option<&EngineProcess>) {
        if let Some(engine) = engine.filter(|_| self.is_supported() && !self.is_sent) {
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
    fn the_loop_guard_needs_the_setting_the_request_and_a_new_engine()
    -> Result<(), Box<dyn std::error::Error>> {
        let variables: BTreeMap<String, String> = BTreeMap::new();
        for (file, protocol, loop_guard, is_guarded) in [
            ("", 22, None, true),
            ("", 21, None, false),
            ("", 22, Some(false), false),
            ("[engine]\nloop_guard = false", 22, None, false),
        ] {
            let mut features = Features::new(&Config::load(file, &variables)?, watch::channel(None).1);
            features.protocol = protocol;
            let generation = Generation {
                stop_tokens: vec![2],
                loop_guard,
                ..Generation::canary("m".parse()?)
            };
            let command = features.start_command(1, &generation);
            assert_eq!(
                matches!(command, EngineCommand::StartGuarded(_)),
                is_guarded,
                "{file} {protocol}"
            );
        }
        Ok(())
    }
}
