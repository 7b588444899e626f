//! Measures the network paths to the coordinators that this node has sessions with, and changes to a faster one when
//! idle.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::lasting::EndOnPanic;
use pomona_link::{LinkError, Purpose};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::coordinators::Coordinators;
use crate::session::SessionContext;

/// Interval between checks for due measurements.
const PATH_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Addresses of one coordinator that are measured.
const MAX_MEASURED_ADDRESSES: usize = 8;

/// Runs until the stop.
pub(crate) async fn watch(
    coordinators: Coordinators,
    context: Arc<SessionContext>,
    stopped: CancellationToken,
) {
    let _lasting = EndOnPanic;
    while stopped.run_until_cancelled(pomona_clocks::tick(PATH_POLL_INTERVAL)).await.is_some() {
        while let Some((peer, addresses)) = coordinators.paths_due() {
            if addresses.len() < 2 {
                continue;
            }
            let mut measuring = JoinSet::new();
            for address in addresses.into_iter().take(MAX_MEASURED_ADDRESSES) {
                let context = context.clone();
                measuring.spawn(async move { Some((address, measure(&context, peer, address).await.ok()?)) });
            }
            let measured = measuring.join_all().await;
            let round_trips: BTreeMap<_, _> = measured.into_iter().flatten().collect();
            let Some(faster) = coordinators.paths_measured(peer, round_trips) else {
                continue;
            };
            // Answers that this node generates would have to be migrated: they end first.
            if context.is_idle() {
                tracing::info!(coordinator = peer, ?faster, "switching to a faster network path");
                coordinators.switch_path(peer, faster.address);
            } else {
                coordinators.postpone_path_switch(peer);
            }
        }
    }
}

/// Shortest round-trip time of a handshake at this address. Costs that all paths have are in all results.
async fn measure(context: &SessionContext, peer: u64, address: SocketAddr) -> Result<Duration, LinkError> {
    let identity = context.credentials.identity(context.id)?;
    let dialler = &context.dialler;
    let session = dialler.dial(address, Purpose::Control, &identity).await?;
    let round_trip = session.shortest_round_trip();
    let found = session.peer().role.coordinator();
    session.close("measured");
    if found == Some(peer) {
        Ok(round_trip)
    } else {
        Err(LinkError::Closed("a different coordinator answered at this address".into()))
    }
}
