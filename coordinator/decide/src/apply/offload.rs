//! Commands on the shedding of batch work and on power budgets.

use pomona_common::{ModelName, NodeId, ShedLevel};

use crate::records::offload::{Comfort, ShedRecord};
use crate::records::reply::Reply;
use crate::state::ClusterState;

/// A step from one level to another; `seen` is where the node was when that was decided.
pub(super) fn shed_work(state: &mut ClusterState, node: NodeId, seen: ShedLevel, shed: &ShedRecord) -> Reply {
    if !state.nodes.contains_key(&node) {
        return Reply::Refused(format!("no node {node}"));
    }
    let now = state.shedding(node).shed_level;
    if now != seen {
        return Reply::Refused(format!("node {node} is at {now}, not at {seen}"));
    }
    if state.offload.shed.get(&node) == Some(shed) {
        return Reply::Unchanged;
    }
    state.offload.shed.insert(node, shed.clone());
    Reply::Done
}

/// The same to the highest level, which unloads a model.
pub(super) fn unload(
    state: &mut ClusterState,
    (node, model): (NodeId, &ModelName),
    until_s: u64,
    seen: ShedLevel,
    shed: &ShedRecord,
) -> Reply {
    let reply = shed_work(state, node, seen, shed);
    if reply == Reply::Done {
        state.gates.relocate(node, model, until_s, shed.since_s);
    }
    reply
}

pub(super) fn set_comfort(state: &mut ClusterState, node: NodeId, comfort: Comfort) -> Reply {
    if !state.nodes.contains_key(&node) {
        return Reply::Refused(format!("no node {node}"));
    }
    let of_nodes = &mut state.offload.comfort;
    let before = match comfort {
        Comfort::Usual => of_nodes.remove(&node),
        other => of_nodes.insert(node, other),
    };
    if before.unwrap_or_default() == comfort { Reply::Unchanged } else { Reply::Done }
}

/// Forgets what concerns a node that is gone.
pub(super) fn forget_node(state: &mut ClusterState, node: NodeId) {
    state.offload.shed.remove(&node);
    state.offload.comfort.remove(&node);
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::{MachineRole, Shedding, Watts};

    use super::*;
    use crate::records::offload::{Offload, usual_comfort};
    use crate::state::NodeRecord;

    fn cluster() -> (ClusterState, NodeId) {
        let (mut state, node) = (ClusterState::default(), NodeId::from_bits(1));
        state.nodes.insert(node, NodeRecord::default());
        (state, node)
    }

    #[test]
    fn shed_step_must_start_from_the_current_level() {
        let (mut state, node) = cluster();
        let to = |shed_level| ShedRecord {
            shedding: Shedding { shed_level, frees_memory: false },
            ..ShedRecord::default()
        };
        assert_eq!(shed_work(&mut state, node, ShedLevel::Normal, &to(ShedLevel::Hold)), Reply::Done);
        let late = shed_work(&mut state, node, ShedLevel::Normal, &to(ShedLevel::Tighten));
        assert_matches!(late, Reply::Refused(_), "two leaders decided at once");
        assert!(state.sheds(node));
        assert_eq!(shed_work(&mut state, node, ShedLevel::Hold, &to(ShedLevel::Normal)), Reply::Done);
        assert!(!state.sheds(node));
        forget_node(&mut state, node);
        assert_eq!(state.offload, Offload::default());
    }

    #[test]
    fn comfort_defaults_by_role_and_chip_unless_overridden() {
        let (mut state, node) = cluster();
        let watts = |state: &ClusterState, chip| state.comfort(node, chip).map(Watts::get);
        assert_eq!(watts(&state, "Apple M4 Max"), Some(45.0));
        assert_eq!(watts(&state, "Apple M5 Pro"), Some(35.0));
        assert_eq!(watts(&state, "Apple M3"), Some(14.0));
        assert_eq!(watts(&state, "Apple A18 Pro"), Some(14.0));
        assert_eq!(set_comfort(&mut state, node, Comfort::Watts(30)), Reply::Done);
        assert_eq!(set_comfort(&mut state, node, Comfort::Watts(30)), Reply::Unchanged);
        assert_eq!(watts(&state, "Apple M4 Max"), Some(30.0));
        set_comfort(&mut state, node, Comfort::Off);
        assert_eq!(watts(&state, "Apple M4 Max"), None);
        assert_eq!(set_comfort(&mut state, node, Comfort::Usual), Reply::Done);
        assert_eq!(usual_comfort(MachineRole::Rack, "Apple M4 Pro"), None);
    }
}
