//! Finds the caller with the most requests, while nodes or this endpoint refuse some for lack of slots.

use std::collections::BTreeMap;

use pomona_admin::Access;
use pomona_admin::status::BusiestCaller;
use pomona_api::Backend;
use pomona_common::CallerId;
use pomona_decide::ClusterState;

use crate::admin::AdminCaller;

/// `None` unless an operator asks, since only operators see keys.
pub(super) fn find(admin: &AdminCaller, state: &ClusterState) -> Option<BusiestCaller> {
    if !admin.origin.role(state).allows(Access::Operator) {
        return None;
    }

    let mut at_nodes: BTreeMap<CallerId, usize> = BTreeMap::new();
    for (_, connected) in admin.backend.sessions.all() {
        for (caller, requests) in &connected.snapshot().facts.busiest_callers {
            *at_nodes.entry(*caller).or_default() += *requests as usize;
        }
    }
    let all = at_nodes.into_iter().chain(admin.backend.ingress_stats().busiest_callers());
    let (caller, requests) = all.max_by_key(|(_, requests)| *requests)?;

    Some(match caller {
        CallerId::Key(salt) => {
            let (_, key) = state.keys.keys.iter().find(|(id, _)| id.cache_salt() == salt)?;
            BusiestCaller { key: Some(key.name.clone()), machine: None, requests }
        }
        CallerId::Keyless(node) => {
            BusiestCaller { key: None, machine: node.map(|node| state.node_name(node)), requests }
        }
    })
}
