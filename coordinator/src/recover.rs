//! Recovery without a majority of the coordinators.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use pomona_cluster_config::Config;
use pomona_decide::{Audited, ClusterState, Command};
use pomona_link::{Authority, CloseCode, Endpoint, Purpose, Role, coordinator_credentials};

use crate::admin::audit::record_of;
use crate::error::CoordinatorError;
use crate::membership::authority::{FOUNDER, authority_folder};

/// A coordinator that has not refused a session by then is lost, or still counts this one as a member.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The address of a running coordinator that has removed this machine's stopped one. `state` is the stopped one's.
pub async fn find_successor(config: &Config, own: u64, state: &ClusterState) -> Option<SocketAddr> {
    let authority = Authority::open(&authority_folder(config)).ok()?;
    let mut addresses =
        coordinator_credentials::read_coordinators(&authority_folder(config)).unwrap_or_default();
    addresses.extend(state.coordinator_addresses().into_iter().map(|(_, address)| address));
    addresses.sort_unstable();
    addresses.dedup();

    let refusal = async |address: SocketAddr| {
        let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let local = SocketAddr::new(if address.ip().is_loopback() { address.ip() } else { any }, 0);
        let endpoint = Endpoint::client(local, authority.issue(Role::Coordinator(own)).ok()?).ok()?;
        let session = endpoint.dial(address, Purpose::Raft).await.ok()?;
        session.ended().await;

        let is_trusted = !state.has_removed_coordinator(session.peer().role.coordinator()?);
        (is_trusted && session.close_code() == Some(CloseCode::RemovedCoordinator)).then_some(address)
    };
    let probes = addresses.into_iter().map(|address| tokio::time::timeout(PROBE_TIMEOUT, refusal(address)));
    join_all(probes).await.into_iter().flatten().flatten().next()
}

/// Makes this machine's stopped coordinator the only one. Removes the others, and returns their numbers.
///
/// # Errors
/// It runs, or its files cannot be read or written.
pub fn recover(config: &Config, by: &str) -> Result<Vec<u64>, CoordinatorError> {
    let number = coordinator_credentials::read_number(&authority_folder(config))?.unwrap_or(FOUNDER);
    let mut lost = Vec::new();
    pomona_raft::recover(&config.state_folder().coordinator(), number, |state| {
        let others = state.coordinators.keys().filter(|other| **other != number);
        lost.extend(others.copied());
        let remove = |other: &u64| {
            let command = Command::RetireCoordinator { number: *other, heir: state.node_beside(*other) };
            let record = record_of(state, &command, by);
            Command::Audited(Box::new(Audited { record, command }))
        };
        let now_s = pomona_clocks::wall_s();
        let removals = lost.iter().map(remove);
        removals.chain([Command::BeginEpoch { now_s }]).collect()
    })?;

    coordinator_credentials::write_removal_notice(&authority_folder(config), None)?;
    Ok(lost)
}

/// The number of this machine's stopped coordinator, and the state that it has applied.
///
/// # Errors
/// It runs, or its files cannot be read.
pub fn stored_state(config: &Config) -> Result<(u64, ClusterState), CoordinatorError> {
    let number = coordinator_credentials::read_number(&authority_folder(config))?.unwrap_or(FOUNDER);
    Ok((number, pomona_raft::stored_state(&config.state_folder().coordinator())?))
}
