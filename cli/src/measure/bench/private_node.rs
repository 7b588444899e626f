//! A node of this process that belongs to no cluster, and serves one of the user's models on loopback.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use pomona_cluster_config::{Config, TlsConfig};
use pomona_common::machine::report::split_blocked;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::TuningRecord;
use pomona_common::{ModelName, StateFolder};
use pomona_node::Node;
use pomona_node::engine_check::{Outcome, Record};
use tokio::runtime::{Builder, Runtime};

use super::client::{LOAD_TIMEOUT, Server};
use crate::client::endpoint::Endpoint;
use crate::host::machine::Machine;
use crate::host::wait::wait_until;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for an ended engine to give its memory back.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Starts private nodes, one at a time.
pub(super) struct NodeLauncher {
    runtime: Runtime,
    /// The user's configuration.
    config: Config,
    model: ModelName,
    folder: PathBuf,
    /// The state folder whose self-test and tuning records the next node starts with.
    previous: PathBuf,
    starts: u32,
}

/// Dropping it ends its engine.
pub(super) struct PrivateNode<'a> {
    pub(super) launcher: &'a NodeLauncher,
    node: Option<Node>,
    config: Config,
    pub(super) server: Server,
}

impl NodeLauncher {
    pub(super) fn new(config: Config, model: ModelName, folder: &Path) -> anyhow::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
        Ok(Self {
            runtime: runtime.context("cannot start the async runtime")?,
            previous: config.state.clone(),
            config,
            model,
            folder: folder.to_owned(),
            starts: 0,
        })
    }

    /// Returns once the model is loaded.
    pub(super) fn start(&mut self, drafts: bool) -> anyhow::Result<PrivateNode<'_>> {
        self.starts += 1;
        let config = self.prepare(drafts).context("cannot prepare the temporary folder")?;
        self.previous.clone_from(&config.state);
        let node = self.runtime.block_on(Node::start(&config, None));
        let node = PrivateNode {
            node: Some(node.context("the private node did not start")?),
            server: Server::private(config.node_http, self.model.as_str()),
            config,
            launcher: self,
        };
        node.wait_for_model().context("the model was not loaded")?;
        Ok(node)
    }

    /// The model's tuning record on the last node, if its engine keeps one.
    pub(super) fn variants(&self) -> Option<TuningRecord> {
        let mut records = pomona_node::tuning::records(&self.previous).into_iter();
        records.find(|record| record.models.contains(self.model.as_str()))
    }

    /// The fast paths that failed the self-test of the last node's engine.
    pub(super) fn switched_off(&self) -> BTreeSet<FastPath> {
        match Record::read(&StateFolder::new(&self.previous).node()).map(|record| record.outcome) {
            Some(Outcome::Tested { switched_off, .. }) => switched_off,
            _ => BTreeSet::new(),
        }
    }

    /// Fills a new state folder, and returns the user's settings of the engine with that folder.
    fn prepare(&self, drafts: bool) -> anyhow::Result<Config> {
        let state = self.folder.join(self.starts.to_string());
        let (previous, next) = (StateFolder::new(&self.previous), StateFolder::new(&state));
        let (stored, linked) = (self.config.state_folder().models(), next.models());
        fs::create_dir_all(&linked)?;
        let settings = self.config.models.get(&self.model);
        let draft_model = settings.and_then(|settings| settings.draft_model.as_ref());
        for model in draft_model.filter(|_| drafts).into_iter().chain([&self.model]) {
            if let Ok(folder) = stored.join(model.as_folder()).canonicalize() {
                symlink(folder, linked.join(model.as_folder()))?;
            }
        }
        // Without these the engine tests itself again, and computes with its defaults.
        let _ = fs::copy(previous.engine_check(), next.engine_check());
        let (from, to) = (previous.tuning(), next.tuning());
        fs::create_dir_all(&to)?;
        for record in fs::read_dir(from).into_iter().flatten().flatten() {
            let _ = fs::copy(record.path(), to.join(record.file_name()));
        }

        // Free when it is dropped. The start fails if another program takes it first.
        let http = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let mut config = Config {
            state,
            node_http: http,
            // `Endpoint` calls this address on a machine that is in no cluster.
            coordinator_http: http,
            node_quic: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            coordinators: Vec::new(),
            mdns: false,
            require_keys: false,
            tls: TlsConfig::default(),
            offload: false,
            speculation: drafts,
            probe_power: false,
            probe_script: None,
            // The variants stay the same throughout the run.
            tune: false,
            ..self.config.clone()
        };
        config.disk_cache.max_mib = 0;
        Ok(config)
    }
}

impl PrivateNode<'_> {
    fn wait_for_model(&self) -> anyhow::Result<()> {
        let (endpoint, model) = (Endpoint::without_key(&self.config), self.launcher.model.as_str());
        let began = Instant::now();
        loop {
            // A machine that reads many gigabytes may answer late.
            let readiness = endpoint.readiness().unwrap_or_default();
            if readiness.loaded.iter().any(|name| name == model) {
                return Ok(());
            }

            let mut blocked = readiness.failing.iter().filter_map(|text| split_blocked(text));
            if let Some((_, why)) = blocked.find(|(name, _)| *name == model) {
                bail!("{why}");
            }
            ensure!(
                began.elapsed() < LOAD_TIMEOUT,
                "no result within {LOAD_TIMEOUT:?}: see `pomona selftest`"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for PrivateNode<'_> {
    fn drop(&mut self) {
        let engine = pomona_node::engine_pid(&Machine::of(&self.config).node_folder());
        if let Some(node) = self.node.take() {
            self.launcher.runtime.block_on(node.stop());
        }
        wait_until(EXIT_TIMEOUT, || !engine.is_some_and(pomona_probe::lives));
    }
}
