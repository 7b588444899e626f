//! Selects the nodes of a pull, and the one that downloads.

use futures_util::future::join_all;
use pomona_admin::models::NodeProblem;
use pomona_clocks::wall_s;
use pomona_common::protocol::store::{HubToken, StoreReply, StoreRequest};
use pomona_common::{MachineRole, ModelName, NodeId};
use pomona_decide::planner::Rejected;
use pomona_decide::{Availability, ClusterState};

use crate::admin::Admin;
use crate::admin::models::call_store;
use crate::nodes::inventory::inventory;

#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) id: NodeId,
    pub(super) name: String,
    role: MachineRole,
    /// Why it cannot take the model.
    problem: Option<Rejected>,
    /// The model's state in the node's store; `None` if the node does not answer.
    download: Option<StoreReply>,
    spares_battery: bool,
    disk_free: u64,
}

impl Candidate {
    /// Withholds the operator's token from a rented machine.
    pub(super) fn trusted_with(&self, token: Option<HubToken>) -> Option<HubToken> {
        token.filter(|_| self.role != MachineRole::Rented)
    }
}

pub(super) async fn candidates(admin: &Admin, state: &ClusterState, model: &ModelName) -> Vec<Candidate> {
    let inventory = &inventory(&admin.backend.sessions);
    let all = state.nodes.iter().map(|(id, record)| async move {
        let problem = match (inventory.get(id), state.availability(*id, wall_s())) {
            _ if !record.approved => Some(Rejected::Unapproved),
            _ if record.role == MachineRole::Rented && state.clouds.is_private(model) => {
                Some(Rejected::Private)
            }
            (None, _) => Some(Rejected::Away),
            (_, Availability::Cordoned) => Some(Rejected::Cordoned),
            (_, Availability::Draining { .. }) => Some(Rejected::Draining),
            (Some(node), _) if node.lacks_engine => Some(Rejected::NoEngine),
            (Some(node), _) if node.computes_wrongly => Some(Rejected::ComputesWrongly),
            (Some(node), _) if node.has_adopted_engine => Some(Rejected::AdoptedEngine),
            _ => None,
        };
        let connected = admin.backend.sessions.get(*id).filter(|node| problem.is_none() && node.is_alive());
        let download = match &connected {
            Some(node) => call_store(node, StoreRequest::PullState(model.clone())).await.ok(),
            None => None,
        };
        Candidate {
            id: *id,
            name: record.name.clone(),
            role: record.role,
            problem,
            download,
            spares_battery: inventory.get(id).is_some_and(|node| node.spares_battery(record.role)),
            disk_free: connected.and_then(|node| node.snapshot().disk_free).unwrap_or(0),
        }
    });
    join_all(all).await
}

/// A named node that cannot take the model refuses the pull; one of a pool is only skipped.
pub(super) fn select<'a>(
    candidates: &'a [Candidate],
    named: &[NodeId],
    pools: &[MachineRole],
) -> Result<(Vec<&'a Candidate>, Vec<NodeProblem>), String> {
    let (mut targets, mut skipped) = (Vec::new(), Vec::new());
    for node in candidates.iter().filter(|node| named.contains(&node.id) || pools.contains(&node.role)) {
        match &node.problem {
            None => targets.push(node),
            Some(problem) if named.contains(&node.id) => {
                return Err(format!("{} cannot take the model: {problem}", node.name));
            }
            Some(problem) => {
                skipped.push(NodeProblem { node: node.name.clone(), reason: problem.to_string() })
            }
        }
    }
    if !targets.is_empty() {
        return Ok((targets, skipped));
    }
    let pools = pools.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ");
    let reasons: Vec<_> = skipped.iter().map(|one| format!("{}: {}", one.node, one.reason)).collect();
    Err(if reasons.is_empty() {
        format!("the cluster has no {pools} machine: `pomona nodes` shows each one's role")
    } else {
        format!("no {pools} machine can take the model ({})", reasons.join("; "))
    })
}

/// Prefers the node that is downloading, one that may have the token, one on mains, one with a download to resume, and
/// free disk.
pub(super) fn downloader<'a>(targets: &[&'a Candidate], has_token: bool) -> Result<&'a Candidate, String> {
    let able = targets.iter().filter(|node| node.download.is_some());
    let best = able.max_by_key(|node| {
        (
            matches!(node.download, Some(StoreReply::Pulling { .. })),
            has_token && node.role != MachineRole::Rented,
            !node.spares_battery,
            node.download != Some(StoreReply::Idle),
            node.disk_free,
        )
    });
    best.copied().ok_or_else(|| {
        let names = targets.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
        format!("no answer from {names}: see `pomona nodes`, and pull again")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8, role: MachineRole) -> Candidate {
        Candidate {
            id: NodeId::from_bits(number.into()),
            name: format!("n{number}"),
            role,
            problem: None,
            download: Some(StoreReply::Idle),
            spares_battery: false,
            disk_free: number.into(),
        }
    }

    #[test]
    fn a_pool_skips_a_node_that_would_refuse_the_pull_by_name() {
        let mut nodes =
            [node(1, MachineRole::Rack), node(2, MachineRole::Rack), node(3, MachineRole::Laptop)];
        nodes[1].problem = Some(Rejected::Cordoned);
        let (targets, skipped) = select(&nodes, &[], &[MachineRole::Rack]).unwrap();
        assert_eq!((targets.len(), targets[0].id, skipped[0].node.as_str()), (1, nodes[0].id, "n2"));
        let refusal = select(&nodes, &[nodes[1].id], &[MachineRole::Rack]).unwrap_err();
        assert!(refusal.contains("n2") && refusal.contains("cordoned"), "{refusal}");
        assert!(select(&nodes, &[], &[MachineRole::Rented]).unwrap_err().contains("no rented machine"));
    }

    #[test]
    fn a_rented_machine_never_gets_the_token() {
        let (rack, rented) = (node(1, MachineRole::Rack), node(2, MachineRole::Rented));
        let (endpoint, secret) = ("https://hub.example".into(), "secret".into());
        let token = Some(HubToken { endpoint, secret });
        assert_eq!(rented.trusted_with(token.clone()), None);
        assert_eq!(rack.trusted_with(token.clone()), token);
        assert_eq!(downloader(&[&rack, &rented], true).unwrap().id, rack.id);
        assert_eq!(downloader(&[&rack, &rented], false).unwrap().id, rented.id);
    }

    #[test]
    fn repeated_pull_resumes_on_the_same_node_and_skips_silent_ones() {
        let mut nodes = [1, 2, 3].map(|number| node(number, MachineRole::Rack));
        nodes[0].download = Some(StoreReply::Failed("broke off".into()));
        nodes[2].download = None;
        assert_eq!(downloader(&nodes.each_ref(), false).unwrap().id, nodes[0].id);
        assert!(downloader(&[&nodes[2]], false).unwrap_err().contains("no answer from n3"));
    }
}
