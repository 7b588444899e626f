//! Listing and removal of coordinators.

use std::future::{Ready, ready};
use std::time::Duration;

use pomona_admin::access::Caller;
use pomona_admin::batches::{BatchData, Removal};
use pomona_admin::coordinators::{self as api, CoordinatorStatus, Retirement, UsageCopy};
use pomona_admin::{Changed, ErrorCode};
use pomona_common::policy::spending::IngressId;
use pomona_common::{BatchOwner, StateFolder};
use pomona_decide::Command;
use pomona_link::coordinator_credentials::RemovalState;
use pomona_raft::{Replica, STORED, Transport};
use tokio::time::{Instant, sleep};

use super::handover::hand_over;
use super::{AdminCaller, AdminError, Routes, bad_request, conflict, current, usage_copy, write};
use crate::coordinators::peers::Peers;

/// The leader waits up to 2 s for a learner to hear of its removal, and then commits twice.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(4);
const MEMBER_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::LIST, list).add(&api::REMOVE, remove).add(&api::COPY_USAGE, copy_usage)
}

fn list(admin: AdminCaller, []: [String; 0], (): ()) -> Ready<Result<Vec<CoordinatorStatus>, AdminError>> {
    ready(Ok(listed(&admin.backend.replica, &admin.peers)))
}

fn parse_number(text: &str) -> Result<u64, AdminError> {
    text.parse().map_err(|_| {
        bad_request(format!("`{text}` is not a coordinator's number; see `pomona coordinator list`"))
    })
}

async fn copy_usage(admin: AdminCaller, [number]: [String; 1], (): ()) -> Result<UsageCopy, AdminError> {
    Ok(usage_copy::step(&admin, parse_number(&number)?).await)
}

async fn remove(admin: AdminCaller, [number]: [String; 1], (): ()) -> Result<Retirement, AdminError> {
    let number = parse_number(&number)?;
    if let Some(why) = admin.blobs.refuses_removal(number).await {
        return Err(conflict(why));
    }
    let state = current(&admin).await?;
    let replica = &admin.backend.replica;
    let is_move = admin.origin == Caller::Local && number == replica.number();
    // Only the machine itself knows a node that has not started yet.
    let own = StateFolder::containing(&admin.authority_folder).node_id().filter(|_| is_move);
    let own = own.filter(|node| !state.revoked.contains_key(node));
    let heir = own.or_else(|| state.node_beside(number));
    let owner = BatchOwner::Keyless(IngressId::Coordinator(number));
    let data = BatchData::of(&state, |other| other == owner);
    // First, because a removed coordinator can neither write nor call the others.
    let handover = if is_move && state.coordinators.contains_key(&number) && state.coordinators.len() > 1 {
        Some(hand_over(&admin, listed(replica, &admin.peers), heir).await)
    } else {
        None
    };
    let changed = match write(&admin, Command::RetireCoordinator { number, heir }).await {
        Ok(Changed { changed }) => changed,
        // The leader ends its session with a removed coordinator, which can lose the reply but not the commit.
        Err(error)
            if error.code == ErrorCode::NoQuorum && replica.known().has_removed_coordinator(number) =>
        {
            true
        }
        Err(error) => return Err(error),
    };
    if number != replica.number() {
        await_end_as_member(replica, number).await;
    }

    let (kept, deleted) =
        if heir.is_some() { (data, BatchData::default()) } else { (BatchData::default(), data) };
    let removal = Removal { changed, deleted, kept };
    Ok(Retirement { removal, handover })
}

/// Until Raft has dropped a removed coordinator, a backup or a restart may need its vote.
async fn await_end_as_member(replica: &Replica, number: u64) {
    let deadline = Instant::now() + MEMBER_CHANGE_TIMEOUT;
    while replica.members().contains(number) && Instant::now() < deadline {
        sleep(MEMBER_POLL_INTERVAL).await;
    }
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
            let stopped = if this { replica.stopped() } else { replica.stopped_peer(*number) };
            let removal = peers.removal_of(*number);
            let health = replica.health_of(*number);
            CoordinatorStatus {
                number: *number,
                name: record.name.clone(),
                address: record.address,
                laptop: record.laptop,
                votes: members.voters.contains(number),
                behind: members.learners.get(number).copied().flatten(),
                leads: leader == Some(*number) && stopped.is_none(),
                connected: this || connected.contains(number),
                round_trip_ms: round_trip.map(|trip| trip.as_millis() as u64),
                this,
                stopped,
                waits: if this { replica.is_waiting() } else { health.is_waiting },
                differs_in: health.differences.into_iter().map(str::to_owned).collect(),
                duplicate: peers.duplicate_refusal().reason().filter(|_| this),
                clock_differs: round_trip.is_none()
                    && record.address.is_some_and(|address| peers.clock_differs(address)),
                refused: round_trip.is_none() && peers.is_outdated(*number),
                retired: removal.map(|removal| removal != RemovalState::Member),
                removed_by: removal.and_then(RemovalState::told_by),
                stored_version: if this { Some(u16::from(STORED)) } else { peers.version(*number) },
            }
        })
        .collect()
}
