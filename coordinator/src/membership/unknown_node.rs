//! Decides on a node with a valid certificate and no record: it runs beside a coordinator, or a restore has lost it.

use std::time::Duration;

use pomona_common::{MachineRole, NodeId};
use pomona_link::{LinkError, Standing};
use pomona_raft::Replica;

use crate::membership::epoch;

/// Shorter than a node's wait for its welcome.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const RENTED: &str = "this rented machine joined after the backup that the cluster was restored from: \
    join again with a token from `pomona token create --role rented`";
const UNPROVEN: &str = "this machine joined after the backup that the cluster was restored from: \
    join again with a token from `pomona token create`";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It is admitted without a key.
    BesideCoordinator,
    /// It is admitted with this role, and bound to its key.
    Readmit(MachineRole),
    Refuse(&'static str),
}

pub(crate) fn verdict(standing: Option<Standing>, was_restored: bool) -> Verdict {
    match standing {
        Some(Standing::Authority) => Verdict::BesideCoordinator,
        // Its lease is lost with its record.
        Some(Standing::Member(MachineRole::Rented)) => Verdict::Refuse(RENTED),
        Some(Standing::Member(role)) => Verdict::Readmit(role),
        // Without a restore, every node that joined with a token has a record.
        None if !was_restored => Verdict::BesideCoordinator,
        None | Some(Standing::Unapproved) => Verdict::Refuse(UNPROVEN),
    }
}

/// Refuses a node that will not be admitted, before it is sent anything.
pub(crate) async fn check(
    replica: &Replica,
    node: NodeId,
    standing: Option<Standing>,
) -> Result<(), LinkError> {
    if replica.known().nodes.contains_key(&node) {
        return Ok(());
    }
    let Verdict::Refuse(why) = verdict(standing, epoch::was_restored(replica)) else {
        return Ok(());
    };
    // It may have joined at another coordinator a moment ago.
    match tokio::time::timeout(READ_TIMEOUT, replica.read()).await {
        Ok(Ok(state)) if state.nodes.contains_key(&node) => Ok(()),
        Ok(Ok(_)) => Err(LinkError::Refused(why.into())),
        _ => Err(LinkError::Closed("no quorum to look up an unknown node".into())),
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::{ClusterId, KeyPrint};
    use pomona_decide::{ClusterState, Command, Reply, apply};

    use super::*;

    #[test]
    fn only_the_teams_approved_machines_come_back() {
        for was_restored in [false, true] {
            let of = |standing| verdict(Some(standing), was_restored);
            assert_eq!(of(Standing::Authority), Verdict::BesideCoordinator);
            for role in [MachineRole::Laptop, MachineRole::Rack] {
                assert_eq!(of(Standing::Member(role)), Verdict::Readmit(role));
            }
            assert_eq!(of(Standing::Member(MachineRole::Rented)), Verdict::Refuse(RENTED));
            assert_eq!(of(Standing::Unapproved), Verdict::Refuse(UNPROVEN));
        }
        assert_eq!(verdict(None, false), Verdict::BesideCoordinator);
        assert_eq!(verdict(None, true), Verdict::Refuse(UNPROVEN));
    }

    #[test]
    fn a_readmitted_node_is_bound_to_its_key_and_is_not_the_founders() {
        let mut state = ClusterState::default();
        apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
        let id = NodeId::from_bits(7);
        let readmit = |key| Command::ReadmitNode {
            id,
            name: "mini".into(),
            key: KeyPrint([key; 32]),
            role: MachineRole::Rack,
            now_s: 1,
        };
        assert_eq!(apply(&mut state, &readmit(1)), Reply::Done);
        assert_eq!(apply(&mut state, &readmit(2)), Reply::Unchanged);
        assert_eq!(state.refuses(id, KeyPrint([1; 32])), None);
        assert!(state.refuses(id, KeyPrint([2; 32])).is_some());
        assert_eq!(state.coordinator_beside(id), None);
    }
}
