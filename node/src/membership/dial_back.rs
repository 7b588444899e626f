//! The port at which coordinators dial a machine that cannot reach them; see `pomona_link::dial_back`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pomona_cluster_config::Config;
use pomona_common::{NodeId, limits};
use pomona_link::dial_back::{self, DialBackPort};
use pomona_link::join::Joined;
use pomona_link::{GivenAddresses, JoinToken, LinkError};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::cluster::coordinators::Coordinators;
use crate::cluster::credentials::Credentials;
use crate::{NodeError, join_cluster};

/// Coordinators dial every few seconds.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The address at which this machine's node waits for coordinators, if it joined that way.
///
/// # Errors
/// The stored address is damaged.
pub fn dial_back_address(config: &Config) -> Result<Option<SocketAddr>, LinkError> {
    dial_back::stored_address(&config.state_folder().membership())
}

/// As [`join_cluster`], through a coordinator that dials this machine at `listen`. Returns its address too.
///
/// # Errors
/// As that, or the port is taken, or no coordinator dials in time.
pub async fn join_when_dialled(
    config: &Config,
    token: &JoinToken,
    listen: SocketAddr,
    name: &str,
) -> Result<(Joined, SocketAddr), NodeError> {
    let port = DialBackPort::open(listen, None)?;
    // A join replaces the folder that holds them.
    let file = GivenAddresses::in_state(&config.state);
    let given = file.read()?;
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut failure = NodeError::NotDialled { address: listen };
    while Instant::now() < deadline
        && let Ok(Some(dial)) = timeout_at(deadline, port.accept()).await
    {
        let address = dial.finish(None).await?.address;
        match join_cluster(config, token, address, name).await {
            Ok(joined) => {
                dial_back::store_address(&config.state_folder().membership(), listen)?;
                // Also if there are none: without the file, the router's temporary address would count as given.
                file.write(&given)?;
                return Ok((joined, address));
            }
            // Anyone may dial a public port, but only the token's cluster passes the handshake.
            Err(
                error @ NodeError::Link(
                    LinkError::NoAnswer(_) | LinkError::Connect { .. } | LinkError::ClocksDiffer(_),
                ),
            ) => failure = error,
            Err(error) => return Err(error),
        }
    }
    Err(failure)
}

/// Opens the port if this node has one, and passes its callers on until the stop.
pub(crate) fn start(
    config: &Config,
    (id, credentials): (NodeId, Arc<Credentials>),
    coordinators: Coordinators,
    tasks: &mut JoinSet<()>,
    stop: CancellationToken,
) -> Result<(), LinkError> {
    let Some(address) = dial_back_address(config)? else {
        return Ok(());
    };
    let port = DialBackPort::open(address, Some(&credentials.identity(id)?))?;
    tracing::info!(%address, "waiting for coordinators to dial");
    tasks.spawn(async move {
        stop.run_until_cancelled(serve(&port, (id, &credentials), &coordinators)).await;
    });
    Ok(())
}

async fn serve(port: &DialBackPort, (id, credentials): (NodeId, &Credentials), coordinators: &Coordinators) {
    let mut handshakes = JoinSet::new();
    loop {
        tokio::select! {
            dial = port.accept(), if handshakes.len() < limits::QUIC_HANDSHAKES => {
                let Some(dial) = dial else {
                    return;
                };
                let identity = credentials.identity(id);
                handshakes.spawn(async move { dial.finish(Some(&identity?)).await });
            }
            Some(Ok(ended)) = handshakes.join_next() => match ended {
                Ok(caller) => coordinators.dial_back(caller),
                // Not louder: a public port is scanned all day.
                Err(error) => tracing::debug!(%error, "dial refused"),
            },
        }
    }
}
