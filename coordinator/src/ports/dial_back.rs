//! Dials the machines that cannot reach this coordinator, so that they dial back; see `pomona_link::dial_back`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pomona_clocks::wall_s;
use pomona_common::{HostPort, limits};
use pomona_link::{Endpoint, Purpose};
use pomona_raft::Replica;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::nodes::sessions::Sessions;

const DIAL_INTERVAL: Duration = Duration::from_secs(1);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Addresses of one name that are tried.
const MAX_ADDRESSES: usize = 4;
/// Interval between log lines about one machine that stays away.
const LOG_INTERVAL: Duration = Duration::from_mins(5);

pub(crate) async fn run(endpoint: Arc<Endpoint>, replica: Replica, sessions: Arc<Sessions>) {
    let mut dials = JoinSet::new();
    let mut dialling = BTreeSet::new();
    let mut logged: BTreeMap<HostPort, Instant> = BTreeMap::new();
    loop {
        while let Some(ended) = dials.try_join_next() {
            let Ok((address, outcome)) = ended else {
                // A failed task does not tell its address.
                dialling.clear();
                continue;
            };
            dialling.remove(&address);
            logged.retain(|_, at| at.elapsed() < LOG_INTERVAL);
            if let Err(error) = outcome
                && !logged.contains_key(&address)
            {
                tracing::info!(%address, %error, "dialled a machine that is not connected");
                logged.insert(address, Instant::now());
            }
        }
        let is_connected = |node| sessions.get(node).is_some();
        for address in replica.known().due_dials(wall_s(), is_connected) {
            if dialling.insert(address.clone()) {
                let endpoint = endpoint.clone();
                dials.spawn(async move {
                    let outcome = dial(&endpoint, &address).await;
                    (address, outcome)
                });
            }
        }
        pomona_clocks::tick(DIAL_INTERVAL).await;
    }
}

/// Resolves the name each time: a hosted machine may get another address.
async fn dial(endpoint: &Endpoint, target: &HostPort) -> Result<(), String> {
    let own = endpoint.local_address().map_err(|error| error.to_string())?;
    let found = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(target.to_string()))
        .await
        .map_err(|_| "its name was not resolved in time".to_owned())?
        .map_err(|error| error.to_string())?;
    let mut why = format!("it has no address that {own} can reach: run `pomona listen` on this machine");
    let usable = found.filter(|address| {
        (own.is_ipv6() || address.is_ipv4()) && (address.ip().is_loopback() || !own.ip().is_loopback())
    });
    for address in usable.take(MAX_ADDRESSES) {
        match endpoint.dial(address, Purpose::DialBack).await {
            Ok(session) => {
                // The node closes it once it has checked this coordinator's certificate.
                let _ = timeout(limits::QUIC_HANDSHAKE_TIMEOUT, session.ended()).await;
                return Ok(());
            }
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}
