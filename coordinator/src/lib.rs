//! The coordinator: it terminates the sessions of the nodes, keeps the replicated state, plans
//! while it leads, and serves the cluster's `/v1` with or without a leader.
#![forbid(unsafe_code)]

mod activity;
mod admin;
mod awake;
mod batches;
mod control;
mod coordinators;
mod databases;
mod dispatch;
mod endpoint;
mod error;
mod leader;
mod membership;
mod nodes;
mod outdated;
mod ports;
mod recover;
mod settings;
#[cfg(test)]
mod test_port;
mod transfers;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use pomona_api::UsageLog;
use pomona_cluster_config::Config;
use pomona_common::NodeId;
use pomona_decide::Command;
use pomona_decide::gates::GateOptions;
use pomona_ledger::Ledger;
use pomona_link::blobs::BlobFolder;
use pomona_link::{Authority, Endpoint, GivenAddresses, Role, coordinator_credentials};
use pomona_raft::{RaftError, Replica, ReplicaConfig};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use activity::audit::Chain;
use activity::recent::start_shed_history;
use batches::blobs::Blobs;
use coordinators::members::{self, Announcement};
use coordinators::peers::Peers;
use coordinators::removal::OwnRemoval;
use coordinators::{duplicate, stopped_writing};
use dispatch::clouds::Clouds;
use endpoint::backend::CoordinatorBackend;
use endpoint::gather::Gatherer;
use endpoint::keys;
use error::state_error;
use membership::Admission;
use membership::{certificate, epoch, former_node};
use nodes::sessions::Sessions;
use ports::listening::{HttpPort, Listeners, Listening};
use ports::reception::Reception;
use ports::team_endpoint::{self, TeamListener};
use ports::{dial_back, wake};
use transfers::weights::WeightsRelay;

/// Time limit for the election in a cluster of one, which takes one election timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between warnings that a restored coordinator still waits for the others.
const RESTORE_WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// Pause after the disk has refused the end of a catch-up.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_secs(5);

pub use databases::{is_still_lost, lost_state};
pub use error::{COPY_REMEDY, CoordinatorError, LostState};
pub use membership::authority::{FOUNDER, authority_folder, open_authority};
pub use pomona_raft::{LogPosition, STORED, check_databases};
pub use ports::listening::{apply_listen_choices, store_listen_choice};
pub use recover::{
    Recovery, RecoveryObstacle, Survivor, find_obstacle, find_serving_peer, is_known_as_removed, recover,
    stored_state,
};

pub struct Coordinator {
    replica: Replica,
    listening: Option<Listening>,
    endpoint: Arc<Endpoint>,
    tasks: JoinSet<()>,
    stop: CancellationToken,
    socket: PathBuf,
}

/// Drops `task` at the stop. For tasks that may end at any await; the others watch the token themselves.
fn until_stop<F: Future<Output = ()>>(
    stop: &CancellationToken,
    task: F,
) -> impl Future<Output = ()> + use<F> {
    let stop = stop.clone();
    async move {
        stop.run_until_cancelled(task).await;
    }
}

/// Lets a coordinator that was restored from a copy take part again once it has caught up.
async fn catch_up(replica: Replica) {
    if replica.is_restored() {
        tracing::warn!(
            "this coordinator was restored from a copy: it neither votes nor leads until it has caught up with the others"
        );
    }
    let waits = async {
        loop {
            tokio::time::sleep(RESTORE_WARNING_INTERVAL).await;
            tracing::warn!(
                lasting = true,
                "still waiting for the other coordinators; `pomona status` says what to do if one is lost for good"
            );
        }
    };
    let caught_up = async {
        while let Err(error) = replica.catch_up().await {
            tracing::error!(%error, lasting = true, "this coordinator cannot catch up, and does not vote: check its disk");
            tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = caught_up => tracing::info!("this coordinator has caught up, and takes part again"),
        () = waits => {}
    }
}

/// Randomness from the operating system.
fn random() -> Result<u128, CoordinatorError> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| CoordinatorError::Random(error.to_string()))?;
    Ok(u128::from_le_bytes(bytes))
}

fn open_blobs(config: &Config) -> Result<BlobFolder, CoordinatorError> {
    let path = config.state_folder().coordinator_blobs();
    BlobFolder::open(&path, pomona_probe::disk_free).map_err(state_error(&path))
}

/// Waits until a single coordinator leads, and founds its cluster.
async fn lead_alone(replica: &Replica, authority: &Authority) -> Result<(), CoordinatorError> {
    if !replica.wait_for_leader(ELECTION_TIMEOUT).await {
        return Err(RaftError::Stopped("no leader was elected".into()).into());
    }
    replica.write(Command::Found(authority.cluster())).await?;
    Ok(())
}

impl Coordinator {
    /// Starts a coordinator. In a cluster of one it leads when this returns; one of several serves from what it knows,
    /// with or without a leader. `machine` is the machine's name, and whether it is a laptop.
    ///
    /// # Errors
    /// A port is taken, or the state cannot be opened.
    pub fn start(
        config: &Config,
        authority: Arc<Authority>,
        machine: (String, bool),
    ) -> LocalBoxFuture<'_, Result<Self, CoordinatorError>> {
        // An `async fn` and all that it spawns would be compiled in the command line's crate, unoptimised.
        Box::pin(Self::start_services(config, authority, machine))
    }

    async fn start_services(
        config: &Config,
        authority: Arc<Authority>,
        machine: (String, bool),
    ) -> Result<Self, CoordinatorError> {
        let state = config.state_folder();
        let cluster_folder = state.authority();
        let number = coordinator_credentials::read_number(&cluster_folder)?;
        let folder = state.coordinator();
        let has_never_been_member = async |own| recover::has_never_been_member(config, own).await;
        Box::pin(databases::create_at_first_start(&state, has_never_been_member)).await?;
        let port = HttpPort::open(config, &authority, &machine.0)?;
        let id = number.unwrap_or(FOUNDER);
        let identity = authority.issue(Role::Coordinator(id))?;
        let endpoint = Endpoint::server_with_resets(config.quic, identity, authority.reset_key(id))?;
        let endpoint = Arc::new(endpoint);
        let known = coordinator_credentials::read_coordinators(&cluster_folder)?;
        let ledger = Ledger::new(id, state.ledger(), state.coordinator_usage());
        let admin = pomona_admin::Client::new(state.admin_socket(), "handover");
        let removal = OwnRemoval::open(cluster_folder.clone());
        let peers = Peers::new((id, removal), endpoint.clone(), &known, ledger, open_blobs(config)?, admin);
        let replica = Replica::start(ReplicaConfig { id, folder }, peers.clone()).await;
        let replica = replica.map_err(|error| databases::explain(&state, error))?;
        let _ = fs::remove_file(state.lost_state_record());
        let original = duplicate::find_original(&endpoint, &replica).await;
        // A service's error reaches only its log, so commands read the cause from the folder.
        coordinator_credentials::write_original(&cluster_folder, original)?;
        if let Some(address) = original {
            replica.stop().await;
            return Err(CoordinatorError::Duplicate { number: id, address });
        }
        epoch::note_restore(&replica)?;
        if number.is_none() {
            replica.found().await?;
            coordinator_credentials::write_number(&cluster_folder, FOUNDER)?;
        }
        let (name, laptop) = machine;
        let listens = endpoint.local_address()?;
        let quic = watch::Sender::new(listens);
        let announcement = Announcement { name, laptop, listens: quic.subscribe() };
        if replica.is_alone().await? && !replica.is_catching_up() {
            lead_alone(&replica, &authority).await?;
            members::announce_once(&replica, &announcement, &peers).await;
        }
        let http = config.coordinator_http;
        if !http.ip().is_loopback() && replica.known().keys.keys.is_empty() {
            tracing::warn!(%http, "/v1 admits no client until there is an API key: `pomona key create NAME`");
        }
        let mut this = Self {
            replica,
            listening: None,
            endpoint,
            tasks: JoinSet::new(),
            stop: CancellationToken::new(),
            socket: state.admin_socket(),
        };
        this.spawn_tasks(config, authority, peers, announcement, (port, quic))?;
        pomona_dispatch::end_process_on_panic(&mut this.tasks);
        tracing::info!(number = id, http = %config.coordinator_http, quic = %listens, "coordinator is up");
        Ok(this)
    }

    /// Builds the backend of `/v1`, and starts the tasks that keep its API keys and their usage in sync.
    fn start_backend(
        &mut self,
        config: &Config,
        peers: &Peers,
    ) -> Result<Arc<CoordinatorBackend>, CoordinatorError> {
        let (replica, stop) = (&self.replica, &self.stop);
        let tasks = &mut self.tasks;
        let access = keys::access(config, random()? as u64);
        keys::learn(&access, replica);
        let had_key_marker = config.state_folder().had_key_marker();
        tasks.spawn(until_stop(stop, keys::follow(replica.clone(), access.clone(), had_key_marker)));
        tasks.spawn(keys::report_usage(replica.clone(), access.clone(), stop.clone()));
        let usage = config.state_folder().coordinator_usage();
        let usage = UsageLog::start(&usage).map_err(state_error(&usage))?;
        let clouds = Arc::new(Clouds::open(&config.clouds, replica.clone()));
        Ok(Arc::new(CoordinatorBackend::new(
            (replica.clone(), peers.own_removal().clone(), peers.duplicate_refusal().clone()),
            Arc::new(Sessions::new(config.copy_on_demand, peers.flows().clone())),
            (access, usage),
            clouds,
            config,
        )))
    }

    /// Starts the tasks that find the other coordinators, and keep this one among them.
    fn start_membership(&mut self, config: &Config, peers: &Peers, announcement: Announcement) {
        let (replica, stop, tasks) = (&self.replica, &self.stop, &mut self.tasks);
        tasks.spawn(until_stop(stop, peers.clone().run(replica.clone())));
        let (given, configured) = (GivenAddresses::in_state(&config.state), config.coordinators.clone());
        tasks.spawn(peers.clone().follow_given(given, configured, stop.clone()));
        if replica.is_catching_up() {
            tasks.spawn(until_stop(stop, catch_up(replica.clone())));
        }
        tasks.spawn(stopped_writing::run(replica.clone(), stop.clone()));
        // A new epoch would make nodes that missed the removal prefer this coordinator's word.
        if !peers.own_removal().is_known() {
            tasks.spawn(epoch::begin(
                replica.clone(),
                config.state_folder().from_backup_marker(),
                stop.clone(),
            ));
        }
        let inherit = team_endpoint::inherit(
            authority_folder(config),
            announcement.laptop,
            replica.clone(),
            peers.clone(),
        );
        tasks.spawn(until_stop(stop, inherit));
        tasks.spawn(until_stop(stop, peers.clone().poll_offers()));
        tasks.spawn(members::announce(replica.clone(), announcement, peers.clone(), stop.clone()));
        tasks.spawn(until_stop(stop, peers.own_removal().clone().run(replica.clone())));
        tasks.spawn(until_stop(stop, peers.clone().poll_removals()));
        tasks.spawn(until_stop(stop, peers.duplicate_refusal().clone().run(replica.clone())));
        tasks.spawn(until_stop(stop, databases::keep_marker_current(config.state_folder(), replica.clone())));
        tasks.spawn(members::follow_records(replica.clone(), stop.clone()));
    }

    /// Starts the tasks that keep the QUIC port usable: its certificate, wakes from sleep, and dials of nodes.
    fn start_link_upkeep(&mut self, authority: &Arc<Authority>, sessions: &Arc<Sessions>, peers: &Peers) {
        let (endpoint, replica, stop) = (&self.endpoint, &self.replica, &self.stop);
        let tasks = &mut self.tasks;
        let renewals = certificate::keep_current(endpoint.clone(), authority.clone(), replica.number());
        tasks.spawn(until_stop(stop, renewals));
        let wakes = wake::watch(endpoint.clone(), authority.clone(), sessions.clone(), peers.clone());
        tasks.spawn(until_stop(stop, wakes));
        tasks.spawn(until_stop(stop, dial_back::run(endpoint.clone(), replica.clone(), sessions.clone())));
    }

    fn spawn_tasks(
        &mut self,
        config: &Config,
        authority: Arc<Authority>,
        peers: Peers,
        announcement: Announcement,
        (port, quic): (HttpPort, watch::Sender<SocketAddr>),
    ) -> Result<(), CoordinatorError> {
        let backend = self.start_backend(config, &peers)?;
        self.start_membership(config, &peers, announcement);
        let sessions = backend.sessions.clone();
        self.start_link_upkeep(&authority, &sessions, &peers);
        let (replica, stop) = (&self.replica, &self.stop);
        let tasks = &mut self.tasks;
        let blobs = Blobs::new(replica.clone(), peers.clone(), sessions.clone());
        tasks.spawn(blobs.clone().run(stop.clone()));
        tasks.spawn(until_stop(stop, backend.dispatcher.clone().run_copies()));
        batches::serve(&backend, &blobs, tasks, stop.clone());
        batches::run::start(&backend, &blobs, &peers, tasks, stop);
        let audit = Chain::changes(&config.state, authority.cluster());
        let spills = Chain::spills(&config.state, authority.cluster());
        for chain in [&audit, &spills] {
            tasks.spawn(chain.clone().keep(replica.clone(), stop.clone()));
        }
        let weights = Arc::new(WeightsRelay::new(sessions.clone(), replica.clone()));
        let reception = Reception {
            backend: backend.clone(),
            endpoint: self.endpoint.clone(),
            peers: peers.clone(),
            weights,
            admission: Admission {
                replica: replica.clone(),
                authority: authority.clone(),
                removal: peers.own_removal().clone(),
                approve_manually: config.approve_manually,
            },
        };
        tasks.spawn(until_stop(stop, reception.run()));
        let choices = GateOptions { literal_swap: config.literal_swap };
        tasks.spawn(leader::run(replica.clone(), sessions, choices, stop.clone()));
        let listeners = Listeners {
            config: config.clone(),
            cluster: authority.cluster(),
            replica: replica.clone(),
            peers: peers.clone(),
            endpoint: self.endpoint.clone(),
            quic,
            router: pomona_api::router(backend.clone(), &config.state, backend.admin.clone().into_router()),
            access: pomona_api::Backend::access(&*backend).clone(),
            tls: port.tls,
        };
        let listening = listeners.start(port.listener, tasks, stop.clone());
        self.listening = Some(listening.clone());
        tasks.spawn(until_stop(stop, awake::run(replica.clone(), listening.clone(), config.node_http)));
        let team_listener = TeamListener::new(config, listening.clone());
        tasks.spawn(until_stop(stop, team_listener.clone().publish(peers.clone())));
        let (log, presence) = tokio::sync::watch::channel(Default::default());
        let sessions = backend.sessions.clone();
        let file = config.state_folder().coordinator().join(format!("presence-{}.json", authority.cluster()));
        let noting = activity::presence::keep((log, file), replica.state(), move |id| sessions.link(id));
        tasks.spawn(until_stop(stop, noting));
        let admin = admin::Admin {
            presence,
            gatherer: Gatherer::start(&backend, &peers, tasks, stop),
            shed_history: start_shed_history(&backend.replica, tasks, stop),
            backend,
            blobs,
            choices,
            audit,
            spills,
            authority,
            authority_folder: authority_folder(config),
            state_folder: config.state.clone(),
            peers,
            listening,
            team_listener,
        };
        admin::serve(&self.socket, admin, tasks, stop.clone()).map_err(state_error(&self.socket))
    }

    /// Accepts no more requests over HTTP, and lets the running answers finish for a moment.
    pub async fn drain(&mut self) {
        if let Some(listening) = &self.listening {
            listening.drain_http().await;
        }
    }

    /// The address that QUIC is bound to now.
    pub fn quic_address(&self) -> Option<SocketAddr> {
        self.listening.as_ref().map(Listening::quic)
    }

    /// Whether the cluster has a record of a node, as far as this coordinator knows.
    pub fn lists(&self, node: NodeId) -> bool {
        self.replica.known().nodes.contains_key(&node)
    }

    /// The node that ran beside this coordinator, as far as the replicated state tells.
    pub fn former_node(&self) -> Option<NodeId> {
        former_node::former_node(&self.replica.known(), self.replica.number())
    }

    /// Ends the coordinator; what was acknowledged is on disk.
    pub async fn stop(mut self) {
        self.stop.cancel();
        let finish = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(Duration::from_secs(8), finish).await.is_err() {
            self.tasks.shutdown().await;
        }
        self.replica.stop().await;
        self.endpoint.close().await;
        let _ = fs::remove_file(&self.socket);
    }
}
