//! Gates and their tickets. A `name` is the node's; it is `None` once the node is removed.

use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::{ModelName, NodeId};
use pomona_decide::ClusterState;
use pomona_decide::gates::Sample;
use pomona_decide::gates::rules::Remedy;
use pomona_ledger::TicketSetup;
use serde::{Deserialize, Serialize};

use crate::{Access, Changed, Endpoint, Events, Route};

/// Rules, open gates, engine kills, tickets and the latest transitions.
pub const SHOW: Endpoint<(), Gates> = Endpoint::get("/admin/v1/gates", Access::Member);
/// New transitions, and the remembered ones after `Last-Event-ID`.
pub const EVENTS: Endpoint<(), Events<GateEvent>> = Endpoint::get("/admin/v1/gates/events", Access::Member);
/// Closes a ticket.
pub const CLOSE_TICKET: Endpoint<(), Changed, 1> =
    Endpoint::delete("/admin/v1/gates/tickets/{number}", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[SHOW.route, EVENTS.route, CLOSE_TICKET.route];

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gates {
    pub rules: Vec<GateRule>,
    pub open: Vec<OpenGate>,
    pub kills: Vec<EngineKills>,
    pub tickets: Vec<GateTicket>,
    /// Newest last.
    pub transitions: Vec<GateEvent>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GateRule {
    pub gate: Gate,
    pub measures: String,
    pub unit: String,
    pub trips_above: f64,
    pub trips_after_s: u64,
    pub clears_at: f64,
    pub clears_after_s: u64,
    pub remedy: Remedy,
    /// Further remedy if the gate is still tripped after `secondary_after_s`.
    pub secondary: Option<Remedy>,
    pub secondary_after_s: Option<u64>,
    pub forbidden: Vec<Remedy>,
}

/// A gate that is not clear.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenGate {
    pub node: NodeId,
    pub name: Option<String>,
    pub gate: Gate,
    pub model: Option<ModelName>,
    pub stage: Stage,
    pub since_s: u64,
    pub reason: String,
    /// The model that it moved away last.
    pub relocates: Option<ModelName>,
}

impl OpenGate {
    pub fn of_node(state: &ClusterState, node: NodeId) -> impl Iterator<Item = Self> {
        state.gates.of(node).map(move |((gate, model), open)| Self {
            node,
            name: state.nodes.get(&node).map(|record| record.name.clone()),
            gate: *gate,
            model: model.clone(),
            stage: open.stage,
            since_s: open.since_s,
            reason: open.reason.clone(),
            relocates: open.relocates.clone(),
        })
    }
}

/// Kills of a node's engine with one model within a week.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineKills {
    pub node: NodeId,
    pub name: Option<String>,
    pub model: ModelName,
    pub at_s: Vec<u64>,
    /// Reported cause of the latest kill.
    pub latest: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GateTicket {
    pub number: u64,
    pub node: NodeId,
    pub name: Option<String>,
    pub gate: Gate,
    pub model: Option<ModelName>,
    pub opened_s: u64,
    pub closed: bool,
    /// What an operator is asked to do.
    pub text: String,
    pub reason: String,
    pub samples: Vec<Sample>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setup: Option<TicketSetup>,
}

/// A change of a gate's stage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GateEvent {
    pub number: u64,
    pub at_s: u64,
    pub node: NodeId,
    /// The node's name, or its id once it is removed.
    pub name: String,
    pub gate: Gate,
    pub model: Option<ModelName>,
    pub from: Stage,
    pub to: Stage,
    pub reason: String,
    pub samples: Vec<Sample>,
    pub relocates: Option<ModelName>,
}
