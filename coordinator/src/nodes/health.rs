//! Describes a member for the metrics, and decides whether its absence is an outage. Pure.

use pomona_admin::node_state::NodeState;
use pomona_admin::status::NodeStatus;
use pomona_api::Member;
use pomona_common::MachineRole;
use pomona_decide::Presence;

pub(crate) fn member(node: &NodeStatus) -> Member {
    let state = node.state();
    let has_served = !matches!(state, NodeState::Unapproved | NodeState::NotStarted);
    // The end of a lease drains its machine too.
    let may_leave = node.role == MachineRole::Laptop || node.availability.is_draining();

    Member {
        node: node.id,
        name: node.name.clone(),
        role: node.role,
        state: state.to_string().replace(' ', "_"),
        is_up: node.presence == Presence::Here,
        is_expected: has_served && !may_leave,
        illness: node.illness,
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::MachineRole::{Laptop, Rack, Rented};
    use pomona_common::NodeId;
    use pomona_decide::{Availability, ClusterState, Lease, presence};

    use super::*;

    const NODE: NodeId = NodeId::from_bits(9);

    /// A node that has served, and has no session now.
    fn absent(role: MachineRole) -> NodeStatus {
        let mut node = NodeStatus::without_session(NODE, "mini".to_owned(), role);
        (node.presence, node.target) = (presence(role, None), Some(Default::default()));
        node
    }

    fn is_outage(node: &NodeStatus) -> bool {
        let member = member(node);
        assert_eq!(serde_json::to_value(node.state()).unwrap(), member.state);
        member.is_expected && !member.is_up
    }

    #[test]
    fn a_silent_rack_or_rented_mac_is_an_outage_and_a_laptop_is_none() {
        for (role, expected) in [(Rack, true), (Rented, true), (Laptop, false)] {
            let silent = [
                absent(role),
                NodeStatus { stopped: true, ..absent(role) },
                NodeStatus { availability: Availability::Cordoned, ..absent(role) },
                NodeStatus { presence: Presence::Suspected, ..absent(role) },
            ];
            for node in silent {
                assert_eq!(is_outage(&node), expected, "{node:?}");
            }
            assert!(!is_outage(&NodeStatus { presence: Presence::Here, ..absent(role) }));
        }
    }

    #[test]
    fn a_drained_unapproved_or_unstarted_machine_is_no_outage() {
        for node in [
            NodeStatus { availability: Availability::Draining { until_s: 9 }, ..absent(Rack) },
            NodeStatus { approved: false, ..absent(Rack) },
            NodeStatus { target: None, ..absent(Rack) },
        ] {
            assert!(!is_outage(&node), "{node:?}");
        }
    }

    #[test]
    fn a_rented_mac_is_missed_only_until_its_lease_drains_it() {
        let mut state = ClusterState::default();
        state.leases.of_nodes.insert(NODE, Lease::until(1000, 100));

        for (now_s, expected) in [(899, true), (900, false), (990, false), (5000, false)] {
            let node = NodeStatus { availability: state.availability(NODE, now_s), ..absent(Rented) };
            assert_eq!(is_outage(&node), expected, "{now_s}");
        }
    }
}
