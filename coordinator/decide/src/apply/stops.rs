//! Stops of models. A stop is no policy: requests end it.

use pomona_common::{ModelName, NodeId};

use crate::records::reply::Reply;
use crate::state::ClusterState;

/// Time for which requests that other nodes answer leave a stop in place, in seconds. Without it, a teammate's next
/// request would fill a laptop's memory again.
const HOLD_S: u64 = 3600;

pub(super) fn stop(state: &mut ClusterState, model: &ModelName, node: Option<NodeId>, now_s: u64) -> Reply {
    if !state.catalogue.contains_key(model) {
        return Reply::Refused(format!("`{model}` is not in the catalogue: `pomona models` lists what is"));
    }
    let named = state.nodes.keys().filter(|id| node.is_none_or(|node| node == **id));
    let stops: Vec<_> = named.map(|id| (*id, now_s)).collect();
    if stops.is_empty() {
        return Reply::Refused("there is no such node: `pomona nodes` lists them".into());
    }
    state.stops.entry(model.clone()).or_default().extend(stops);
    Reply::Done
}

pub(super) fn resume(state: &mut ClusterState, model: &ModelName, node: Option<NodeId>, now_s: u64) -> Reply {
    if !end(state, model, |id, _| node.is_none_or(|node| node == id)) {
        return Reply::Unchanged;
    }
    // Requests wait for the next plan only after a recent demand.
    let used_s = state.placement.used_s.entry(model.clone()).or_default();
    *used_s = now_s.max(*used_s);
    Reply::Done
}

/// Ends the stops that a use of the model at `used_s` has outlasted. Returns whether there were any.
pub(super) fn end_outlasted(state: &mut ClusterState, model: &ModelName, used_s: u64) -> bool {
    end(state, model, |_, stopped_s| used_s.saturating_sub(stopped_s) >= HOLD_S)
}

pub(super) fn forget_node(state: &mut ClusterState, node: NodeId) {
    state.stops.retain(|_, nodes| {
        nodes.remove(&node);
        !nodes.is_empty()
    });
}

fn end(state: &mut ClusterState, model: &ModelName, ends: impl Fn(NodeId, u64) -> bool) -> bool {
    let Some(nodes) = state.stops.get_mut(model) else {
        return false;
    };
    let before = nodes.len();
    nodes.retain(|id, stopped_s| !ends(*id, *stopped_s));
    let left = nodes.len();
    if left == 0 {
        state.stops.remove(model);
    }
    left < before
}
