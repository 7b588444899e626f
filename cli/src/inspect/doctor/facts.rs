//! What is known about a machine.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use pomona_admin::network_check::NetworkCheck;
use pomona_admin::status::{NodeStatus, Status};
use pomona_common::machine::tuning::TuningRecord;
use pomona_common::{ModelName, NodeId};
use pomona_coordinator::LostState;
use pomona_link::coordinator_credentials::RemovalState;
use pomona_node::device_record::DeviceRecord;
use pomona_node::engine_check::Outcome;
use pomona_store::links::DanglingLink;

use crate::host::start::Setup;
use crate::inspect::status::is_one_machine;

pub(super) const NODE_PORT: &str = "node's HTTP port";
pub(super) const COORDINATOR_PORT: &str = "coordinator's HTTP port";

/// Why a coordinator's address gives no session.
#[derive(Debug, Clone)]
pub(super) struct Unreached {
    pub(super) why: String,
    pub(super) clocks_differ: bool,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    pub(super) macos: bool,
    pub(super) state: PathBuf,
    /// Permissions of the state folder; `None` while there is none.
    pub(super) state_mode: Option<u32>,
    /// Free bytes on the disk with the state.
    pub(super) disk_free: Option<u64>,
    /// What the engine says; `None` when none is wanted.
    pub(super) engine: Option<Result<String, String>>,
    /// Result of the short self-test; `None` until the node has started this build of the engine.
    pub(super) selftest: Option<Outcome>,
    pub(super) device_failure: Option<DeviceRecord>,
    pub(super) tuning: Vec<TuningRecord>,
    pub(super) model_problems: Vec<ModelProblem>,
    /// Warnings about misspelt variables.
    pub(super) unknown_variables: Vec<String>,
    pub(super) dangling_links: Vec<DanglingLink>,
    pub(super) version_problems: Vec<VersionProblem>,
    /// Inference servers that no node has adopted: probable program, and URL.
    pub(super) servers: Vec<(&'static str, String)>,
    pub(super) ports: Vec<(&'static str, SocketAddr, Port)>,
    /// The endpoints' certificate, or why there is none; `None` without TLS.
    pub(super) tls: Option<Result<Certificate, String>>,
    pub(super) is_coordinator: bool,
    pub(super) removal: RemovalState,
    pub(super) has_unfinished_update: bool,
    pub(super) has_unfinished_restore: bool,
    /// Where the coordinator's last start found the one that it is a copy of.
    pub(super) original_coordinator: Option<SocketAddr>,
    pub(super) lost_state: Option<LostState>,
    pub(super) setup: Setup,
    pub(super) is_laptop: bool,
    /// Minutes after which the machine sleeps, where it does so by itself.
    pub(super) sleep_minutes: Option<u32>,
    pub(super) sleep_prevention: SleepPrevention,
    /// Whether the coordinator's QUIC port is for this machine only.
    pub(super) listens_on_loopback: bool,
    /// The node that this machine joined as.
    pub(super) node: Option<NodeId>,
    pub(super) expired: bool,
    /// Why its membership cannot be read, if so.
    pub(super) damaged: Option<String>,
    /// Coordinators that it knows, with the round trip or why they are not reached.
    pub(super) coordinators: Vec<(SocketAddr, Result<Duration, Unreached>)>,
    /// Whether every coordinator answers at one of those addresses.
    pub(super) reaches_all: bool,
    /// Where its node waits for coordinators to dial. Such a machine probes none.
    pub(super) dial_back: Option<SocketAddr>,
    /// Coordinators seen over mDNS; `None` without discovery.
    pub(super) sightings: Option<Vec<u64>>,
    /// Why the system refuses to send multicast.
    pub(super) multicast_error: Option<String>,
    pub(super) mdns: bool,
    /// The running Pomona's check of its own sends.
    pub(super) network: Option<NetworkCheck>,
    /// Connections that the system queues, where a coordinator serves clients on the LAN.
    pub(super) listen_backlog: Option<u32>,
    /// Files of Pomona's services.
    pub(super) services: Vec<PathBuf>,
    /// The cluster's status, or why the admin socket gave none; `None` if there is no source to ask.
    pub(super) status: Option<Result<Status, String>>,
    /// Whether `status` failed at this machine's own process, as opposed to a coordinator elsewhere.
    pub(super) is_unresponsive: bool,
    /// This machine's node as the cluster lists it, or else as it knows itself.
    pub(super) own: Option<NodeStatus>,
    pub(super) is_on_terminal: bool,
}

impl Facts {
    /// Whether to leave out the warnings that matter only to other machines. Scripts get them, as they did in releases.
    pub(super) fn is_single_mac(&self) -> bool {
        let serves_others = self.ports.iter().any(|(_, address, _)| !address.ip().is_loopback());
        let is_whole_cluster = self.is_coordinator && self.status.iter().flatten().any(is_one_machine);
        self.is_on_terminal && is_whole_cluster && !serves_others
    }

    /// Whether this machine is a node without a coordinator.
    pub(super) fn is_plain_node(&self) -> bool {
        self.node.is_some() && !self.is_coordinator
    }
}

/// A setting under `[models]` that has no effect on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ModelProblem {
    NotStored(ModelName),
    IgnoresKvBits(ModelName),
    DraftNotStored { model: ModelName, draft: ModelName },
    CannotDraft { model: ModelName, draft: ModelName },
}

/// A version in this machine's store that is not the one in service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VersionProblem {
    Differs(ModelName),
    Waits(ModelName),
    /// With the name of the team that keeps it out of the catalogue.
    StaysLocal(ModelName, String),
}

/// The certificate of the HTTP endpoints.
#[derive(Debug, Clone)]
pub(super) struct Certificate {
    pub(super) hosts: Vec<String>,
    /// Time until it expires; `None` if this machine issues its own.
    pub(super) left: Option<Duration>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum SleepPrevention {
    #[default]
    Works,
    /// By `node.keep_awake`.
    Off,
    OnBattery,
    /// macOS lists no assertion for the running Pomona.
    Fails,
}

/// State of a local TCP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    Free,
    /// Pomona listens on the port.
    Ours,
    /// Pomona runs with the port, and has answered no probe.
    Stalled,
    /// Another program listens on the port.
    Taken,
}
