//! Decides whether KV may go from one node to another.

use std::fmt;

use pomona_common::NodeId;
use pomona_common::protocol::kv_permit::KvRequest;

use crate::state::ClusterState;

/// A transfer that a coordinator is asked to vouch for.
#[derive(Debug, Clone, Copy)]
pub struct KvTransfer<'a> {
    pub request: &'a KvRequest,
    pub target: NodeId,
    /// The node on whose word the request's salt and pools rest; `None` if the coordinator has checked them.
    pub claimant: Option<NodeId>,
    /// Whether the source and the target have sessions.
    pub are_connected: [bool; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvRefusal {
    SameNode,
    Absent(NodeId),
    OutsidePools(NodeId),
    NotVouched(NodeId),
    OtherWeights,
}

impl fmt::Display for KvRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SameNode => f.write_str("source and target are the same node"),
            Self::Absent(node) => write!(f, "node {node} is not connected"),
            Self::OutsidePools(node) => {
                write!(f, "node {node} is outside the request's pools, or the model is private")
            }
            Self::NotVouched(node) => {
                write!(f, "node {node} is rented or unknown, and was not given this request here")
            }
            Self::OtherWeights => f.write_str("the catalogue has other weights under this name, or none"),
        }
    }
}

impl ClusterState {
    /// Why a transfer is refused, if it is. Drains, shedding and leases do not count: they are why KV moves.
    pub fn refuses_kv(&self, transfer: &KvTransfer<'_>) -> Option<KvRefusal> {
        let request = transfer.request;
        if request.source == transfer.target {
            return Some(KvRefusal::SameNode);
        }
        // The team's own machines hold the API keys, so they may name any salt. Rented ones hold none.
        if let Some(claimant) = transfer.claimant.filter(|node| self.keys_for(*node).is_none()) {
            return Some(KvRefusal::NotVouched(claimant));
        }
        let record = self.catalogue.get(&request.model);
        if record.is_none_or(|record| record.digests.weights != request.weights) {
            return Some(KvRefusal::OtherWeights);
        }
        let mut nodes = [request.source, transfer.target].into_iter().zip(transfer.are_connected);
        nodes.find_map(|(node, is_connected)| {
            if !is_connected {
                return Some(KvRefusal::Absent(node));
            }
            (!self.reaches(&request.model, &request.pools, node)).then_some(KvRefusal::OutsidePools(node))
        })
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::{MachineRole, ModelDigests, ModelRecord, Pools, RequestId};

    use super::*;
    use crate::state::NodeRecord;

    const LAPTOP: NodeId = NodeId::from_bits(1);
    const RACK: NodeId = NodeId::from_bits(2);
    const RENTED: NodeId = NodeId::from_bits(3);
    const UNKNOWN: NodeId = NodeId::from_bits(4);

    fn request(source: NodeId) -> KvRequest {
        KvRequest {
            request: RequestId::from_bits(1),
            source,
            model: "org/a".parse().unwrap(),
            weights: ModelDigests::default().weights,
            salt: 7,
            pools: Pools::default(),
        }
    }

    fn state() -> ClusterState {
        let mut state = ClusterState::default();
        for (node, role) in [LAPTOP, RACK, RENTED].into_iter().zip(MachineRole::ALL) {
            state.nodes.insert(node, NodeRecord { role, ..NodeRecord::default() });
        }
        let record = ModelRecord {
            name: request(LAPTOP).model,
            digests: ModelDigests::default(),
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 1,
            created_s: 0,
        };
        state.catalogue.insert(record.name.clone(), record);
        state
    }

    fn dispatched(request: &KvRequest, target: NodeId) -> KvTransfer<'_> {
        KvTransfer { request, target, claimant: None, are_connected: [true; 2] }
    }

    #[test]
    fn kv_stays_within_the_pools_and_private_models_off_rented_machines() {
        let mut state = state();
        let own = Pools::only([MachineRole::Laptop, MachineRole::Rack]);
        let refusals = |state: &ClusterState, pools: &Pools| {
            [(LAPTOP, RACK), (RENTED, RACK), (RACK, RENTED)].map(|(source, target)| {
                let request = KvRequest { pools: pools.clone(), ..request(source) };
                state.refuses_kv(&dispatched(&request, target))
            })
        };
        let outside = Some(KvRefusal::OutsidePools(RENTED));
        assert_eq!(refusals(&state, &Pools::default()), [None; 3]);
        assert_eq!(refusals(&state, &own), [None, outside, outside]);
        state.clouds.private.insert(request(LAPTOP).model);
        assert_eq!(refusals(&state, &Pools::default()), [None, outside, outside]);
    }

    #[test]
    fn only_own_machines_may_claim_the_salt_of_kv() {
        let request = request(LAPTOP);
        let refusal = |claimant, target| {
            state().refuses_kv(&KvTransfer { claimant: Some(claimant), ..dispatched(&request, target) })
        };
        assert_eq!(refusal(RACK, RACK), None);
        assert_eq!(refusal(LAPTOP, RENTED), None);
        for (claimant, target) in [(RENTED, RENTED), (RENTED, RACK), (UNKNOWN, UNKNOWN)] {
            assert_eq!(refusal(claimant, target), Some(KvRefusal::NotVouched(claimant)));
        }
    }

    #[test]
    fn kv_needs_two_connected_nodes_and_the_catalogues_weights() {
        let (state, mut request) = (state(), request(LAPTOP));
        for (are_connected, absent) in [([false, true], LAPTOP), ([true, false], RACK)] {
            let transfer = KvTransfer { are_connected, ..dispatched(&request, RACK) };
            assert_eq!(state.refuses_kv(&transfer), Some(KvRefusal::Absent(absent)));
        }
        assert_eq!(state.refuses_kv(&dispatched(&request, LAPTOP)), Some(KvRefusal::SameNode));
        request.weights = "other".into();
        assert_eq!(state.refuses_kv(&dispatched(&request, RACK)), Some(KvRefusal::OtherWeights));
    }
}
