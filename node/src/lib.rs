//! The agent on each machine: it owns the store, the engine process and the slots, reports every
//! second, follows its target, and serves `/v1` on loopback, with or without a coordinator.
#![forbid(unsafe_code)]

mod blocking;
mod cluster;
mod endpoint;
mod engines;
mod files;
mod kv;
mod machine;
mod membership;
pub mod pull;
mod session;
mod startup;
pub mod store;
mod supervisor;
pub mod weights;

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use pomona_api::HttpServer;
use pomona_cluster_config::Config;
use pomona_common::{ModelName, NodeId, Share, StateFolder, durable};
use pomona_discovery::Discovery;
use pomona_link::https::TlsError;
use pomona_link::{Authority, LinkError};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use cluster::coordinators::Coordinators;
use cluster::credentials::Credentials;
pub use cluster::removals::{forget_removals, saved_removals};
use machine::share::ShareGate;
use membership::lease::Lease;
use session::requests::Drain;
use startup::{LocalState, Services};
use store::vault::Vault;
use supervisor::EngineView;

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The state folder cannot be used.
    #[error("cannot use {path}")]
    State {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The HTTP port is taken.
    #[error("cannot listen on http {address}; is another node running?")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// `pomona-engine` is not where it is looked for.
    #[error(
        "pomona-engine is not beside this program; install Pomona with its install.sh, build it with `cargo xtask build`, or set engine.program"
    )]
    NoEngine,
    /// The system gives no randomness.
    #[error("the system's random number generator failed: {0}")]
    Random(String),
    /// A machine that founded a cluster cannot also join another one.
    #[error(
        "this machine has a cluster of its own in {0}: if that cluster is unused, run `pomona down` and move the folder away; or set POMONA_STATE to another folder"
    )]
    OwnCluster(PathBuf),
    /// The node beside a coordinator is admitted by the cluster's authority.
    #[error(
        "this machine is a coordinator of that cluster, so its node needs no token: `pomona up` starts it, and `pomona doctor` says how a removed one returns"
    )]
    OwnCoordinator,
    #[error(
        "no coordinator dialled this machine: let its firewall pass UDP port {}, and check the address in `pomona token create --dial`",
        address.port()
    )]
    NotDialled { address: std::net::SocketAddr },
    /// Keys or sockets of the cluster.
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Time allowed for the notice of departure to reach the coordinators.
const DEPARTURE_NOTICE_TIME: Duration = Duration::from_secs(3);
/// How long running answers may go on after the stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait of a start for the list of stored models. Hashing a model whose files have changed takes minutes.
const FIRST_SCAN_TIMEOUT: Duration = Duration::from_secs(3);
const JOIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A running node; dropping it ends its tasks and its engine.
pub struct Node {
    id: NodeId,
    http: HttpServer,
    drain: Drain,
    lease: Lease,
    share: ShareGate,
    vault: Arc<Vault>,
    view: watch::Receiver<EngineView>,
    discovery: Option<Discovery>,
    coordinators: Coordinators,
    credentials: Option<Arc<Credentials>>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
}

impl Node {
    /// Starts everything. `authority` issues this node's certificates; without it the node is a
    /// member if it joined, else it serves its own machine only.
    ///
    /// # Errors
    /// A port is taken, or the state folder or engine is missing.
    pub fn start(
        config: &Config,
        authority: Option<Arc<Authority>>,
    ) -> LocalBoxFuture<'_, Result<Self, NodeError>> {
        // An `async fn` and all that it spawns would be compiled in the command line's crate, unoptimised.
        Box::pin(Self::start_services(config, authority))
    }

    async fn start_services(config: &Config, authority: Option<Arc<Authority>>) -> Result<Self, NodeError> {
        let state = LocalState::open(config, authority.clone())?;
        let (id, vault, credentials) = (state.id, state.vault.clone(), state.credentials.clone());
        let tls = endpoint::tls::start(config, authority, id, default_name(config))?;
        let address = config.node_http;
        let listener = pomona_api::listen(address).map_err(|source| NodeError::Listen { address, source })?;
        let usage = state.start_usage_log()?;

        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let services = Services::start(config, state, &mut tasks, &stop)?;
        let backend = Arc::new(services.backend(usage.clone()));
        let admin = pomona_admin::Client::new(config.state_folder().admin_socket(), "").into_router();
        let store = backend.store.clone();
        let router = pomona_api::router(backend, &config.state, admin);
        let view = services.supervisor.view();
        services.keep_awake(config, &mut tasks, stop.clone());

        let (drain, lease) = (services.drain.clone(), services.lease.clone());
        let (coordinators, share) = (services.coordinators.clone(), services.share.clone());
        let discovery = services.connect(config, &usage, &mut tasks, &stop).await?;
        pomona_dispatch::end_process_on_panic(&mut tasks);

        // Until now clients have waited in the port's backlog, since the saved catalogue and aliases were not read.
        if tokio::time::timeout(FIRST_SCAN_TIMEOUT, store.scanned()).await.is_err() {
            tracing::info!("still reading the stored models: requests for them get 503 until then");
        }
        let http = HttpServer::start(listener, router, tls);
        tracing::info!(node = %id, http = %config.node_http, "node is up");
        Ok(Self {
            id,
            http,
            drain,
            lease,
            share,
            vault,
            view,
            discovery,
            coordinators,
            credentials,
            tasks,
            stop,
        })
    }

    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Applies a new value of `node.share`.
    pub fn set_share(&self, share: Share) {
        self.share.set(share);
    }

    /// The addresses at which it expects coordinators.
    pub fn coordinator_addresses(&self) -> Vec<SocketAddr> {
        self.coordinators.known_addresses()
    }

    /// Calls `show` with the models being loaded, bytes done and in all, whenever that changes;
    /// returns when the node has ended.
    pub async fn follow_loads(&self, mut show: impl FnMut(&BTreeMap<ModelName, (u64, u64)>)) {
        let mut view = self.view.clone();
        loop {
            // A copy: the supervisor does not wait for a terminal.
            let loading = view.borrow_and_update().loading.clone();
            show(&loading);
            if view.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns when `pomona join` has stored a membership that this node needs: it has no session with the one that it
    /// started with. Every part knows the node's identity, so the caller starts the node anew. Cancel-safe.
    pub async fn joined_anew(&self, state: &StateFolder) {
        let is_replaced =
            || self.credentials.as_deref().map_or_else(|| state.has_joined(), Credentials::are_replaced);
        loop {
            if self.coordinators.any() {
                self.credentials.iter().for_each(|credentials| credentials.follow_repeated_join());
            } else if is_replaced() {
                return;
            }
            pomona_clocks::tick(JOIN_POLL_INTERVAL).await;
        }
    }

    /// Returns when a rented node has left: nothing of the cluster is on this machine, and the
    /// coordinators had a moment to hear of it.
    pub async fn departed(&self) {
        // The lease's sender ends with this node only.
        let _ = self.lease.gone().wait_for(|gone| *gone).await;
        tokio::time::sleep(DEPARTURE_NOTICE_TIME).await;
    }

    /// Accepts no more requests, and lets the running answers finish for a moment.
    pub async fn drain(&mut self) {
        tokio::join!(self.http.stop(), self.drain.run(DRAIN_TIMEOUT));
    }

    /// Ends the node and its engine; answers that still run are cut.
    pub async fn stop(mut self) {
        self.stop.cancel();
        drop(self.discovery.take());
        let finish = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(Duration::from_secs(8), finish).await.is_err() {
            self.tasks.shutdown().await;
        }
        let vault = self.vault;
        let closed = tokio::task::spawn_blocking(move || vault.close()).await;
        if let Ok(Err(error)) = closed {
            tracing::error!(%error, "failed to close the encrypted store");
        }
    }
}

/// Returns the configured node name, or the machine's own.
pub fn default_name(config: &Config) -> String {
    static WARNING: std::sync::Once = std::sync::Once::new();
    if !config.node_name.is_empty() {
        return config.node_name.clone();
    }
    if pomona_common::platform::is_macos() && pomona_probe::bonjour_name().is_none() {
        WARNING.call_once(|| {
            tracing::warn!("scutil gives no LocalHostName, so this Mac goes by its host name: set node.name to choose another");
        });
    }
    pomona_probe::host_name()
}

pub use endpoint::tls::issued_certificate;
pub use engines::{adopted, device_record, echo, engine_check, tuning};
pub use kv::disk_cache;
pub use machine::{offload, share};
pub use membership::dial_back::{dial_back_address, join_when_dialled};
pub use membership::joining::{issue_own_membership, join_cluster, leave_cluster};
pub use membership::lease::is_rented;
pub use membership::reach;
pub use pomona_probe::{disk_free, listener, process_memory, sleep_minutes};
pub use session::saved_instructions::saved_catalogue;
pub use supervisor::engine_pid;

/// Where the engine's program is, if it is anywhere.
pub fn engine_path(config: &Config) -> Option<PathBuf> {
    // macOS gives the symbolic link that a program was started by.
    let beside =
        || Some(std::env::current_exe().and_then(fs::canonicalize).ok()?.with_file_name("pomona-engine"));
    let found = config.engine_program.clone().or_else(beside);
    found.filter(|path| path.exists())
}

/// The node's id: drawn once, kept in a file.
fn node_id(path: &Path) -> Result<NodeId, NodeError> {
    if let Ok(text) = fs::read_to_string(path)
        && let Ok(id) = text.trim().parse()
    {
        return Ok(id);
    }
    let id = NodeId::from_bits(random()?);
    durable::write(path, id.to_string()).map_err(state_error(path))?;
    Ok(id)
}

fn random() -> Result<u128, NodeError> {
    let mut bits = [0; 16];
    getrandom::fill(&mut bits).map_err(|error| NodeError::Random(error.to_string()))?;
    Ok(u128::from_le_bytes(bits))
}

fn state_error(path: &Path) -> impl FnOnce(io::Error) -> NodeError + use<> {
    let path = path.to_owned();
    move |source| NodeError::State { path, source }
}
