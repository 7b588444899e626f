//! Tells the nodes whose stores may change what the team's names mean.

use pomona_admin::access::{Caller, Role};
use pomona_common::NodeId;
use pomona_decide::ClusterState;

pub(crate) fn is_operator(state: &ClusterState, node: NodeId) -> bool {
    Caller::Node(node).role(state) == Role::Operator || state.coordinator_beside(node).is_some()
}
