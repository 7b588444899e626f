//! Listing and removal of coordinators.

use std::future::{Ready, ready};

use pomona_admin::Changed;
use pomona_admin::coordinators::{self as api, CoordinatorStatus};
use pomona_decide::Command;
use pomona_raft::{Replica, STORED, Transport};

use super::{AdminCaller, AdminError, Routes, bad_request, conflict, write};
use crate::peers::Peers;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::LIST, list).add(&api::REMOVE, remove)
}

fn list(admin: AdminCaller, []: [String; 0], (): ()) -> Ready<Result<Vec<CoordinatorStatus>, AdminError>> {
    ready(Ok(listed(&admin.backend.replica, &admin.peers)))
}

async fn remove(admin: AdminCaller, [number]: [String; 1], (): ()) -> Result<Changed, AdminError> {
    let invalid = |_| {
        bad_request(format!(
            "`{number}` is not a coordinator's number; see `pomona coordinator list`"
        ))
    };
    let number: u64 = number.parse().map_err(invalid)?;
    if let Some(why) = admin.blobs.refuses_removal(number).await {
        return Err(conflict(why));
    }
    write(&admin, Command::RemoveCoordinator(number)).await
}

/// All coordinators as seen from here; without a quorum this may be out of date.
pub(super) fn listed(replica: &Replica, peers: &Peers) -> Vec<CoordinatorStatus> {
    let state = replica.known();
    let (members, leader, connected) = (replica.members(), replica.leader(), peers.peers());
    let records = state.coordinators.iter();
    records
        .map(|(number, record)| {
            let this = *number == replica.number();
            let round_trip = peers.session(*number).map(|session| session.round_trip());
            CoordinatorStatus {
                number: *number,
                name: record.name.clone(),
                address: record.address,
                laptop: record.laptop,
                votes: members.voters.contains(number),
                behind: members.learners.get(number).copied().flatten(),
                leads: leader == Some(*number),
                connected: this || connected.contains(number),
                round_trip_ms: round_trip.map(|trip| trip.as_millis() as u64),
                this,
                stored_version: if this {
                    Some(u16::from(STORED))
                } else {
                    peers.version(*number)
                },
            }
        })
        .collect()
}
