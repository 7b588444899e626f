//! Draining nodes, and the models that would be lost with them.

use std::collections::BTreeSet;

use pomona_admin::Changed;
use pomona_admin::placement::{self as api, AvailabilityChange, LastCopy, NodeHoldings};
use pomona_clocks::wall_s;
use pomona_common::NodeId;
use pomona_decide::{Availability, ClusterState, Command, Inventory, last_copies, last_copies_on};

use super::membership::{find, name_of};
use super::readable_copies::checked_inventory;
use super::{Admin, AdminCaller, AdminError, Routes, bad_request, write};
use crate::nodes::inventory::inventory;

/// Longest time for a drain: a day.
const DRAIN_MAX_S: u64 = 24 * 3600;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SET_AVAILABILITY, set_availability).add(&api::HOLDINGS, holdings)
}

/// The models that only nodes store which are drained, or whose lease ends soon.
pub(super) fn at_risk(admin: &Admin) -> Vec<LastCopy> {
    let state = admin.backend.replica.known();
    let copies = last_copies(&state, &inventory(&admin.backend.sessions), wall_s());
    copies.into_iter().map(|copy| with_names(admin, &state, copy)).collect()
}

/// The models that would be lost if a node left now.
pub(super) fn lost_with(admin: &Admin, inventory: &Inventory, node: NodeId) -> Vec<LastCopy> {
    let (state, now_s) = (admin.backend.replica.known(), wall_s());
    let ordered = last_copies(&state, inventory, now_s);
    let mut copies = last_copies_on(&state, inventory, node, now_s);
    for copy in &mut copies {
        // Nothing is copied from a node that is not departing yet.
        let order = ordered.iter().find(|order| order.model == copy.model);
        copy.destinations = order.map_or_default(|order| order.destinations.clone());
    }
    copies.into_iter().map(|copy| with_names(admin, &state, copy)).collect()
}

fn with_names(admin: &Admin, state: &ClusterState, copy: pomona_decide::LastCopy) -> LastCopy {
    let destination = copy.destinations.last().filter(|_| copy.blocked.is_none());
    let copying = destination.and_then(|node| admin.backend.sessions.get(*node));
    LastCopy {
        copied_bytes: copying.and_then(|node| Some(node.snapshot().progress_of(&copy.model)?.done)),
        awaits_owner: copy.awaits_owner,
        copying_to: destination.map(|id| name_of(state, *id)),
        nodes: copy.sources.iter().map(|id| name_of(state, *id)).collect(),
        model: copy.model,
        bytes: copy.bytes,
        blocked: copy.blocked,
    }
}

async fn holdings(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<NodeHoldings, AdminError> {
    let node = find(&admin, &node).await?;
    let state = admin.backend.replica.known();
    let name = name_of(&state, node);
    let connected = admin.backend.sessions.get(node);
    let report = connected.and_then(|connected| connected.snapshot().report.clone());
    let engine = report.as_ref().and_then(|report| report.engine.as_ref());
    let loaded = engine.into_iter().flat_map(|engine| engine.models.keys());
    let target = state.plan.nodes.get(&node).into_iter();
    let models: BTreeSet<_> = target.flat_map(|target| target.models.keys()).chain(loaded).collect();
    let mut last_copies = lost_with(&admin, &checked_inventory(&admin, node).await, node);
    if admin.rented_node().is_some() {
        for copy in &mut last_copies {
            hide_other_nodes(copy, &name);
        }
    }
    Ok(NodeHoldings {
        node,
        name,
        connected: report.is_some(),
        models: models.into_iter().cloned().collect(),
        last_copies,
    })
}

/// A rented machine learns no names of others.
fn hide_other_nodes(copy: &mut LastCopy, own: &str) {
    copy.nodes = vec![own.to_owned()];
    if let Some(name) = &mut copy.copying_to {
        "another node".clone_into(name);
    }
    if let Some(why) = &mut copy.blocked {
        "`pomona status` on an operator's machine says why".clone_into(why);
    }
}

async fn set_availability(
    admin: AdminCaller,
    [node]: [String; 1],
    change: AvailabilityChange,
) -> Result<Changed, AdminError> {
    let availability = match change {
        AvailabilityChange::Open => Availability::Open,
        AvailabilityChange::Cordoned => Availability::Cordoned,
        AvailabilityChange::Draining { within_s } if within_s <= DRAIN_MAX_S => {
            Availability::Draining { until_s: wall_s() + within_s }
        }
        AvailabilityChange::Draining { .. } => {
            return Err(bad_request(format!(
                "a drain takes a day at most: give up to {DRAIN_MAX_S} seconds"
            )));
        }
    };
    let node = find(&admin, &node).await?;
    write(&admin, Command::SetAvailability { node, availability }).await
}
