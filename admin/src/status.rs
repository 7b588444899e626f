//! The status of the cluster: coordinators, nodes with their whole reports, models, and readiness.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::gate_counters::Speeds;
use pomona_common::machine::gpu_limits::GpuLimits;
use pomona_common::machine::report::{EngineReport, NodeReport};
use pomona_common::machine::speed::ModelSpeeds;
use pomona_common::policy::plan::NodeTarget;
use pomona_common::protocol::folder_problem::FolderProblem;
use pomona_common::protocol::illness::Symptom;
use pomona_common::protocol::prefill::RunningPrefill;
use pomona_common::protocol::selftest_problem::SelftestProblem;
use pomona_common::{
    ClusterId, HostPort, LengthRefusals, Line, MachineRole, ModelName, ModelRecord, ModelTask, NodeId, Watts,
};
use pomona_decide::{Availability, Lease, Presence, ShedRecord};
use serde::{Deserialize, Serialize};

use crate::coordinators::CoordinatorStatus;
use crate::gates::OpenGate;
use crate::node_state::{NodeState, Reason, Stalled, StateInputs, node_state};
use crate::placement::LastCopy;
use crate::problem::{Item, Topic};
use crate::readiness::UnavailableModel;
use crate::{Access, Endpoint, Route};

/// The cluster's status. A rented node gets only its own part.
pub const STATUS: Endpoint<(), Status> = Endpoint::get("/admin/v1/status", Access::AnyNode);

/// A node's status of itself, which needs no coordinator. Only the socket of a machine without one serves it, so it is
/// not among the cluster's routes.
pub const OWN_STATUS: Endpoint<(), Status> = Endpoint::get("/admin/v1/own-status", Access::Local);

pub(crate) const ROUTES: &[Route] = &[STATUS.route];

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// Version of the coordinator that answers.
    pub version: String,
    pub cluster: Option<ClusterId>,
    pub raft: RaftStatus,
    pub coordinators: Vec<CoordinatorStatus>,
    /// Id of the current plan.
    pub plan: u64,
    pub nodes: Vec<NodeStatus>,
    pub models: Vec<ModelStatus>,
    /// Models that are loaded on a connected node that serves the caller.
    pub loaded: Vec<ModelName>,
    /// Reasons why the cluster is not ready, those of `unavailable` included; empty when it is.
    pub not_ready: Vec<String>,
    pub unavailable: Vec<UnavailableModel>,
    /// Models that only departing nodes store.
    pub last_copies: Vec<LastCopy>,
    /// Whether this view has only the caller's own node: a rented machine's, or one without a coordinator.
    pub restricted: bool,
    /// `None` in a restricted view.
    pub team: Option<TeamEndpoint>,
    /// Models that refused a long input within a day, and do not cut such inputs.
    pub length_refusals: LengthRefusals,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub wrong_clocks: Vec<WrongClock>,
    /// Addresses of removed coordinators that still dial the one that answers, by their numbers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_but_running: BTreeMap<u64, SocketAddr>,
    /// The folder of the answering coordinator's ledger, while that is full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full_ledger: Option<String>,
    /// Models that a connected rented Mac does not get, because they are not public.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unpublished: Vec<ModelName>,
    /// Stored models that stay out of the catalogue, because their names lead to private models.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unlisted: Vec<UnlistedModel>,
    /// For operators, while requests are refused for lack of slots.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busiest_caller: Option<BusiestCaller>,
    /// Only from a leader with a quorum.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes_ahead: Vec<NodeAhead>,
    /// The problems with their remedies, the worst first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub attention: Vec<Item>,
}

/// A node of the team that has its API keys from a later state than the leader's, and so ignores the leader's.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeAhead {
    pub name: String,
    /// Seconds for which the leader has been behind it.
    pub for_s: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BusiestCaller {
    /// The name of its API key.
    pub key: Option<String>,
    /// For a caller without a key: the machine of the endpoint that it calls.
    pub machine: Option<String>,
    /// The caller's running and waiting requests, at the machines that refuse.
    pub requests: usize,
}

/// A clock that is off by more than the cluster tolerates. `by_s` is negative for one that is behind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum WrongClock {
    /// The clock of the machine that answers was set, and deletions wait for `left_s`.
    Jumped { name: String, by_s: i64, left_s: u64 },
    /// A node's clock, against that of the coordinator that answers.
    Differs { node: NodeId, name: String, by_s: i64 },
}

/// The coordinators' `/v1`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TeamEndpoint {
    /// The first of `urls`; `None` while all coordinators listen on loopback only.
    pub url: Option<String>,
    /// Base URLs of the connected coordinators that other machines reach, the answering one's first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub urls: Vec<String>,
    /// Whether a new coordinator opens its endpoint too, unless it is a laptop.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_passed_on: bool,
    /// Names of the coordinators that are unreachable, so that their endpoints are unknown.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unknown_on: Vec<String>,
    /// The coordinators of `unknown_on` whose endpoint was last known to be open, with its URL.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub down: BTreeMap<String, String>,
    /// Whether the cluster has an API key.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_keys: bool,
}

/// Raft state of the coordinator that answers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RaftStatus {
    pub number: u64,
    pub term: u64,
    /// Index of the last applied log entry.
    pub applied: u64,
    pub leader: Option<u64>,
    pub leads: bool,
    pub member: bool,
    /// Why it has stopped writing, if it has.
    pub stopped: Option<String>,
    /// The coordinator that has told it of its removal, while an operator has not confirmed that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed_by: Option<u64>,
}

/// A node. Fields from its session are `None` while it is not connected.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub id: NodeId,
    pub name: String,
    pub role: MachineRole,
    pub joined_s: u64,
    pub approved: bool,
    /// Fingerprint of its key.
    pub key: Option<String>,
    /// The fingerprint as words, for comparison by a person.
    pub words: Option<String>,
    pub connected: bool,
    /// Whether it was told to stop. Its `state` is then `lost` or `away`, as scripts know it from releases.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Whether the machine dials, but its Pomona is too old to get a session.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// Whether its owner declines other people's requests now. Its `state` is that of its work for the owner.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declines: bool,
    pub connected_s: Option<u64>,
    pub version: Option<String>,
    pub report_age_ms: Option<u64>,
    pub report: Option<Arc<NodeReport>>,
    pub capacity: Option<Arc<NodeCapacity>>,
    pub target: Option<NodeTarget>,
    pub kills_s: Vec<u64>,
    pub availability: Availability,
    pub presence: Presence,
    pub line: Option<Line>,
    pub round_trip_ms: Option<f64>,
    pub address: Option<SocketAddr>,
    /// Where coordinators dial it while it has no session, if they do.
    pub dial_address: Option<HostPort>,
    pub disk_free_bytes: Option<u64>,
    pub slept_ms: Option<u64>,
    pub lease: Option<Lease>,
    #[serde(rename = "relieved")]
    pub shed: Option<ShedRecord>,
    #[serde(rename = "standing")]
    pub stalled: Option<Stalled>,
    #[serde(rename = "standing_s")]
    pub stalled_s: Option<u64>,
    pub speeds: Option<Speeds>,
    /// What its engine has measured of its loaded models.
    #[serde(default)]
    pub model_speeds: ModelSpeeds,
    /// The prefills that have run for a second or more.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prefills: Vec<RunningPrefill>,
    /// Numbers of the requests that wait there for models which are not loaded.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parked: BTreeMap<ModelName, u32>,
    /// The models that its engine is loading.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loading: Vec<ModelName>,
    /// The models that count as loaded there, but whose memory is freed until their next request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dormant: Vec<ModelName>,
    /// Why it cannot use the folder of its models.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder_problem: Option<FolderProblem>,
    /// The models that it stores and cannot read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreadable: Vec<ModelName>,
    /// The models with which it answers in a version that an update has replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_versions: Vec<ModelName>,
    /// Why it cannot save the API keys, so that a restart would undo their withdrawal there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys_save_error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selftest_problem: Option<SelftestProblem>,
    /// The port of its endpoint, while that serves plain HTTP to the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plain_http_port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub illness: Option<Symptom>,
    /// The limits that it keeps for some time after failures of its GPU.
    #[serde(default, skip_serializing_if = "GpuLimits::is_empty")]
    pub gpu_limits: GpuLimits,
    /// The node's gates that are not clear.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gates: Vec<OpenGate>,
    /// The node's power budget.
    pub comfort_watts: Option<Watts>,
    pub state: Option<NodeState>,
    pub state_reason: Option<String>,
}

/// A model of the catalogue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelStatus {
    #[serde(flatten)]
    pub record: ModelRecord,
    /// `None` for an adopted server's model.
    pub task: Option<ModelTask>,
    pub trained_context: Option<u32>,
    /// Largest usable context on any node that serves the caller; `None` until a node reports one.
    pub usable_context: Option<u32>,
    /// The `system_fingerprint` of its answers; `None` for an adopted server's model, and until a holder reports it.
    pub fingerprint: Option<String>,
    /// Whether the coordinator knows that rented Macs may get it without an operator's pull.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_public: bool,
}

/// A stored model whose name leads to a private model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlistedModel {
    pub model: ModelName,
    /// The name of the node that stores it.
    pub node: String,
    pub private_model: ModelName,
}

impl Status {
    pub fn node(&self, id: NodeId) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub fn model(&self, name: &str) -> Option<&ModelStatus> {
        self.models.iter().find(|model| model.record.name.as_str() == name)
    }

    /// Whether the coordinator that answers is no longer part of the cluster, so that the rest is out of date.
    pub fn is_of_removed_coordinator(&self) -> bool {
        // A node's own status has the number 0.
        self.raft.number > 0 && !self.raft.member
    }

    /// Whether the coordinator that answers was removed or is a duplicate. Nodes have no sessions with it then.
    pub fn is_of_suspended_coordinator(&self) -> bool {
        self.is_of_removed_coordinator() || self.coordinators.iter().any(|one| one.duplicate.is_some())
    }

    /// Whether the cluster lacks nothing but its first model.
    pub fn is_fresh(&self) -> bool {
        let is_connected = self.nodes.iter().any(|node| node.connected);
        is_connected && self.models.is_empty() && self.unavailable.is_empty()
    }

    /// The view of a rented machine: its own node and the models placed on it.
    pub fn restricted_to(self, id: NodeId) -> Self {
        let mut own = self.nodes.into_iter().find(|node| node.id == id);
        if let Some(node) = &mut own {
            // Reasons of placement name other nodes and their models.
            let reasons = node.target.iter_mut().flat_map(|target| target.models.values_mut());
            reasons.for_each(String::clear);
            node.derive_state();
        }
        let mut attention = self.attention;
        attention.retain(|item| item.topic == Topic::Lease && item.node == Some(id));
        let mut wrong_clocks = self.wrong_clocks;
        wrong_clocks.retain(|clock| matches!(clock, WrongClock::Differs { node, .. } if *node == id));
        let models = self.models.into_iter().filter_map(|model| {
            let (node, name) = (own.as_ref()?, &model.record.name);
            let is_planned = node.target.iter().any(|target| target.models.contains_key(name));
            let usable_context = node.context(name);
            (is_planned || node.has_loaded(name)).then_some(ModelStatus { usable_context, ..model })
        });
        let models = models.collect();
        let engine = own.as_ref().and_then(NodeStatus::engine);
        let loaded: Vec<_> = engine.into_iter().flat_map(|engine| engine.models.keys().cloned()).collect();
        let not_ready = loaded.is_empty().then(|| "no model is loaded on this machine".to_owned());
        Self {
            version: self.version,
            cluster: self.cluster,
            raft: self.raft,
            coordinators: Vec::new(),
            plan: self.plan,
            nodes: Vec::from_iter(own),
            models,
            loaded,
            not_ready: Vec::from_iter(not_ready),
            unavailable: Vec::new(),
            last_copies: Vec::new(),
            restricted: true,
            team: None,
            length_refusals: LengthRefusals::default(),
            wrong_clocks,
            attention,
            removed_but_running: BTreeMap::new(),
            full_ledger: None,
            unpublished: Vec::new(),
            unlisted: Vec::new(),
            busiest_caller: None,
            nodes_ahead: Vec::new(),
        }
    }
}

impl NodeStatus {
    /// A running node as it knows itself, without the facts that only a coordinator has.
    pub fn without_session(id: NodeId, name: String, role: MachineRole) -> Self {
        Self {
            id,
            name,
            role,
            joined_s: 0,
            approved: true,
            key: None,
            words: None,
            connected: false,
            stopped: false,
            refused: false,
            declines: false,
            connected_s: None,
            version: None,
            report_age_ms: None,
            report: None,
            capacity: None,
            target: None,
            kills_s: Vec::new(),
            availability: Availability::Open,
            presence: Presence::Here,
            line: None,
            round_trip_ms: None,
            address: None,
            dial_address: None,
            disk_free_bytes: None,
            slept_ms: None,
            lease: None,
            shed: None,
            stalled: None,
            stalled_s: None,
            speeds: None,
            model_speeds: ModelSpeeds::new(),
            prefills: Vec::new(),
            parked: BTreeMap::new(),
            loading: Vec::new(),
            dormant: Vec::new(),
            folder_problem: None,
            unreadable: Vec::new(),
            old_versions: Vec::new(),
            keys_save_error: None,
            selftest_problem: None,
            plain_http_port: None,
            illness: None,
            gpu_limits: GpuLimits::default(),
            gates: Vec::new(),
            comfort_watts: None,
            state: None,
            state_reason: None,
        }
    }

    pub fn state(&self) -> NodeState {
        self.state.unwrap_or_else(|| node_state(self.facts()).0)
    }

    /// The state as people are shown it.
    pub fn state_name(&self) -> String {
        match self.state() {
            NodeState::Lost | NodeState::Away if self.refused => "refused".to_owned(),
            NodeState::Lost | NodeState::Away if self.stopped => "stopped".to_owned(),
            NodeState::Working | NodeState::Idle if self.declines => "declining".to_owned(),
            state => state.to_string(),
        }
    }

    pub fn state_reason(&self) -> String {
        self.state_reason.clone().unwrap_or_else(|| node_state(self.facts()).1.to_string())
    }

    /// [`NodeStatus::state_reason`] in its parts.
    pub(crate) fn reason(&self) -> Reason {
        let (_, derived) = node_state(self.facts());
        match &self.state_reason {
            // The coordinator knows more than the facts, or is of another version.
            Some(sent) if *sent != derived.to_string() => Reason::parse(self.state(), sent),
            _ => derived,
        }
    }

    /// Sets the state and its reason from the other fields.
    pub fn derive_state(&mut self) {
        let (state, reason) = node_state(self.facts());
        self.state = Some(state);
        self.state_reason = Some(reason.to_string());
    }

    pub fn engine(&self) -> Option<&EngineReport> {
        self.report.as_ref()?.engine.as_ref()
    }

    pub fn has_loaded(&self, model: &ModelName) -> bool {
        self.engine().is_some_and(|engine| engine.models.contains_key(model))
    }

    /// Usable context of a loaded model on this node, in tokens.
    pub fn context(&self, model: &ModelName) -> Option<u32> {
        self.capacity.as_ref()?.context(model)
    }

    /// Describes its paused batch work: how much, for how long, why, and what happens next.
    pub fn stalled_line(&self) -> Option<String> {
        let stalled = self.stalled.as_ref()?;
        Some(format!(
            "{}: {} been paused for {} s: {}; {}",
            self.name,
            stalled.subject(),
            self.stalled_s.unwrap_or_default(),
            stalled.reason,
            stalled.next
        ))
    }

    fn facts(&self) -> StateInputs<'_> {
        StateInputs {
            name: &self.name,
            approved: self.approved,
            presence: self.presence,
            stopped: self.stopped,
            refused: self.refused,
            declines: self.declines,
            planned: self.target.as_ref().map(|target| target.models.len()),
            availability: self.availability,
            lease: self.lease,
            stalled: self.stalled.as_ref(),
            shed: self.shed.as_ref(),
            power_budget: self.comfort_watts,
            report: self.report.as_deref(),
            illness: self.illness,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A disconnected node with only the required fields.
    fn node(bits: u128, name: &str, model: &str) -> Value {
        json!({
            "id": NodeId::from_bits(bits), "name": name, "role": "rented", "joined_s": 1, "approved": true,
            "connected": false, "kills_s": [], "availability": "Open", "presence": "lost",
            "target": { "generation": 1, "models": { model: "moved from studio" } },
        })
    }

    fn model(name: &str) -> Value {
        json!({
            "name": name, "digests": { "weights": "", "tokenizer": "", "template": "" }, "weight_bytes": 1,
            "dequantized_bytes": 1, "kv_bytes_per_token": 1, "context": 8192, "created_s": 1,
        })
    }

    fn status() -> Status {
        let nodes = [node(1, "mini-9", "coder"), node(2, "studio", "secret")];
        let body = json!({
            "nodes": nodes, "models": [model("coder"), model("secret")], "loaded": ["secret"],
            "coordinators": [{ "number": 1, "name": "studio" }], "not_ready": ["secret cannot answer"],
        });
        serde_json::from_value(body).unwrap()
    }

    #[test]
    fn the_state_is_derived_only_when_the_coordinator_sends_none() {
        let mut node = status().nodes.remove(0);
        assert_eq!((node.state, node.state()), (None, NodeState::Lost));
        node.state = Some(NodeState::Unknown);
        assert_eq!(node.state(), NodeState::Unknown);
    }

    #[test]
    fn a_restricted_status_names_no_other_node_or_model() {
        let mut whole = status();
        whole.nodes[0].state_reason = Some("secret is private".into());
        let own = whole.restricted_to(NodeId::from_bits(1));
        let text = serde_json::to_string(&own).unwrap();
        assert!(!text.contains("studio") && !text.contains("secret"), "{text}");
        assert!(own.restricted && own.nodes[0].name == "mini-9" && own.model("coder").is_some());
        let stranger = status().restricted_to(NodeId::from_bits(3));
        assert!(stranger.nodes.is_empty() && stranger.models.is_empty());
    }
}
