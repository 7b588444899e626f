//! Where `pomona join` looks for a coordinator, and which addresses it keeps.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::bail;
use pomona_admin::shell_word;
use pomona_cluster_config::Config;
use pomona_common::HostPort;
use pomona_discovery::MDNS_GROUP;
use pomona_link::{GivenAddresses, JoinToken, SendError, probe_send, resolve};
use pomona_node::reach::Prober;

use crate::cluster::lan::{found_on_lan, is_private};
use crate::terminal::tables;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// Default HTTP ports of a node and of a coordinator.
const USUAL_HTTP_PORTS: [u16; 2] = [7710, 7711];

/// The addresses that a join tries.
pub(super) struct Candidates {
    /// Each with the user's own words for it, if the user gave it.
    addresses: Vec<(SocketAddr, Option<HostPort>)>,
    /// Given before for the same cluster. A join replaces the folder that holds them.
    earlier: Vec<HostPort>,
}

impl Candidates {
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.iter().map(|(address, _)| *address).collect()
    }

    /// Stores the given addresses after a join at `joined`.
    pub(super) fn keep(&self, config: &Config, joined: SocketAddr) {
        let mut given = self.earlier.clone();
        let used = self.addresses.iter().find(|(address, _)| *address == joined);
        let used = used.and_then(|(_, name)| name.clone());
        given.extend(used.filter(|name| !self.earlier.contains(name)));
        if let Err(error) = GivenAddresses::in_state(&config.state).write(&given) {
            tables::inform(&format!(
                "warning: {error}; run `pomona node connect {}` to keep that address",
                shell_word(&joined.to_string())
            ));
        }
    }
}

/// Coordinators to try: from the command line, else the configuration, else the LAN and then this
/// machine. With them, the error if macOS seems to have blocked the search.
pub(super) fn addresses(
    config: &Config,
    coordinator: Option<&str>,
    token: &JoinToken,
) -> anyhow::Result<(Candidates, Option<SendError>)> {
    let is_member = matches!(Prober::open(config), Ok(Some(own)) if own.cluster == token.cluster());
    let earlier = if is_member { GivenAddresses::in_state(&config.state).read()? } else { Vec::new() };
    let given = match coordinator {
        Some(text) => vec![HostPort::parse(text, HostPort::COORDINATOR_PORT)?],
        None => config.coordinators.clone(),
    };
    if !given.is_empty() {
        given.iter().filter_map(http_port_warning).for_each(|warning| tables::inform(&warning));
        let addresses = resolved(&given)?;
        return Ok((Candidates { addresses, earlier }, None));
    }
    let mut found = if config.mdns { found_on_lan(token.cluster())? } else { Vec::new() };
    let refused = (config.mdns && found.is_empty()).then(|| probe_send(MDNS_GROUP).err());
    found.push(config.own_coordinator());
    let addresses = found.into_iter().map(|address| (address, None)).collect();
    let denial = refused.flatten().filter(SendError::may_be_denied);
    Ok((Candidates { addresses, earlier }, denial))
}

/// The URLs that users know have another port than the one for joining. The address is still tried.
fn http_port_warning(given: &HostPort) -> Option<String> {
    let (port, usual) = (given.port(), HostPort::COORDINATOR_PORT);
    USUAL_HTTP_PORTS.contains(&port).then(|| {
        format!("warning: {port} is usually a port for HTTP; machines join at port {usual}, which needs no number in the address")
    })
}

fn resolved(given: &[HostPort]) -> anyhow::Result<Vec<(SocketAddr, Option<HostPort>)>> {
    let (mut addresses, mut failures) = (Vec::new(), Vec::new());
    for (name, found) in given.iter().zip(resolve(given, LOOKUP_TIMEOUT)) {
        match found {
            Ok(found) => addresses.extend(found.into_iter().map(|address| (address, Some(name.clone())))),
            Err(error) => failures.push(format!("the host `{}` is not known ({error})", name.host())),
        }
    }
    if addresses.is_empty() {
        bail!("{}: check the name, and this machine's network and VPN", failures.join("; "));
    }
    Ok(addresses)
}

/// The way out when nothing answers at an address. Two networks often use the same private range, so an address in
/// this machine's own subnet proves nothing.
pub(super) fn advice(silent: SocketAddr) -> String {
    let listen = "run `pomona listen` and `pomona doctor` on that coordinator, and let its firewall pass UDP";
    let dial = "run `pomona node add USER@HOST` or `pomona token create --dial HOST` there, with this machine as HOST";
    if USUAL_HTTP_PORTS.contains(&silent.port()) {
        format!("that is usually a port for HTTP: leave it out, or give port {}", HostPort::COORDINATOR_PORT)
    } else if silent.ip().is_loopback() {
        format!("{listen}; for a coordinator on another machine, give --coordinator HOST:PORT")
    } else if is_private(silent.ip()) {
        format!(
            "on the same network, {listen}; another network cannot reach this private address: {dial}, or use a VPN"
        )
    } else {
        let port = silent.port();
        format!(
            "{listen}; check the VPN, or that its router forwards UDP port {port}; without either, {dial}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_fits_the_kind_of_address() {
        for (address, expected, names_dialling) in [
            ("127.0.0.1:7712", "--coordinator", false),
            ("192.168.1.5:7712", "private address", true),
            ("[fd00::1]:7712", "private address", true),
            ("203.0.113.7:9000", "forwards UDP port 9000", true),
        ] {
            let text = advice(address.parse().unwrap());
            assert!(text.contains("pomona listen") && text.contains(expected), "{text}");
            for way in ["node add", "--dial", "VPN"] {
                assert_eq!(text.contains(way), names_dialling, "{text}");
            }
        }
    }

    #[test]
    fn a_port_of_http_is_named_before_the_wait_and_after_it() {
        let warning = |text| http_port_warning(&HostPort::parse(text, HostPort::COORDINATOR_PORT).unwrap());
        assert!(warning("mini:7711").is_some_and(|warning| warning.contains("7712")));
        assert_eq!(["mini", "mini:9000"].map(warning), [None, None]);

        let text = advice("192.168.1.5:7711".parse().unwrap());
        assert!(text.contains("7712") && !text.contains("VPN"), "{text}");
    }
}
