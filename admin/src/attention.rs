//! What needs an operator's attention, with its remedy. Pure. `pomona doctor`, `status` and the dashboard show this list.

pub mod clocks;
pub mod cluster;
pub mod endings;
pub mod machines;
mod plain_http;
pub mod replicas;
pub mod team_endpoint;
#[cfg(test)]
mod tests;

use pomona_decide::gates::Ticket;
use serde::{Deserialize, Serialize};

use crate::gates::OpenGate;
use crate::network_check::Denial;
pub use crate::problem::{Item, Severity, Topic};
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

/// Inputs of [`Attention::of`].
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    pub status: &'a Status,
    pub tickets: &'a [Ticket],
    /// End of the certificate that the coordinator's `/v1` reads from a file. Others renew themselves.
    pub certificate_expires_s: Option<u64>,
    /// The local network that the answering coordinator may not send to.
    pub denial: Option<&'a Denial>,
    /// The limits of job storage that are nearly reached.
    pub filling_storage: &'a [FillingStorage],
    /// The keys and approvals that are in use and near their end. Only operators get any.
    pub endings: &'a [endings::Ending],
    pub now_s: u64,
}

/// A limit of job storage that is nearly reached.
#[derive(Debug, Clone)]
pub struct FillingStorage {
    /// The name of a key or a machine; `None` for the cluster's limit.
    pub owner: Option<String>,
    /// Such as "900 of 1024 files".
    pub usage: String,
}

fn about(topic: Topic, items: impl IntoIterator<Item = Item>) -> impl Iterator<Item = Item> {
    items.into_iter().map(move |item| Item { topic, ..item })
}

impl Attention {
    pub fn of(facts: Facts<'_>) -> Self {
        let Facts { status, now_s, .. } = facts;
        let denial = facts.denial.map(|denial| machines::of_denial(denial, status));
        let mut items: Vec<_> = about(Topic::Network, denial).collect();
        items.extend(about(Topic::Coordinators, cluster::coordinators(status)));
        items.extend(about(Topic::TeamEndpoint, team_endpoint::down(status)));
        items.extend(about(Topic::Models, cluster::not_ready(status)));
        items.extend(about(Topic::Models, cluster::last_copies(status)));
        items.extend(about(Topic::PrivateNames, status.unlisted.iter().map(cluster::of_unlisted)));
        items.extend(about(Topic::Callers, cluster::busiest_caller(status)));
        items.extend(about(Topic::Clocks, clocks::wrong(status)));
        items.extend(about(Topic::JobStorage, facts.filling_storage.iter().map(cluster::of_storage)));

        let open = facts.tickets.iter().filter(|ticket| !ticket.closed);
        for node in &status.nodes {
            let of_node = about(Topic::NodeState, machines::of_state(node))
                .chain(about(Topic::Lease, machines::of_lease(node, now_s)))
                .chain(about(Topic::Disk, machines::of_disk(node)))
                .chain(about(Topic::ModelsFolder, machines::of_folder(node)))
                .chain(about(Topic::OldVersions, machines::of_old_versions(node)))
                .chain(about(Topic::UnsavedKeys, machines::of_unsaved_keys(node)))
                .chain(about(Topic::Selftest, machines::of_selftest(node)))
                .chain(about(Topic::Gpu, machines::of_gpu(node)));
            items.extend(of_node.map(|item| item.on(node.id)));

            // A ticket says more than its gate.
            let lacks_ticket = |gate: &&OpenGate| {
                open.clone().all(|ticket| {
                    ticket.node != gate.node || ticket.subject != (gate.gate, gate.model.clone())
                })
            };
            let gates = node.gates.iter().filter(lacks_ticket);
            items.extend(about(Topic::Gate, gates.filter_map(|gate| machines::of_gate(&node.name, gate))));
        }

        let certificate = facts.certificate_expires_s.and_then(|at_s| machines::of_certificate(at_s, now_s));
        items.extend(about(Topic::Ticket, open.map(|ticket| machines::of_ticket(ticket, status))));
        items.extend(about(Topic::Certificate, certificate));
        items.extend(about(Topic::PlainHttp, plain_http::endpoints(status)));
        items.extend(about(Topic::Versions, cluster::mixed_versions(status)));
        items.extend(about(Topic::Expiry, endings::items(facts.endings, now_s)));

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
