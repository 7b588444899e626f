//! Commands that add, update and remove coordinators.

use std::net::SocketAddr;

use pomona_common::policy::spending::IngressId;
use pomona_common::{BatchOwner, KeyPrint, NodeId, limits};

use super::{batches, keys};
use crate::records::membership::CoordinatorRecord;
use crate::records::names::printable;
use crate::records::reply::Reply;
use crate::state::ClusterState;

/// The one that founds the cluster needs no token.
pub(super) fn found(state: &mut ClusterState) {
    state.last_coordinator = 1;
    state.coordinators.insert(1, CoordinatorRecord::default());
}

pub(super) fn announce(
    state: &mut ClusterState,
    number: u64,
    name: &str,
    laptop: bool,
    address: SocketAddr,
) -> Reply {
    if address.port() == 0 || address.ip().is_unspecified() || address.ip().is_multicast() {
        return Reply::Refused(format!("{address} is not an address that other machines can connect to"));
    }
    let Some(record) = state.coordinators.get_mut(&number) else {
        return Reply::Refused(format!("coordinator {number} does not belong to this cluster"));
    };
    // The token's name, or the first one that the machine had, stays.
    let name = match record.name.as_str() {
        "" => printable(name),
        known => known.to_owned(),
    };
    let named = CoordinatorRecord { name, address: Some(address), laptop, joined_as: record.joined_as };
    if *record == named {
        return Reply::Unchanged;
    }
    *record = named;
    Reply::Done
}

/// Gives the machine that shows a coordinator's token a number.
pub(super) fn admit(state: &mut ClusterState, name: &str, joined_as: (NodeId, KeyPrint)) -> Reply {
    if state.coordinators.len() >= limits::COORDINATORS {
        return Reply::Refused(format!(
            "the cluster has reached its limit of {} coordinators; remove one with `pomona coordinator remove`",
            limits::COORDINATORS
        ));
    }
    state.last_coordinator = state.last_coordinator.saturating_add(1);
    let record = CoordinatorRecord {
        name: printable(name),
        joined_as: Some(joined_as),
        ..CoordinatorRecord::default()
    };
    state.coordinators.insert(state.last_coordinator, record);
    Reply::Done
}

pub(super) fn skip_numbers(state: &mut ClusterState, last: u64) -> Reply {
    if last <= state.last_coordinator {
        return Reply::Unchanged;
    }

    state.skipped_coordinators.insert((state.last_coordinator + 1, last));
    state.last_coordinator = last;
    Reply::Done
}

/// As [`remove`], but the machine keeps its batch jobs and files.
pub(super) fn retire(state: &mut ClusterState, number: u64, heir: Option<NodeId>) -> Reply {
    let is_removable = state.coordinators.len() > 1;
    if let Some(record) = state.coordinators.get(&number).filter(|_| is_removable) {
        let joined = record.joined_as.map(|(node, _)| node);
        state.former_coordinators.extend(joined);
        if let Some(heir) = heir.filter(|heir| !state.revoked.contains_key(heir)) {
            let from = BatchOwner::Keyless(IngressId::Coordinator(number));
            batches::change_owner(state, from, BatchOwner::Keyless(IngressId::Node(heir)));
        }
    }
    remove(state, number)
}

pub(super) fn remove(state: &mut ClusterState, number: u64) -> Reply {
    if !state.coordinators.contains_key(&number) {
        let was = state.removed_coordinators().any(|removed| removed == number);
        return if was {
            Reply::Unchanged
        } else {
            Reply::Refused(format!("there is no coordinator {number}; see `pomona coordinator list`"))
        };
    }
    if state.coordinators.len() == 1 {
        return Reply::Refused(
            "it is the only coordinator; add another first, with `pomona coordinator add`".into(),
        );
    }
    state.coordinators.remove(&number);
    keys::forget_entry(state, IngressId::Coordinator(number));
    Reply::Done
}
