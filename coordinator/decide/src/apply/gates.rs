//! Commands on gates, tickets and engine kills.

use std::collections::BTreeMap;

use pomona_common::policy::gate::Stage;
use pomona_common::{ModelName, NodeId};

use crate::records::gate_rules::WEEK_S;
use crate::records::gates::{MAX_SAMPLES, Open, Ticket, Transition};
use crate::records::reply::Reply;
use crate::state::ClusterState;

/// Transitions that are remembered.
const MAX_TRANSITIONS: usize = 128;
/// Tickets that are remembered.
const MAX_TICKETS: usize = 64;
/// A model that was moved away does not come back for so long, in seconds: it would fill the memory again.
const RELOCATED_S: u64 = 24 * 3600;
/// Kills of one model on one node that are remembered.
const MAX_KILLS_PER_MODEL: usize = 8;

pub(super) fn pass(state: &mut ClusterState, transition: &Transition) -> Reply {
    let Transition { node, subject, .. } = transition;
    if !state.nodes.contains_key(node) {
        return Reply::Refused(format!("no node {node}"));
    }
    let book = &mut state.gates;
    let now = book.stage(*node, subject);
    // One more model is moved away, or there is none.
    let moves_on = transition.relocates.is_some() || transition.ticket.is_some();
    if now != transition.from || (transition.from == transition.to && !moves_on) {
        return Reply::Refused(format!("the {} gate of node {node} is {now} already", subject.0));
    }
    let number = book.last_number() + 1;
    let open = book.open.entry(*node).or_default();
    if transition.to == Stage::Clear {
        open.remove(subject);
        let closed = book.tickets.iter_mut();
        closed
            .filter(|ticket| ticket.node == *node && ticket.subject == *subject)
            .for_each(|ticket| ticket.closed = true);
    } else {
        let now = Open {
            stage: transition.to,
            since_s: transition.at_s,
            reason: transition.reason.clone(),
            relocates: transition.relocates.clone(),
        };
        open.insert(subject.clone(), now);
    }
    if open.is_empty() {
        book.open.remove(node);
    }
    if let Some(model) = &transition.relocates {
        book.relocate(*node, model, transition.at_s + RELOCATED_S, transition.at_s);
    }
    if let Some(text) = &transition.ticket {
        book.tickets.push_back(Ticket {
            number,
            node: *node,
            subject: subject.clone(),
            opened_s: transition.at_s,
            closed: false,
            text: text.clone(),
            reason: transition.reason.clone(),
            samples: transition.samples.iter().copied().take(MAX_SAMPLES).collect(),
        });
        if book.tickets.len() > MAX_TICKETS {
            // One that is closed, while there is one.
            let at = book.tickets.iter().position(|ticket| ticket.closed);
            book.tickets.remove(at.unwrap_or_default());
        }
    }
    let mut passed = transition.clone();
    passed.number = number;
    passed.samples.truncate(MAX_SAMPLES);
    book.transitions.push_back(passed);
    let surplus = book.transitions.len().saturating_sub(MAX_TRANSITIONS);
    book.transitions.drain(..surplus);
    Reply::Done
}

/// Counted by what the node's process reports in all, so that no kill is forgotten or counted twice when the
/// leader changes.
pub(super) fn count_kills(
    state: &mut ClusterState,
    node: NodeId,
    instance: u64,
    totals: &BTreeMap<ModelName, u64>,
    now_s: u64,
) -> Reply {
    if !state.nodes.contains_key(&node) {
        return Reply::Refused(format!("no node {node}"));
    }
    let catalogue = &state.catalogue;
    let kills = state.gates.kills.entry(node).or_default();
    // A node cannot fill the state with names.
    let known = totals.iter().filter(|(model, _)| catalogue.contains_key(*model));
    let mut grew = false;
    for (model, total) in known.clone() {
        let new = total.saturating_sub(kills.counted(instance, model));
        if new > 0 {
            grew = true;
            let at_s = kills.at_s.entry(model.clone()).or_default();
            at_s.extend(std::iter::repeat_n(now_s, new.min(MAX_KILLS_PER_MODEL as u64) as usize));
            let surplus = at_s.len().saturating_sub(MAX_KILLS_PER_MODEL);
            at_s.drain(..surplus);
        }
    }
    if !grew {
        return Reply::Unchanged;
    }
    if kills.counted.0 != instance {
        kills.counted = (instance, BTreeMap::new());
    }
    // What leaves the catalogue for a while is not counted again when it is back.
    kills.counted.1.extend(known.map(|(model, total)| (model.clone(), *total)));
    // What is over is forgotten, so that the models that remain are few.
    kills.at_s.retain(|_, at_s| at_s.iter().any(|at_s| now_s.saturating_sub(*at_s) < WEEK_S));
    Reply::Done
}

pub(super) fn close_ticket(state: &mut ClusterState, number: u64) -> Reply {
    let mut tickets = state.gates.tickets.iter_mut();
    match tickets.find(|ticket| ticket.number == number && !ticket.closed) {
        Some(ticket) => {
            ticket.closed = true;
            Reply::Done
        }
        None => Reply::Unchanged,
    }
}

/// Forgets the kills of a model whose cause an operator has fixed.
pub(super) fn forgive_kills(state: &mut ClusterState, node: NodeId, model: &ModelName) -> Reply {
    let kills = state.gates.kills.get_mut(&node);
    match kills.and_then(|kills| kills.at_s.remove(model)) {
        Some(_) => Reply::Done,
        None => Reply::Unchanged,
    }
}

/// Forgets what concerns a node that is gone; its transitions stay on record.
pub(super) fn forget_node(state: &mut ClusterState, node: NodeId) {
    state.gates.open.remove(&node);
    state.gates.kills.remove(&node);
    state.gates.relocated.remove(&node);
    let tickets = state.gates.tickets.iter_mut();
    tickets.filter(|ticket| ticket.node == node).for_each(|ticket| ticket.closed = true);
}
