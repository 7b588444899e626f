//! Finds the models that a node is to fetch, and their sources: planned models, last copies, requested ones and updates.

use std::time::Instant;

use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{ModelName, ModelRecord, NodeId, limits};
use pomona_decide::ClusterState;
use pomona_decide::planner::policy_allows_copy;
use pomona_decide::updates::VersionCopy;

use crate::nodes::connected::Connected;
use crate::nodes::inventory::inventory;
use crate::nodes::order_book::{Obstacle, Order, Sources};
use crate::nodes::rented::{may_dial, may_know};
use crate::nodes::sessions::Sessions;

/// The orders and cancellations that a node has not been sent yet.
pub(crate) fn unsent(
    state: &ClusterState,
    node: NodeId,
    connected: &Connected,
    sessions: &Sessions,
) -> Vec<CoordinatorMessage> {
    let snapshot = connected.snapshot();
    let last_copies = sessions.last_copy_orders.of(node, state, || inventory(sessions));
    let updates = sessions.version_orders.of(node, state, || inventory(sessions));

    let mut books = sessions.order_books.lock();
    if !books.contains_key(&node) {
        books.retain(|id, _| state.nodes.contains_key(id));
    }
    let book = books.entry(node).or_default();
    if !book.follow_session(connected.since) {
        return Vec::new();
    }
    book.requested.retain(|name, since| {
        let is_allowed = state.catalogue.contains_key(name) && policy_allows_copy(state, node, name).is_ok();
        is_allowed && snapshot.stored_as(name).is_none() && since.elapsed() < limits::COPY_TIMEOUT
    });

    let planned = state.plan.nodes.get(&node).into_iter().flat_map(|target| target.models.keys());
    let missing = planned
        // The next plan drops a deleted model, but a copy that has begun is not interrupted.
        .filter(|name| !snapshot.removed.contains(*name) || state.placement.policy(name).copies_to(node))
        .chain(&last_copies)
        .chain(book.requested.keys())
        .filter(|name| snapshot.stored_as(name).is_none())
        .filter_map(|name| Some((state.catalogue.get(name)?, None)))
        .chain(updates.iter().map(|copy| (&copy.record, Some(copy))))
        // The plan and the orders follow a private mark only in their next round.
        .filter(|(record, _)| may_know(state, node, &record.name));

    let receiver = Receiver { state, sessions, node, connected };
    let wanted = missing.map(|(record, update)| (record, receiver.sources(record, update))).collect();
    book.update(wanted, |order| receiver.obstacle(order), Instant::now())
}

/// Why an ordered copy stands still, if its node or all its holders are away.
pub(crate) fn absence(
    state: &ClusterState,
    sessions: &Sessions,
    node: NodeId,
    model: &ModelName,
) -> Option<String> {
    let books = sessions.order_books.lock();
    let order = books.get(&node)?.open_order(model)?;
    if !may_wait(state, node, &listed_name(&order.record)) {
        return None;
    }
    if sessions.get(node).is_none() {
        return Some("it is not connected".to_owned());
    }

    let away = absent_holders(state, sessions, order);
    let names: Vec<String> = away.into_iter().map(|id| state.node_name(id)).collect();
    (!names.is_empty()).then(|| format!("its source is not connected: {}", names.join(", ")))
}

/// Whether a copy is still worth a wait: the model exists, and the node may have it and is not being drained.
fn may_wait(state: &ClusterState, node: NodeId, model: &ModelName) -> bool {
    let is_allowed = policy_allows_copy(state, node, model).is_ok();
    let is_draining = state.availability(node, pomona_clocks::wall_s()).is_draining();
    is_allowed && !is_draining && state.catalogue.contains_key(model)
}

/// The members that had an order's model and are away. Empty while another holder answers.
fn absent_holders(state: &ClusterState, sessions: &Sessions, order: &Order) -> Vec<NodeId> {
    // By silence and not by the session's end, which the leader may notice and plan for before this coordinator.
    let mut present = sessions.all();
    present.retain(|_, node| node.is_alive() && node.snapshot().report.is_some());

    let model = listed_name(&order.record);
    let gives = |node: &Connected| {
        node.gives_through() && node.snapshot().find(&model, &order.record.digests).is_some()
    };
    if present.values().any(|node| gives(node)) {
        return Vec::new();
    }

    let holders = order.sources.holders.iter().copied();
    holders.filter(|id| state.nodes.contains_key(id) && !present.contains_key(id)).collect()
}

/// The catalogue's name of a model, or of its next version.
fn listed_name(record: &ModelRecord) -> ModelName {
    record.name.next_version_of().unwrap_or_else(|| record.name.clone())
}

/// A node that is to fetch models.
struct Receiver<'a> {
    state: &'a ClusterState,
    sessions: &'a Sessions,
    node: NodeId,
    connected: &'a Connected,
}

impl Receiver<'_> {
    /// `update` is the order, if `record` is a next version.
    fn sources(&self, record: &ModelRecord, update: Option<&VersionCopy>) -> Sources {
        let mut holders = self.sessions.all();
        holders.retain(|id, other| {
            let has_it = match update {
                Some(copy) => copy.sources.contains(id),
                None => other.snapshot().stores(record),
            };
            has_it && *id != self.node && other.gives_through()
        });

        // Within the LAN the relay is nearer than a far holder's open port, and falls back to that holder by itself.
        let stays_on_lan =
            !self.connected.session.is_far() && holders.values().any(|other| !other.session.is_far());
        let address = self.connected.session.remote_address();
        let direct = holders
            .iter()
            .filter(|(id, other)| {
                may_dial(self.state, self.node, **id) && !(stays_on_lan && other.session.is_far())
            })
            .filter_map(|(_, other)| other.gives_at(address))
            .collect();

        Sources { direct, holders: holders.into_keys().collect() }
    }

    fn obstacle(&self, order: &Order) -> Option<Obstacle> {
        let model = listed_name(&order.record);
        let has_arrived = self.connected.snapshot().find(&model, &order.record.digests).is_some();
        if has_arrived || !may_wait(self.state, self.node, &model) {
            return Some(Obstacle::Final);
        }

        let is_away =
            !self.connected.is_alive() || !absent_holders(self.state, self.sessions, order).is_empty();
        is_away.then_some(Obstacle::Absence)
    }
}
