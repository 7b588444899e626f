//! What needs an operator's attention, with its remedy. Pure. `pomona doctor` and `status` share these rules.

pub mod clocks;
pub mod cluster;
pub mod machines;
pub mod replicas;
#[cfg(test)]
mod tests;

use pomona_common::NodeId;
use pomona_decide::gates::Ticket;
use serde::{Deserialize, Serialize};

use crate::gates::OpenGate;
use crate::network_check::Denial;
use crate::status::Status;
use crate::{Access, Endpoint, Route};

/// The cluster's problems with their remedies, the worst first.
pub const ATTENTION: Endpoint<(), Attention> = Endpoint::get("/admin/v1/attention", Access::Member);

pub(crate) const ROUTES: &[Route] = &[ATTENTION.route];

/// Further items are only counted.
const MAX_ITEMS: usize = 40;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attention {
    pub items: Vec<Item>,
}

/// A problem. Commands in its texts are in backticks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    pub severity: Severity,
    /// `None` unless it concerns one node.
    pub node: Option<NodeId>,
    pub problem: String,
    pub remedy: String,
}

/// Ordered with the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work.
    Bad,
    Warn,
}

/// Inputs of [`Attention::of`].
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    pub status: &'a Status,
    pub tickets: &'a [Ticket],
    /// End of the certificate that the coordinator's `/v1` reads from a file. Others renew themselves.
    pub certificate_expires_s: Option<u64>,
    /// The local network that the answering coordinator may not send to.
    pub denial: Option<&'a Denial>,
    pub now_s: u64,
}

impl Item {
    fn new(severity: Severity, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { severity, node: None, problem: problem.into(), remedy: remedy.into() }
    }

    fn on(mut self, node: NodeId) -> Self {
        self.node = Some(node);
        self
    }
}

impl Attention {
    pub fn of(facts: Facts<'_>) -> Self {
        let Facts { status, now_s, .. } = facts;
        let mut items = Vec::from_iter(facts.denial.map(|denial| machines::of_denial(denial, status)));
        items.extend(cluster::coordinators(status));
        items.extend(cluster::not_ready(status));
        items.extend(cluster::last_copies(status));
        items.extend(cluster::busiest_caller(status));
        items.extend(clocks::wrong(status));

        let open = facts.tickets.iter().filter(|ticket| !ticket.closed);
        for node in &status.nodes {
            items.extend(machines::of_node(node, now_s));
            // A ticket says more than its gate.
            let lacks_ticket = |gate: &&OpenGate| {
                open.clone().all(|ticket| {
                    ticket.node != gate.node || ticket.subject != (gate.gate, gate.model.clone())
                })
            };
            items.extend(
                node.gates.iter().filter(lacks_ticket).filter_map(|gate| machines::of_gate(&node.name, gate)),
            );
        }
        items.extend(open.map(|ticket| machines::of_ticket(ticket, status)));
        let expires_s = facts.certificate_expires_s;
        items.extend(expires_s.and_then(|expires_s| machines::of_certificate(expires_s, now_s)));
        items.extend(cluster::mixed_versions(status));
        items.sort_by_key(|item| item.severity);
        if items.len() > MAX_ITEMS {
            let rest = items.split_off(MAX_ITEMS - 1);
            items.push(Item::new(
                rest[0].severity,
                format!("{} more problems are not listed", rest.len()),
                "`pomona nodes` and `pomona gates` show them",
            ));
        }
        Self { items }
    }
}
