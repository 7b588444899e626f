//! Judges whether the cluster answers a client. `/v1/ready`, the status and the nodes all get this verdict.

use pomona_common::NodeId;
use pomona_decide::{ClusterState, Readiness, readiness};

use crate::nodes::inventory::inventory;
use crate::nodes::sessions::Sessions;

/// Why the cluster is not ready for a client on the machine of the node `origin`, if it is not.
pub(crate) fn obstacle(state: &ClusterState, sessions: &Sessions, origin: Option<NodeId>) -> Option<String> {
    let nodes = sessions.all();
    if nodes.is_empty() {
        return Some("no node is connected".to_owned());
    }

    let blocked = || nodes.values().find_map(|node| node.snapshot().report.as_ref()?.blocked.clone());
    match readiness(state, &inventory(sessions), origin) {
        Readiness::Loaded => None,
        Readiness::LoadsOnRequest => blocked(),
        Readiness::Declined(node) => Some(format!(
            "only {} has a model loaded, and its owner declined other people's requests (`node.share`); pull \
             one on another machine",
            state.node_name(node)
        )),
        Readiness::NothingLoaded => blocked().or_else(|| Some("no model is loaded yet".to_owned())),
    }
}

/// Whether the team has no [`obstacle`]. Cached, because every session asks after each message.
pub(crate) fn is_team_ready(state: &ClusterState, sessions: &Sessions) -> bool {
    let index = state.recent.index();
    let mut cached = sessions.team_readiness.lock();
    let current = cached.filter(|(judged_at, _)| *judged_at == index);

    let (_, is_ready) =
        *cached.insert(current.unwrap_or_else(|| (index, obstacle(state, sessions, None).is_none())));
    is_ready
}
