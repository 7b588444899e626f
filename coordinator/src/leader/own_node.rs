//! The role of a node that registers without a token, and so runs beside a coordinator.

use pomona_common::{MachineRole, NodeId};
use pomona_decide::{ClusterState, CoordinatorRecord};

/// `laptop` with a battery, else `rack`. For an older node, `None` until its coordinator has announced the hardware.
pub(crate) fn role(
    state: &ClusterState,
    node: NodeId,
    name: &str,
    has_battery: Option<bool>,
) -> Option<MachineRole> {
    let is_laptop = has_battery.or_else(|| is_beside_laptop(state, node, name))?;
    Some(if is_laptop { MachineRole::Laptop } else { MachineRole::Rack })
}

fn is_beside_laptop(state: &ClusterState, node: NodeId, name: &str) -> Option<bool> {
    let find = |is_match: &dyn Fn(&CoordinatorRecord) -> bool| {
        state.coordinators.values().find(|record| is_match(record))
    };
    let beside = find(&|record| record.joined_as.is_some_and(|(joined, _)| joined == node))
        .or_else(|| find(&|record| record.name == name))
        .or_else(|| find(&|record| record.joined_as.is_none()))?;
    beside.address.map(|_| beside.laptop)
}

#[cfg(test)]
mod tests {
    use pomona_common::KeyPrint;

    use super::*;

    #[test]
    fn the_role_follows_the_nodes_battery_or_else_the_coordinator_beside_it() {
        let mut state = ClusterState::default();
        let machines =
            [("air", true, None, true), ("mini", false, Some(2), true), ("starting", false, Some(3), false)];
        for (number, (name, laptop, joined, is_announced)) in (1..).zip(machines) {
            let record = CoordinatorRecord {
                name: name.into(),
                address: is_announced.then(|| ([10, 0, 0, 1], 7712).into()),
                laptop,
                joined_as: joined.map(|bits| (NodeId::from_bits(bits), KeyPrint([1; 32]))),
            };
            state.coordinators.insert(number, record);
        }
        for (bits, name, expected) in [
            (9, "renamed", Some(MachineRole::Laptop)),
            (2, "air", Some(MachineRole::Rack)),
            (9, "mini", Some(MachineRole::Rack)),
            (3, "starting", None),
        ] {
            let role = |has_battery| role(&state, NodeId::from_bits(bits), name, has_battery);
            assert_eq!(role(None), expected, "{name}");
            assert_eq!(
                [Some(true), Some(false)].map(role),
                [MachineRole::Laptop, MachineRole::Rack].map(Some)
            );
        }
    }
}
