//! Commands on the leases of rented machines.

use pomona_common::{MachineRole, NodeId, TokenId};

use crate::records::lease::{DRAIN_S, Lease, Leases, Phase};
use crate::records::reply::Reply;
use crate::state::{Admits, ClusterState, NodeRecord};

/// Longest lease, in seconds: ten years.
const MAX_LEASE_S: u64 = 10 * 365 * 24 * 3600;

pub(super) fn of_token(
    state: &mut ClusterState,
    token: TokenId,
    admits: Admits,
    lease: Option<Lease>,
    now_s: u64,
) -> Reply {
    let Some(lease) = lease else {
        return Reply::Done;
    };
    if admits != Admits::Node(MachineRole::Rented) {
        return Reply::Refused("only a rented machine has a lease".into());
    }
    if let Some(why) = why_invalid(lease, now_s) {
        return Reply::Refused(why);
    }
    let Leases { of_tokens, .. } = &mut state.leases;
    of_tokens.retain(|id, _| state.tokens.contains_key(id));
    of_tokens.insert(token, lease);
    Reply::Done
}

/// Why a token admits no machine any more, if its lease says so.
pub(super) fn refuses(state: &ClusterState, token: TokenId, now_s: u64) -> Option<&'static str> {
    let lease = state.leases.of_tokens.get(&token)?;
    (lease.phase(now_s) != Phase::Running)
        .then_some("this token's lease is about to end: create another token")
}

/// The machine that joined with a token has its lease from now on. One that was a member before stays
/// what it was: a rack machine has no lease, and what is being evicted goes.
pub(super) fn begin(state: &mut ClusterState, token: TokenId, node: NodeId) {
    let is_rented = |record: &NodeRecord| record.role == MachineRole::Rented;
    let goes = |lease: &Lease| lease.evicting;
    if let Some(lease) = state.leases.of_tokens.get(&token)
        && state.nodes.get(&node).is_some_and(is_rented)
        && !state.leases.of_nodes.get(&node).is_some_and(goes)
    {
        state.leases.of_nodes.insert(node, *lease);
    }
}

pub(super) fn set(state: &mut ClusterState, node: NodeId, lease: Option<Lease>, now_s: u64) -> Reply {
    let Some(record) = state.nodes.get(&node) else {
        return Reply::Refused(format!("no node {node}"));
    };
    let own = state.leases.of_nodes.get(&node);
    if own.is_some_and(|own| own.evicting) {
        return Reply::Refused("the node is being evicted, which cannot be undone".into());
    }
    let Some(lease) = lease else {
        let had = state.leases.of_nodes.remove(&node).is_some();
        return if had { Reply::Done } else { Reply::Unchanged };
    };
    if record.role != MachineRole::Rented {
        return Reply::Refused(format!("{} is not rented: only rented machines have leases", record.name));
    }
    if let Some(why) = why_invalid(lease, now_s) {
        return Reply::Refused(why);
    }
    if own == Some(&lease) {
        return Reply::Unchanged;
    }
    state.leases.of_nodes.insert(node, lease);
    Reply::Done
}

/// The node is told to destroy what it holds.
pub(super) fn evict(state: &mut ClusterState, node: NodeId, seen: Option<Lease>, now_s: u64) -> Reply {
    if seen.is_some() && state.leases.of_nodes.get(&node) != seen.as_ref() {
        return Reply::Unchanged;
    }
    match state.leases.of_nodes.get_mut(&node) {
        None => Reply::Refused("the node has no lease; remove it with `pomona node revoke`".into()),
        Some(lease) if lease.evicting => Reply::Unchanged,
        Some(lease) => {
            lease.evicting = true;
            // Whether it says that it has left or not, it is out then.
            lease.ends_s = lease.ends_s.min(now_s.saturating_add(DRAIN_S));
            Reply::Done
        }
    }
}

/// Why a lease is refused, if it is.
fn why_invalid(lease: Lease, now_s: u64) -> Option<String> {
    if lease.evicting || lease.ends_s <= now_s {
        return Some("a lease must end in the future".into());
    }
    (lease.ends_s - now_s > MAX_LEASE_S || lease.drain_s > MAX_LEASE_S)
        .then(|| "a lease must end within ten years".into())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::{KeyPrint, TokenVerifier};

    use super::*;
    use crate::apply::apply;
    use crate::command::Command;
    use crate::lease::due;
    use crate::records::placement::Availability;
    use crate::state::TokenRecord;

    const NODE: NodeId = NodeId::from_bits(1);

    fn rented() -> ClusterState {
        let mut state = ClusterState::default();
        let record = NodeRecord { role: MachineRole::Rented, approved: true, ..NodeRecord::default() };
        state.nodes.insert(NODE, record);
        state
    }

    #[test]
    fn lease_goes_through_drain_eviction_and_expiry() {
        let lease = Lease::until(10_000, 600);
        assert_eq!(lease.phase(0), Phase::Running);
        assert_eq!(lease.phase(9_399), Phase::Running);
        assert_eq!(lease.phase(9_400), Phase::Draining { until_s: 9_880 });
        assert_eq!(lease.phase(9_880), Phase::Evicting);
        assert_eq!(lease.phase(10_000), Phase::Over);
    }

    #[test]
    fn lease_steps_run_once_and_end_in_revocation() {
        let mut state = rented();
        let lease = Some(Lease::until(10_000, 600));
        let set = Command::SetLease { node: NODE, lease, now_s: 5_000 };
        assert_eq!(apply(&mut state, &set), Reply::Done);
        assert!(due(&state, 9_500).is_empty());
        assert_eq!(state.availability(NODE, 9_500), Availability::Draining { until_s: 9_880 });
        let evict = Command::Evict { node: NODE, seen: lease, now_s: 9_900 };
        assert_eq!(due(&state, 9_900), std::slice::from_ref(&evict));
        // Prolonged before that was committed.
        let mut prolonged = state.clone();
        prolonged.leases.of_nodes.insert(NODE, Lease::until(20_000, 600));
        assert_eq!(apply(&mut prolonged, &evict), Reply::Unchanged);
        assert_eq!(apply(&mut state, &evict), Reply::Done);
        assert!(due(&state, 9_950).is_empty());
        assert_matches!(apply(&mut state, &set), Reply::Refused(_), "not taken back");
        let over = due(&state, 10_000);
        assert_eq!(over.len(), 1);
        assert_eq!(due(&state, 99_000), over, "a late leader dates the end alike");
        assert_eq!(apply(&mut state, &over[0]), Reply::Done);
        assert!(state.leases.of_nodes.is_empty() && state.revoked.contains_key(&NODE));
        assert!(due(&state, 10_001).is_empty());
    }

    #[test]
    fn operator_can_only_advance_the_drain_time() {
        let mut state = rented();
        state.leases.of_nodes.insert(NODE, Lease::until(10_000, 600));
        let mut drain = |until_s| {
            state.placement.availability.insert(NODE, Availability::Draining { until_s });
            state.availability(NODE, 9_500)
        };
        assert_eq!(drain(9_600), Availability::Draining { until_s: 9_600 });
        assert_eq!(drain(20_000), Availability::Draining { until_s: 9_880 });
    }

    #[test]
    fn joining_machine_inherits_the_token_lease() {
        let mut state = ClusterState::default();
        apply(&mut state, &Command::Found(pomona_common::ClusterId::from_bits(9)));
        let token = TokenId::from_bits(4);
        let open = |admits, ends_s| Command::OpenToken {
            id: token,
            token: TokenRecord {
                verifier: TokenVerifier([0; 32]),
                admits,
                name: String::new(),
                expires_s: 1_000,
                used_by: None,
            },
            lease: Some(Lease::until(ends_s, 600)),
            now_s: 500,
        };
        let rented = Admits::Node(MachineRole::Rented);
        for refused in [open(Admits::Node(MachineRole::Rack), 90_000), open(rented, 400)] {
            assert_matches!(apply(&mut state, &refused), Reply::Refused(_));
            assert!(state.tokens.is_empty(), "a token without its lease is not opened");
        }
        assert_eq!(apply(&mut state, &open(rented, 90_000)), Reply::Done);
        let consume = Command::ConsumeToken {
            token,
            node: NODE,
            name: "mini".into(),
            key: KeyPrint([1; 32]),
            approved: true,
            now_s: 600,
        };
        assert_eq!(apply(&mut state, &consume), Reply::Done);
        assert_eq!(state.leases.of_nodes[&NODE], Lease::until(90_000, 600));
    }

    #[test]
    fn a_lease_that_was_prolonged_or_lifted_meanwhile_does_not_revoke_its_node() {
        let mut state = rented();
        state.leases.of_nodes.insert(NODE, Lease::until(10_000, 600));
        let over = due(&state, 10_000);
        assert_matches!(over[..], [Command::EndLease { .. }], "{over:?}");

        for lease in [Some(Lease::until(20_000, 600)), None] {
            let mut changed = state.clone();
            let set = Command::SetLease { node: NODE, lease, now_s: 9_999 };
            assert_eq!(apply(&mut changed, &set), Reply::Done);
            apply(&mut changed, &over[0]);
            assert!(changed.nodes.contains_key(&NODE) && changed.revoked.is_empty(), "{lease:?}");
            assert!(due(&changed, 10_000).is_empty(), "{lease:?}");
        }

        assert_eq!(apply(&mut state, &over[0]), Reply::Done);
        assert!(state.revoked.contains_key(&NODE));
    }
}
