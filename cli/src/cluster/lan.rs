//! The local network: its coordinators, and which addresses are private.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use pomona_common::{ClusterId, limits};
use pomona_discovery::Discovery;

/// Coordinators of a LAN answer within a second; some are slow.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The first coordinator that is found is enough: it knows the others.
pub(crate) fn found_on_lan(cluster: ClusterId) -> anyhow::Result<Vec<SocketAddr>> {
    let (sender, sightings) = std::sync::mpsc::sync_channel(limits::CONTACTS);
    let _discovery = Discovery::start(cluster, None, move |sighting| {
        if sighting.coordinator().is_some() {
            // A full channel has enough of them.
            let _ = sender.try_send(sighting.address);
        }
    })?;
    let first = sightings.recv_timeout(DISCOVERY_TIMEOUT).ok();
    // Its other addresses come with it.
    Ok(first.into_iter().chain(sightings.try_iter().take(8)).collect())
}

pub(crate) fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}
