//! Orders a node's copies, and says why one stands still.

use std::sync::Arc;
use std::time::Instant;

use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{ModelName, NodeId, limits};
use pomona_decide::ClusterState;
use pomona_decide::planner::{Rejected, policy_allows_copy};

use crate::nodes::connected::Connected;
use crate::nodes::order_book::{Obstacle, Order, Requester, Sources};
use crate::nodes::sessions::Sessions;
use crate::nodes::wanted_copies::{Receiver, listed_name};
use pomona_decide::may_dial;

/// The orders and cancellations that a node has not been sent yet.
pub(crate) fn unsent(
    state: &ClusterState,
    node: NodeId,
    connected: &Connected,
    sessions: &Sessions,
) -> Vec<CoordinatorMessage> {
    forget_ended_requests(state, node, connected, sessions);

    let receiver = Receiver { state, sessions, node, connected };
    let missing = receiver.missing_models();
    let sources =
        missing.iter().map(|model| receiver.holders(model).map(|holders| sources(receiver, holders)));
    let wanted = missing.iter().map(|model| &model.record).zip(sources).collect();

    let pulled = sessions.requested_copies(node, Requester::Operator);
    let mut books = sessions.order_books.lock();
    if !books.contains_key(&node) {
        books.retain(|id, _| state.nodes.contains_key(id));
    }
    let book = books.entry(node).or_default();
    if !book.follow_session(connected.since) {
        return Vec::new();
    }
    let wanted = book.set_waits(wanted);
    book.update(wanted, |order| obstacle(receiver, order, &pulled), Instant::now())
}

fn forget_ended_requests(state: &ClusterState, node: NodeId, connected: &Connected, sessions: &Sessions) {
    let snapshot = connected.snapshot();
    if let Some(book) = sessions.order_books.lock().get_mut(&node) {
        book.requested.retain(|(name, by), since| {
            let is_allowed = match by {
                Requester::Owner => {
                    state.catalogue.contains_key(name) && policy_allows_copy(state, node, name).is_ok()
                }
                Requester::Operator => may_wait(state, node, name, std::slice::from_ref(name)),
            };
            let is_missing = snapshot.stored_as(name).is_none() || snapshot.has_old_version(state, name);
            is_allowed && is_missing && since.elapsed() < limits::COPY_TIMEOUT
        });
    }
}

/// Why a copy stands still, if it waits for a laptop, or its node or all its holders are away.
pub(crate) fn absence(
    state: &ClusterState,
    sessions: &Sessions,
    node: NodeId,
    model: &ModelName,
) -> Option<String> {
    if let Some(wait) = sessions.copy_wait(node, model) {
        return Some(wait.to_string());
    }

    let pulled = sessions.requested_copies(node, Requester::Operator);
    let books = sessions.order_books.lock();
    let order = books.get(&node)?.open_order(model)?;
    if !may_wait(state, node, &listed_name(&order.record), &pulled) {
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
/// `pulled` are the models that an operator is pulling to the node.
fn may_wait(state: &ClusterState, node: NodeId, model: &ModelName, pulled: &[ModelName]) -> bool {
    let is_allowed = match policy_allows_copy(state, node, model) {
        Err(Rejected::OtherPool(_)) => pulled.contains(model),
        outcome => outcome.is_ok(),
    };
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
        let snapshot = node.snapshot();
        node.gives_through()
            && snapshot.can_read(&model)
            && snapshot.find(&model, &order.record.digests).is_some()
    };
    if present.values().any(|node| gives(node)) {
        return Vec::new();
    }

    let holders = order.sources.holders.iter().copied();
    holders.filter(|id| state.nodes.contains_key(id) && !present.contains_key(id)).collect()
}

fn sources(receiver: Receiver<'_>, holders: Vec<(NodeId, Arc<Connected>)>) -> Sources {
    let Receiver { state, node, connected, .. } = receiver;

    // Within the LAN the relay is nearer than a far holder's open port, and falls back to that holder by itself.
    let stays_on_lan =
        !connected.session.is_far() && holders.iter().any(|(_, other)| !other.session.is_far());
    let address = connected.session.remote_address();
    let direct = holders
        .iter()
        .filter(|(id, other)| may_dial(state, node, *id) && !(stays_on_lan && other.session.is_far()))
        .filter_map(|(_, other)| other.gives_at(address))
        .collect();

    Sources { direct, holders: holders.into_iter().map(|(id, _)| id).collect() }
}

fn obstacle(receiver: Receiver<'_>, order: &Order, pulled: &[ModelName]) -> Option<Obstacle> {
    let Receiver { state, sessions, node, connected } = receiver;
    let model = listed_name(&order.record);
    let has_arrived = connected.snapshot().find(&model, &order.record.digests).is_some();
    if has_arrived || !may_wait(state, node, &model, pulled) {
        return Some(Obstacle::Final);
    }

    let is_away = !connected.is_alive() || !absent_holders(state, sessions, order).is_empty();
    is_away.then_some(Obstacle::Absence)
}
