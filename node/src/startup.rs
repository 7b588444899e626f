//! The steps of a node's start: read the state folder, start the local services, connect to the cluster.

mod sharing;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use pomona_api::{Access, IngressStats, TextCache, UsageLog};
use pomona_clocks::SleepWatch;
use pomona_cluster_config::{Config, EngineKind};
use pomona_common::machine::awake::Duties;
use pomona_common::{ClusterId, KnobSet, MachineRole, NodeId};
use pomona_discovery::{Announcement, Discovery, PeerId, Sighting};
use pomona_link::blobs::BlobFolder;
use pomona_link::{Authority, Dialler, GivenAddresses};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::sharing::Sharing;
use crate::blocking::BackgroundWrites;
use crate::cluster::coordinators::Coordinators;
use crate::cluster::credentials::Credentials;
use crate::cluster::instructions::Instructed;
use crate::cluster::keys::Keys;
use crate::cluster::neighbours::Neighbours;
use crate::cluster::removals::Removals;
use crate::endpoint::admin_proxy;
use crate::endpoint::backend::NodeBackend;
use crate::endpoint::batch_proxy::BatchProxy;
use crate::endpoint::ingress::{Ingress, IngressParts};
use crate::kv::disk_cache::Keeper;
use crate::kv::fetcher::KvFetcher;
use crate::kv::sockets::KvSockets;
use crate::kv::standby::Standby;
use crate::machine::has_work;
use crate::machine::offload::Offload;
use crate::machine::reporter::Reporter;
use crate::machine::share::ShareGate;
use crate::membership::dial_back;
use crate::membership::lease::{self, Lease};
use crate::pull::Puller;
use crate::session::SessionContext;
use crate::session::reconnect::keep_sessions;
use crate::session::requests::{Drain, Requests};
use crate::session::saved_instructions::SavedInstructions;
use crate::session::store_requests::StoreRequests;
use crate::store::Store;
use crate::store::vault::Vault;
use crate::supervisor::{EngineProgram, Features, ModelSettings, Setup, Supervisor};
use crate::{NodeError, default_name, engine_path, node_id, random, state_error};

/// The node's state folder and its identity.
pub(crate) struct LocalState {
    pub(crate) id: NodeId,
    pub(crate) vault: Arc<Vault>,
    /// Distinguishes this run of the node from earlier ones.
    instance: u64,
    folder: PathBuf,
    models: PathBuf,
    usage: PathBuf,
    /// `None` if the node belongs to no cluster.
    pub(crate) credentials: Option<Arc<Credentials>>,
    on_coordinator: bool,
}

impl LocalState {
    /// Opens the state folder, after completing the deletion that an ended lease may have begun.
    pub(crate) fn open(config: &Config, authority: Option<Arc<Authority>>) -> Result<Self, NodeError> {
        let state = config.state_folder();
        let folder = state.node();
        let vault = Arc::new(Vault::at(&folder));
        lease::finish(&folder).map_err(state_error(&folder))?;
        let models = state.models();
        if let Err(error) = pomona_store::links::create_folder(&models) {
            // The cluster answers meanwhile, and the store's scans find the folder once it is there.
            tracing::warn!(folder = %models.display(), %error, "starting without the models' folder");
            // The files below are not on the models' disk.
            pomona_store::links::create_folder(&folder).map_err(state_error(&folder))?;
        }
        let on_coordinator = authority.is_some();
        let credentials = Credentials::find(authority, &state)?;
        let id = match credentials.as_ref().and_then(Credentials::node) {
            Some(id) => id,
            None => node_id(&state.own_id())?,
        };
        Ok(Self {
            id,
            vault,
            instance: random()? as u64,
            folder,
            models,
            usage: state.node_usage(),
            credentials: credentials.map(Arc::new),
            on_coordinator,
        })
    }

    pub(crate) fn start_usage_log(&self) -> Result<UsageLog, NodeError> {
        UsageLog::start(&self.usage).map_err(state_error(&self.usage))
    }

    /// The coordinators as known before the first session, without the addresses that the user gave.
    fn coordinators(&self, config: &Config) -> Result<Coordinators, NodeError> {
        let Some(credentials) = &self.credentials else {
            return Ok(Coordinators::new(&[], Removals::default()));
        };
        let stored = credentials.coordinators()?;
        let has_none = stored.is_empty() && config.coordinators.is_empty();
        let own = (has_none || self.on_coordinator).then(|| config.own_coordinator());
        let removals = Removals::open(&config.state_folder(), credentials.cluster());
        let coordinators = Coordinators::new(own.as_slice(), removals.map_err(state_error(&self.folder))?);
        coordinators.learn_stored(&stored);
        Ok(coordinators)
    }
}

/// The parts of a node that run without a session with a coordinator.
pub(crate) struct Services {
    pub(crate) supervisor: Supervisor,
    pub(crate) lease: Lease,
    pub(crate) drain: Drain,
    pub(crate) share: ShareGate,
    state: LocalState,
    name: String,
    keys: Keys,
    store: Store,
    instructed: Instructed,
    /// `None` if the node belongs to no cluster.
    sharing: Option<Sharing>,
    reporter: Reporter,
    pub(crate) coordinators: Coordinators,
    ingress: Ingress,
    ingress_stats: Arc<IngressStats>,
    /// Ends the tasks that write to the state folder, before the end of a lease deletes it.
    stop_writers: CancellationToken,
    /// Cancelling this token erases the disk cache.
    revocation: CancellationToken,
}

impl Services {
    pub(crate) fn start(
        config: &Config,
        state: LocalState,
        tasks: &mut JoinSet<()>,
        stop: &CancellationToken,
    ) -> Result<Self, NodeError> {
        let id = state.id;
        let cluster = state.credentials.as_deref().map(Credentials::cluster);
        let keys = open_keys(config, &state.folder, cluster, state.instance)?;
        let disk_cache = Keeper::new(config, cluster.is_some(), keys.clone());
        let setup = supervisor_setup(config, &state, &keys, &disk_cache)?;
        let name = default_name(config);
        let store = Store::open(state.models.clone(), tasks, stop.clone());
        let instructed = Instructed::new();
        let (kv_sockets, kv_queues) = KvSockets::new(&config.state);
        let supervisor =
            Supervisor::start(setup, store.clone(), instructed.watch(), kv_sockets, tasks, stop.clone());
        let lease = Lease::open(&state.folder, state.vault.clone());

        let stop_writers = stop.child_token();
        let revocation = disk_cache.revocation();
        tasks.spawn(disk_cache.run(store.clone(), stop_writers.clone()));
        let share = ShareGate::new(id, config.share);
        let start_sharing = |credentials: &Arc<Credentials>| {
            let storage = (&store, state.models.clone(), state.vault.clone());
            let engine = (&supervisor, kv_queues);
            Sharing::start(config, (id, share.declines()), credentials, storage, engine, tasks, &stop_writers)
        };
        let sharing = state.credentials.as_ref().map(start_sharing).transpose()?;

        let ingress_stats = Arc::new(IngressStats::default());
        let fetcher = sharing.as_ref().map(|sharing| sharing.fetcher.clone());
        let reporter =
            Reporter::start(config, &supervisor, fetcher, ingress_stats.clone(), tasks, stop.clone());
        let coordinators = state.coordinators(config)?;
        let standby = Standby::start(config, (id, keys.clone()), coordinators.clone(), tasks, stop.clone());
        let parts = IngressParts {
            store: store.clone(),
            supervisor: supervisor.clone(),
            instructions: instructed.watch(),
            offload: Offload::new(config),
            coordinators: coordinators.clone(),
            standby,
            share: share.clone(),
            keys: keys.clone(),
        };
        let ingress = Ingress::new(id, parts, config.timeouts);
        Ok(Self {
            supervisor,
            lease,
            drain: Drain::default(),
            share,
            state,
            name,
            keys,
            store,
            instructed,
            sharing,
            reporter,
            coordinators,
            ingress,
            ingress_stats,
            stop_writers,
            revocation,
        })
    }

    /// Keeps a Mac awake while this node works, or others depend on it.
    pub(crate) fn keep_awake(&self, config: &Config, tasks: &mut JoinSet<()>, stop: CancellationToken) {
        let (view, keys, coordinators) =
            (self.supervisor.view(), self.keys.clone(), self.coordinators.clone());
        let members = self.sharing.as_ref().map(|sharing| sharing.members.subscribe());
        let (id, has_joined) = (self.state.id, members.is_some() && !self.state.on_coordinator);
        let is_open = !config.node_http.ip().is_loopback();
        let is_needed = move || {
            let has_others = members.iter().any(|members| members.borrow().iter().any(|other| *other != id));
            let duties = Duties {
                role: keys.role().filter(|_| !coordinators.is_revoked()),
                // A coordinator on this machine decides for itself.
                is_coordinator: false,
                is_shared: has_joined || has_others || is_open,
                has_work: has_work(&view.borrow()),
            };
            duties.keep_awake()
        };
        tasks.spawn(async move {
            stop.run_until_cancelled(pomona_clocks::keep_awake(is_needed)).await;
        });
    }

    /// Builds the backend of the node's own `/v1`.
    pub(crate) fn backend(&self, usage: UsageLog) -> NodeBackend {
        NodeBackend {
            id: self.state.id,
            name: self.name.clone(),
            store: self.store.clone(),
            supervisor: self.supervisor.clone(),
            ingress: self.ingress.clone(),
            batches: BatchProxy::new(self.coordinators.clone(), self.keys.clone()),
            reporter: self.reporter.clone(),
            ingress_stats: self.ingress_stats.clone(),
            access: self.keys.access().clone(),
            usage,
            texts: TextCache::default(),
        }
    }

    /// Resumes the saved instructions and starts the sessions with coordinators. A node without a cluster loads the
    /// models of its store instead.
    pub(crate) async fn connect(
        mut self,
        config: &Config,
        usage: &UsageLog,
        tasks: &mut JoinSet<()>,
        stop: &CancellationToken,
    ) -> Result<Option<Discovery>, NodeError> {
        let inputs = (self.reporter.clone(), self.instructed.watch(), self.keys.clone());
        let offload = self.ingress.offload.clone();
        tasks.spawn(offload.run(inputs, self.state.folder.clone(), self.stop_writers.clone()));
        tasks.spawn(self.share.clone().run(
            self.reporter.clone(),
            self.state.folder.clone(),
            self.stop_writers.clone(),
        ));
        let Some((credentials, sharing)) = self.state.credentials.take().zip(self.sharing.take()) else {
            self.supervisor.follow_store(self.store, tasks, stop.clone());
            return Ok(None);
        };
        let (folder, cluster) = (&self.state.folder, credentials.cluster());
        let saved = SavedInstructions::open(folder, cluster).map_err(state_error(folder))?;
        saved.resume(&self.instructed, &self.supervisor).await;
        let own = (self.state.id, sharing.port);
        let discovery = discover(config, cluster, own, &self.coordinators, &sharing.neighbours);
        self.spawn_member_tasks(config, saved, tasks, stop);
        let member = (self.state.id, credentials.clone());
        dial_back::start(config, member, self.coordinators.clone(), tasks, stop.clone())?;
        let (coordinators, neighbours) = (self.coordinators.clone(), sharing.neighbours);
        let kv_fetcher = KvFetcher::new(self.state.id, credentials.clone(), coordinators, neighbours);
        tasks.spawn(kv_fetcher.run(sharing.kv_fetches, self.stop_writers.clone()));
        let requests = Arc::new(Requests {
            store_requests: self.store_requests(config),
            ingress: self.ingress,
            store: self.store.clone(),
            kv_server: sharing.kv_server,
            blobs: open_blobs(config)?,
            drain: self.drain,
            instructed: self.instructed.clone(),
            usage: self.state.usage.clone(),
            usage_losses: usage.losses().clone(),
        });
        let context = SessionContext {
            plain_http_port: crate::endpoint::tls::plain_port(config),
            configured: KnobSet::of(&config.knobs),
            id: self.state.id,
            name: self.name,
            instance: self.state.instance,
            credentials,
            certificate_writes: BackgroundWrites::default(),
            address_writes: BackgroundWrites::default(),
            renewing: tokio::sync::Mutex::default(),
            requests,
            store: self.store,
            supervisor: self.supervisor,
            fetcher: sharing.fetcher,
            pusher: sharing.pusher,
            members: sharing.members,
            weights_port: sharing.port,
            has_closed_port: config.node_quic.ip().is_loopback(),
            reporter: self.reporter,
            lease: self.lease,
            vault: self.state.vault,
            instructed: self.instructed,
            following: tokio::sync::Mutex::default(),
            keys: self.keys,
            dialler: Dialler::default(),
            revocation: self.revocation,
        };
        tasks.spawn(keep_sessions(self.coordinators, context, stop.clone()));
        Ok(discovery)
    }

    fn store_requests(&self, config: &Config) -> StoreRequests {
        let puller = Puller {
            models: self.state.models.clone(),
            engine: engine_path(config).filter(|_| config.engine == EngineKind::Mlx),
            served: crate::pull::Served::default(),
            ..Puller::default()
        };
        let hub = std::env::var("HF_ENDPOINT").ok();
        StoreRequests::new(puller, hub, self.state.vault.clone(), self.stop_writers.clone())
    }

    /// Spawns the tasks that a member of a cluster runs beside its sessions.
    fn spawn_member_tasks(
        &self,
        config: &Config,
        saved: SavedInstructions,
        tasks: &mut JoinSet<()>,
        stop: &CancellationToken,
    ) {
        let own = admin_proxy::OwnStatus {
            id: self.state.id,
            name: self.name.clone(),
            cluster: saved.cluster(),
            state_folder: config.state.clone(),
            keys: self.keys.clone(),
            store: self.store.clone(),
            supervisor: self.supervisor.clone(),
            reporter: self.reporter.clone(),
            instructions: self.instructed.watch(),
        };
        let keys = self.keys.clone();
        let is_rented = move || keys.role() == Some(MachineRole::Rented);
        tasks.spawn(saved.run(self.instructed.received(), is_rented, self.stop_writers.clone()));
        tasks.spawn(self.keys.clone().run(self.stop_writers.clone()));
        let lease = self.lease.clone();
        tasks.spawn(lease.run(self.supervisor.clone(), self.stop_writers.clone(), stop.clone()));
        tasks.spawn(notice_sleep(self.coordinators.clone(), stop.clone()));
        let (keys, coordinators, stopped) = (self.keys.clone(), self.coordinators.clone(), stop.clone());
        let may_roam = !self.state.on_coordinator;
        let is_roaming = move || may_roam && keys.role() == Some(MachineRole::Laptop);
        tasks.spawn(async move {
            stopped.run_until_cancelled(coordinators.follow_addresses(is_roaming)).await;
        });
        let (given, configured) = (GivenAddresses::in_state(&config.state), config.coordinators.clone());
        tasks.spawn(self.coordinators.clone().follow_given(given, configured, stop.clone()));
        tasks.spawn(self.coordinators.clone().follow_forgotten_removals(self.stop_writers.clone()));
        if !self.state.on_coordinator {
            let socket = config.state_folder().admin_socket();
            tasks.spawn(admin_proxy::serve(socket, self.coordinators.clone(), own, stop.clone()));
        }
        let coordinators = self.coordinators.clone();
        let is_connected = move || coordinators.any();
        tasks.spawn(self.instructed.clone().run(is_connected, stop.clone()));
    }
}

async fn notice_sleep(coordinators: Coordinators, stopped: CancellationToken) {
    let mut watch = SleepWatch::default();
    loop {
        tokio::select! {
            slept = pomona_clocks::next_wake(&mut watch) => {
                tracing::info!(seconds = slept.as_secs(), "the machine slept");
                coordinators.woke(slept);
            }
            () = stopped.cancelled() => return,
        }
    }
}

/// Finds coordinators and other nodes on the LAN, and announces this node if it serves weights there.
fn discover(
    config: &Config,
    cluster: ClusterId,
    (id, port): (NodeId, u16),
    coordinators: &Coordinators,
    neighbours: &Neighbours,
) -> Option<Discovery> {
    if !config.mdns {
        return None;
    }
    let own = Announcement { cluster, peer: PeerId::Node(id), port };
    let own = (!config.node_quic.ip().is_loopback()).then_some(own);
    let sessions = coordinators.clone();
    let (coordinators, neighbours) = (coordinators.clone(), neighbours.clone());
    let found = move |sighting: Sighting| match sighting.peer {
        PeerId::Coordinator(number) => coordinators.hint(number, sighting.address),
        PeerId::Node(node) => neighbours.hint(node, sighting.address),
    };
    Discovery::start_searching(cluster, own, move || !sessions.any(), found)
        .inspect_err(|error| tracing::warn!(%error, "mDNS discovery is unavailable"))
        .ok()
}

fn supervisor_setup(
    config: &Config,
    state: &LocalState,
    keys: &Keys,
    disk_cache: &Keeper,
) -> Result<Setup, NodeError> {
    Ok(Setup {
        node: state.id,
        program: engine_program(config)?,
        knobs: config.knobs.clone(),
        automatic_kv_budget: config.automatic_kv_budget,
        ignores_selftest: config.ignore_selftest,
        paces_agents: config.laptop.pace_agents,
        free_after_minutes: config.laptop.free_after_minutes,
        keys: keys.clone(),
        features: Features::new(config, disk_cache.settings()),
        models: ModelSettings::new(config),
        slos: config.slos.clone(),
        timeouts: config.timeouts,
        probe_script: config.probe_script.clone(),
        folder: state.folder.clone(),
    })
}

fn engine_program(config: &Config) -> Result<EngineProgram, NodeError> {
    match &config.engine {
        EngineKind::None => Ok(EngineProgram::None),
        EngineKind::Echo { step_ms } => Ok(EngineProgram::Echo { step_ms: *step_ms }),
        EngineKind::Mlx => match engine_path(config) {
            Some(path) => Ok(EngineProgram::Mlx(path)),
            None => Err(NodeError::NoEngine),
        },
    }
}

fn open_blobs(config: &Config) -> Result<BlobFolder, NodeError> {
    let path = config.state_folder().node_blobs();
    BlobFolder::open(&path, pomona_probe::disk_free).map_err(state_error(&path))
}

fn open_keys(
    config: &Config,
    folder: &Path,
    cluster: Option<ClusterId>,
    instance: u64,
) -> Result<Keys, NodeError> {
    let address = config.node_http;
    let access = Access::new(config.needs_keys(address), instance)
        .with_origins(&config.origins)
        .with_shown_schemas(config.schema_in_prompt)
        .with_proxies_need_keys(config.proxies_need_keys)
        .with_metrics_keys(config.metrics_keys.as_deref());
    let keys = Keys::open(folder, access, cluster).map_err(state_error(folder))?;
    if !address.ip().is_loopback() && keys.is_empty() {
        tracing::warn!(%address, "/v1 admits no client until there is an API key: `pomona key create NAME`");
    }
    Ok(keys)
}
