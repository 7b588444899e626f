//! Recovery without a majority of the coordinators.

use std::cmp::Reverse;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use pomona_cluster_config::Config;
use pomona_decide::{AuditRecord, Audited, ClusterState, Command};
use pomona_link::coordinator_credentials::{self, RemovalState};
use pomona_link::{Authority, CloseCode, Endpoint, Purpose, Role, Session};
use pomona_raft::LogEnd;
use tokio::time::{Instant, sleep, timeout};

use crate::admin::audit::record_of;
use crate::coordinators::raft_link;
use crate::databases;
use crate::error::{CoordinatorError, state_error};
use crate::membership::authority::{FOUNDER, authority_folder};
use crate::membership::{backup_grants, epoch};

/// A coordinator that has not answered a dial by then counts as lost.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The stopped coordinator may have led until a moment ago, so the others get the time for an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Numbers that a recovery gives up at least, also if the machine's clock is far behind.
const MIN_SKIPPED_NUMBERS: u64 = 100;

/// A running coordinator beside which a recovery would make a second cluster, or lose changes. Ordered with the
/// most telling first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecoveryObstacle {
    /// The stopped coordinator is a copy of it.
    Original,
    HasRemovedThis,
    HasQuorum,
    HasNewerLog {
        end: Reverse<LogEnd>,
        number: u64,
    },
    /// The coordinator is connected, but does not say where its log ends.
    HasUnknownLog,
}

/// This machine's stopped coordinator, with whole databases.
pub struct Survivor {
    pub number: u64,
    pub state: ClusterState,
    log_end: LogEnd,
}

impl Survivor {
    /// # Errors
    /// The coordinator runs, has never had a cluster's state, or has lost it.
    pub fn read(config: &Config) -> Result<Self, CoordinatorError> {
        let folder = config.state_folder();
        if !databases::has_run(&folder)? {
            return Err(CoordinatorError::NothingToRecover);
        }

        let log_end = pomona_raft::stored_log_end(&folder.coordinator());
        let log_end = log_end.map_err(|error| databases::explain(&folder, error))?;
        let (number, state) = stored_state(config)?;
        state.cluster.ok_or(CoordinatorError::NothingToRecover)?;
        Ok(Self { number, state, log_end })
    }
}

/// Asks the coordinators that this machine's stopped one knows.
pub async fn find_obstacle(config: &Config, survivor: &Survivor) -> Option<(SocketAddr, RecoveryObstacle)> {
    let (own, state) = (survivor.number, &survivor.state);

    // First, because the others would take a probe under the original's number for the original.
    if let Some(address) = state.coordinators.get(&own).and_then(|record| record.address)
        && let Some(probe) = Probe::dial(config, own, address).await
    {
        let is_original = probe.peer == own;
        probe.close().await;
        if is_original {
            return Some((address, RecoveryObstacle::Original));
        }
    }

    ask_peers(config, own, state, async |probe| {
        let deadline = Instant::now() + QUORUM_TIMEOUT;
        while probe.peer != own && probe.session.is_open() && Instant::now() < deadline {
            if raft_link::has_quorum(&probe.session).await {
                return Some(RecoveryObstacle::HasQuorum);
            }
            sleep(QUORUM_POLL_INTERVAL).await;
        }

        match probe.session.close_code() {
            _ if probe.peer == own => Some(RecoveryObstacle::Original),
            Some(CloseCode::RemovedCoordinator) => Some(RecoveryObstacle::HasRemovedThis),
            _ => match raft_link::ask_log(&probe.session).await.map(|log| log.end()) {
                Some(end) if end <= survivor.log_end => None,
                Some(end) => Some(RecoveryObstacle::HasNewerLog { end: Reverse(end), number: probe.peer }),
                None => probe.session.is_open().then_some(RecoveryObstacle::HasUnknownLog),
            },
        }
    })
    .await
    .into_iter()
    .min_by_key(|(_, obstacle)| *obstacle)
}

/// Whether the coordinator at this address refuses this machine's stopped one as removed.
pub async fn is_known_as_removed(config: &Config, own: u64, address: SocketAddr) -> bool {
    let Some(probe) = Probe::dial(config, own, address).await else {
        return false;
    };

    let _ = timeout(QUORUM_TIMEOUT, probe.session.ended()).await;
    let is_removed = probe.session.close_code() == Some(CloseCode::RemovedCoordinator);
    probe.close().await;
    is_removed
}

/// Whether a coordinator answers, and none has `own` in its membership, which a coordinator enters at its first start.
pub(crate) async fn has_never_been_member(config: &Config, own: u64) -> bool {
    let has_member = async |probe: &Probe| Some(raft_link::ask_log(&probe.session).await?.has_member(own));
    let answers = ask_peers(config, own, &ClusterState::default(), has_member).await;

    !answers.is_empty() && answers.iter().all(|(_, has_member)| !has_member)
}

/// The address of a coordinator that serves, and still counts this machine's stopped one as a member.
pub async fn find_serving_peer(config: &Config, own: u64, state: &ClusterState) -> Option<SocketAddr> {
    let serves = async |probe: &Probe| {
        raft_link::ask_removal(&probe.session).await.filter(|removal| *removal == RemovalState::Member)
    };
    ask_peers(config, own, state, serves).await.first().map(|(address, _)| *address)
}

/// The findings at all known coordinators that `state` has not removed.
async fn ask_peers<T>(
    config: &Config,
    own: u64,
    state: &ClusterState,
    ask: impl AsyncFn(&Probe) -> Option<T>,
) -> Vec<(SocketAddr, T)> {
    let mut addresses =
        coordinator_credentials::read_coordinators(&authority_folder(config)).unwrap_or_default();
    addresses.extend(state.coordinator_addresses().into_iter().map(|(_, address)| address));
    addresses.sort_unstable();
    addresses.dedup();

    let finding = async |address| {
        let probe = Probe::dial(config, own, address).await?;
        let found = if state.has_removed_coordinator(probe.peer) { None } else { ask(&probe).await };
        probe.close().await;
        Some((address, found?))
    };
    join_all(addresses.into_iter().map(finding)).await.into_iter().flatten().collect()
}

/// A session under the stopped coordinator's number, which answers no calls.
struct Probe {
    endpoint: Endpoint,
    session: Session,
    peer: u64,
}

impl Probe {
    async fn dial(config: &Config, own: u64, address: SocketAddr) -> Option<Self> {
        let identity = Authority::open(&authority_folder(config)).ok()?.issue(Role::Coordinator(own)).ok()?;
        let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let local = SocketAddr::new(if address.ip().is_loopback() { address.ip() } else { any }, 0);

        let endpoint = Endpoint::client(local, identity).ok()?;
        let session = timeout(DIAL_TIMEOUT, endpoint.dial(address, Purpose::Raft)).await.ok()?.ok()?;
        Some(Self { peer: session.peer().role.coordinator()?, endpoint, session })
    }

    async fn close(self) {
        self.session.close("it was only a probe");
        self.endpoint.close().await;
    }
}

/// What a recovery has ended.
#[derive(Debug, Default)]
pub struct Recovery {
    /// The numbers of the removed coordinators.
    pub lost: Vec<u64>,
    /// The names of the keys whose old secret no longer works.
    pub ended_graces: Vec<String>,
    /// For each ended grant of an operator, the command that gives it back.
    pub ended_grants: Vec<String>,
}

/// Makes this machine's stopped coordinator the only one. After `pomona restore` it also ends every grace and grant,
/// since the backup cannot know which of them were withdrawn later.
///
/// # Errors
/// It runs, or its files cannot be read or written.
pub fn recover(config: &Config, by: &str) -> Result<Recovery, CoordinatorError> {
    let number = coordinator_credentials::read_number(&authority_folder(config))?.unwrap_or(FOUNDER);
    let marker = config.state_folder().from_backup_marker();
    let is_from_backup = marker.try_exists().map_err(state_error(&marker))?;
    let mut recovery = Recovery::default();
    pomona_raft::recover(&config.state_folder().coordinator(), number, |state| {
        recovery.lost.extend(state.coordinators.keys().filter(|other| **other != number));
        let remove = |other: &u64| {
            let command = Command::RetireCoordinator { number: *other, heir: state.node_beside(*other) };
            let record = record_of(state, &command, by);
            Command::Audited(Box::new(Audited { record, command }))
        };
        let now_s = pomona_clocks::wall_s();
        // Coordinators may have joined since this state, as after the restore of a backup.
        let last = epoch::last_number_before(now_s).max(state.last_coordinator + MIN_SKIPPED_NUMBERS);
        // The epoch is first: members compare their lists with the end of the last one, which each command moves.
        let mut commands = vec![Command::BeginEpoch { now_s }];
        commands.extend(recovery.lost.iter().map(remove));
        commands.push(Command::SkipCoordinatorNumbers { last });
        if is_from_backup {
            recovery.ended_grants = backup_grants::remedies(state);
            commands.extend(backup_grants::revocations(state, by, now_s));
            recovery.ended_graces = state.end_graces(now_s);
            commands.extend(recovery.ended_graces.iter().map(|key| record_of_ended_grace(key, by, now_s)));
        }
        commands
    })?;

    if is_from_backup {
        std::fs::remove_file(&marker).map_err(state_error(&marker))?;
    }
    coordinator_credentials::write_removal_notice(&authority_folder(config), None)?;
    Ok(recovery)
}

fn record_of_ended_grace(key: &str, by: &str, at_s: u64) -> Command {
    let (action, detail) =
        ("key.change".to_owned(), "restored from a backup: its old secret ends".to_owned());
    let record = AuditRecord { by: by.to_owned(), action, subject: key.to_owned(), detail, at_s };
    Command::Audited(Box::new(Audited { record, command: Command::NoOp }))
}

/// The number of this machine's stopped coordinator, and the state that it has applied.
///
/// # Errors
/// It runs, or its files cannot be read.
pub fn stored_state(config: &Config) -> Result<(u64, ClusterState), CoordinatorError> {
    let number = coordinator_credentials::read_number(&authority_folder(config))?.unwrap_or(FOUNDER);
    let folder = config.state_folder();
    let state = pomona_raft::stored_state(&folder.coordinator());
    Ok((number, state.map_err(|error| databases::explain(&folder, error))?))
}
