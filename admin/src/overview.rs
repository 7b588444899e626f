//! What the page polls every second. The status has whole reports with histograms, which are many times as large.

use std::collections::BTreeMap;
use std::net::IpAddr;

use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::{ModelProgress, NodeReport, Thermal};
use pomona_common::protocol::prefill::RunningPrefill;
use pomona_common::{Bytes, Class, MachineRole, ModelName, NodeId, Percent, ShedLevel, Watts};
use pomona_decide::{Availability, Lease, Presence};
use serde::{Deserialize, Serialize};

use crate::node_state::{NodeState, Stalled};
use crate::status::NodeStatus;
use crate::{Access, Endpoint, Route};

/// A summary of each node, the running answers, and the latest migrated requests.
pub const OVERVIEW: Endpoint<(), Overview> = Endpoint::get("/admin/v1/overview", Access::Member);
/// The latest changes of shed levels, newest first.
pub const SHEDDING: Endpoint<(), Vec<ShedStep>> = Endpoint::get("/admin/v1/shedding", Access::Member);
/// When Macs joined, were drained, were lost, returned or were removed, newest first.
pub const PRESENCE: Endpoint<(), Vec<PresenceEvent>> = Endpoint::get("/admin/v1/presence", Access::Member);

pub(crate) const ROUTES: &[Route] = &[OVERVIEW.route, SHEDDING.route, PRESENCE.route];

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Overview {
    /// Newest first.
    pub moves: Vec<Migration>,
    /// The busiest first.
    pub flows: Vec<Flow>,
    pub nodes: Vec<NodeOverview>,
    /// Names of recently removed nodes, which the latest requests may still mention.
    pub former: BTreeMap<NodeId, String>,
}

/// Answers that run now. Local ones have the same node at both ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The node whose endpoint the client called; `None` for a coordinator's endpoint and for batch jobs.
    pub from: Option<NodeId>,
    /// The node that generates them.
    pub to: NodeId,
    pub class: Class,
    pub requests: u32,
}

/// A running request that moved between nodes through this coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    pub number: u64,
    pub at_s: u64,
    pub class: Class,
    pub from: NodeId,
    pub to: NodeId,
    /// Tokens generated before the move.
    pub tokens: usize,
    /// The state of the former node that explains the move, such as "was hot".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShedStep {
    pub at_s: u64,
    /// Name of the node.
    pub name: String,
    pub level: ShedLevel,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PresenceEvent {
    pub at_s: u64,
    /// Name of the node.
    pub name: String,
    pub change: PresenceChange,
    /// May be empty.
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PresenceChange {
    Joined,
    Drained,
    Reopened,
    Lost,
    Returned,
    Removed,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeOverview {
    pub id: NodeId,
    pub name: String,
    pub role: MachineRole,
    pub joined_s: u64,
    pub approved: bool,
    pub presence: Presence,
    /// As [`NodeStatus::stopped`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// As [`NodeStatus::declines`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declines: bool,
    /// The number of the coordinator on its machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coordinator: Option<u64>,
    pub availability: Availability,
    pub lease: Option<Lease>,
    pub shed: Option<ShedSummary>,
    pub progress: Option<Vec<ModelProgress>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prefills: Vec<RunningPrefill>,
    pub stalled: Option<Stalled>,
    pub comfort_watts: Option<Watts>,
    /// `None` while it is not connected, like its address.
    pub version: Option<String>,
    pub address: Option<IpAddr>,
    pub report: Option<Readings>,
    pub state: Option<NodeState>,
    pub state_reason: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShedSummary {
    pub level: ShedLevel,
    pub since_s: u64,
    pub reason: String,
}

/// The part of a node's report that the page draws.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Readings {
    pub at_ms: u64,
    pub chip: String,
    pub watts: Option<Watts>,
    pub power_source: String,
    pub supply: Option<Supply>,
    pub battery: Option<Percent>,
    pub thermal: Option<Thermal>,
    pub memory_total: Option<Bytes>,
    pub memory_available: Option<Bytes>,
    pub swap: Option<Bytes>,
    pub blocked: Option<String>,
    /// Free space on the disk that holds the node's models.
    pub disk_free: Option<Bytes>,
    /// Number of loaded models.
    pub models: usize,
    #[serde(default)]
    pub loaded: Vec<ModelName>,
    pub slots: Option<u32>,
    pub classes: Vec<ClassLoad>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassLoad {
    pub class: Class,
    pub running: u32,
    pub waiting: u32,
    /// Tokens emitted since the engine started.
    pub tokens: u64,
}

impl NodeOverview {
    pub fn new(node: NodeStatus, progress: Option<Vec<ModelProgress>>, coordinator: Option<u64>) -> Self {
        let shed = node.shed.map(|shed| ShedSummary {
            level: shed.shedding.shed_level,
            since_s: shed.since_s,
            reason: shed.reason,
        });
        let disk_free = node.disk_free_bytes.map(Bytes);
        Self {
            id: node.id,
            name: node.name,
            role: node.role,
            joined_s: node.joined_s,
            approved: node.approved,
            presence: node.presence,
            stopped: node.stopped,
            declines: node.declines,
            coordinator,
            availability: node.availability,
            lease: node.lease,
            shed,
            progress,
            prefills: node.prefills,
            stalled: node.stalled,
            comfort_watts: node.comfort_watts,
            version: node.version,
            address: node.address.map(|address| address.ip().to_canonical()),
            report: node.report.map(|report| Readings::new(&report, disk_free)),
            state: node.state,
            state_reason: node.state_reason,
        }
    }
}

impl Readings {
    fn new(report: &NodeReport, disk_free: Option<Bytes>) -> Self {
        let (machine, engine) = (&report.machine, report.engine.as_ref());
        let classes = report.engine.iter().flat_map(|engine| &engine.classes);
        let classes = classes.map(|(class, counts)| ClassLoad {
            class: *class,
            running: counts.running,
            waiting: counts.waiting,
            tokens: counts.tokens,
        });
        Self {
            at_ms: report.wall_ms,
            chip: machine.chip.clone(),
            watts: machine.power.value(),
            power_source: machine.power_source.clone(),
            supply: machine.conditions.supply.value(),
            battery: machine.conditions.battery.value(),
            thermal: machine.thermal.value(),
            memory_total: machine.memory_total.value(),
            memory_available: machine.memory_available.value(),
            swap: machine.swap_used.value(),
            blocked: report.blocked.clone(),
            disk_free,
            models: engine.map_or(0, |engine| engine.models.len()),
            loaded: engine.map_or_else(Vec::new, |engine| engine.models.keys().cloned().collect()),
            slots: engine.map(|engine| engine.knobs.total_slots),
            classes: classes.collect(),
        }
    }
}
