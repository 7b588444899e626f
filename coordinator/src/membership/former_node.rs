//! Finds the node of a restored coordinator's machine.

use pomona_common::NodeId;
use pomona_decide::ClusterState;

/// For backups of version 0.2.0, which lack the node's id. `None` if there was none, or if it cannot be told from
/// another coordinator's node. Only a node without a key can be resumed: its certificates come from the authority
/// beside it.
pub(crate) fn former_node(state: &ClusterState, number: u64) -> Option<NodeId> {
    let own = state.coordinators.get(&number)?;
    let mut keyless: Vec<_> = state.nodes.iter().filter(|(_, node)| node.key.is_none()).collect();
    if let Some((joined, _)) = own.joined_as {
        return keyless.iter().any(|(id, _)| **id == joined).then_some(joined);
    }
    // The founder has no record of a join, so its node is the one that no other coordinator accounts for.
    let others = || state.coordinators.values().filter_map(|other| other.joined_as);
    keyless.retain(|(id, _)| others().all(|(joined, _)| joined != **id));
    keyless.retain(|(id, _)| !state.former_coordinators.contains(*id));
    let any_removed = state.removed_coordinators().next().is_some();
    if keyless.len() > 1 || any_removed {
        keyless.retain(|(_, node)| node.name == own.name);
    }
    keyless.first().map(|(id, _)| **id)
}

#[cfg(test)]
mod tests {
    use pomona_common::KeyPrint;
    use pomona_decide::{CoordinatorRecord, NodeRecord};

    use super::*;

    const KEY: KeyPrint = KeyPrint([1; 32]);

    /// Coordinator 1 is the founder `studio`. Coordinator 2, unless removed, joined under node id 2.
    fn cluster(nodes: &[(u128, &str, Option<KeyPrint>)], has_second: bool) -> ClusterState {
        let mut state = ClusterState { last_coordinator: 2, ..ClusterState::default() };
        let record =
            |joined_as| CoordinatorRecord { name: "studio".into(), address: None, laptop: false, joined_as };
        state.coordinators.insert(1, record(None));
        if has_second {
            state.coordinators.insert(2, record(Some((NodeId::from_bits(2), KEY))));
        }
        for &(id, name, key) in nodes {
            let record = NodeRecord { name: name.into(), key, ..NodeRecord::default() };
            state.nodes.insert(NodeId::from_bits(id), record);
        }
        state
    }

    #[test]
    fn only_a_coordinators_own_node_is_beside_it() {
        let state = cluster(&[(1, "studio", None), (2, "mini", None), (3, "laptop", Some(KEY))], true);
        let beside = [1, 2, 3, 4].map(|id| state.coordinator_beside(NodeId::from_bits(id)));
        assert_eq!(beside, [Some(1), Some(2), None, None]);
    }

    #[test]
    fn each_coordinator_finds_its_own_node_even_after_a_rename() {
        let state = cluster(&[(2, "studio", None), (3, "mini", Some(KEY)), (4, "renamed", None)], true);
        let found = [1, 2, 3].map(|number| former_node(&state, number).map(NodeId::bits));
        assert_eq!(found, [Some(4), Some(2), None]);
    }

    #[test]
    fn nodes_of_other_machines_never_match() {
        assert_eq!(former_node(&cluster(&[(2, "studio", None)], true), 1), None);
        assert_eq!(former_node(&cluster(&[(2, "mini", None)], false), 1), None);
        assert_eq!(former_node(&cluster(&[(2, "mini", Some(KEY))], true), 2), None);
    }

    #[test]
    fn the_name_decides_between_several_candidates() {
        let state = cluster(&[(5, "studio-2", None), (6, "studio", None)], true);
        assert_eq!(former_node(&state, 1), Some(NodeId::from_bits(6)));
    }
}
