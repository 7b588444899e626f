//! `pomona node dial` and `token create --dial`: coordinators dial a machine that cannot reach them.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use pomona_admin::PING;
use pomona_admin::dials::{self as api, Dial};
use pomona_cluster_config::Config;
use pomona_common::{HostPort, NodeRefusal};
use pomona_link::dial_back::DEFAULT_PORT;
use pomona_link::join::Joined;
use pomona_link::{JoinToken, LinkError};
use pomona_node::NodeError;

use crate::client::admin;
use crate::host::machine::Machine;
use crate::terminal::tables;

/// Ample for a coordinator's next dial, and longer than `admin` remembers a failed call.
const SESSION_TIMEOUT: Duration = Duration::from_secs(6);
const SESSION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Where a machine listens that is dialled at this address.
pub(crate) fn listen_address(address: &HostPort) -> SocketAddr {
    let ip: IpAddr = match address.socket_addr() {
        Some(own) if own.ip().is_loopback() => own.ip(),
        Some(SocketAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        Some(SocketAddr::V4(_)) | None => Ipv4Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(ip, address.port())
}

/// The option of `pomona join` for that machine, as it is typed into a shell.
pub(crate) fn join_option(address: &HostPort) -> String {
    match listen_address(address) {
        at if at == SocketAddr::from((Ipv4Addr::UNSPECIFIED, DEFAULT_PORT)) => "--dial-back".to_owned(),
        SocketAddr::V4(at) => format!("--dial-back={at}"),
        SocketAddr::V6(at) => format!("--dial-back='{at}'"),
    }
}

/// Lets coordinators dial the machine that will join with a token, and later its node.
pub(crate) fn for_token(config: &Config, token_id: &dyn Display, address: &HostPort) -> anyhow::Result<()> {
    let address = Some(address.clone());
    admin::call(config, &api::DIAL_TOKEN, [token_id], &Dial { address }).map(drop)
}

pub(crate) fn for_node(config: &Config, node: &str, address: Option<HostPort>) -> anyhow::Result<()> {
    let dial = Dial { address };
    admin::call(config, &api::DIAL_NODE, [&node], &dial)?;
    tables::say(&match dial.address {
        Some(address) => format!("Coordinators dial {node} at {address} (UDP) while it is not connected."),
        None => format!("Coordinators no longer dial {node}."),
    });
    Ok(())
}

/// Joins through a coordinator that dials this machine at `listen`.
pub(crate) fn join(
    config: &Config,
    token: &JoinToken,
    listen: SocketAddr,
    name: &str,
) -> anyhow::Result<(Joined, SocketAddr)> {
    let port = listen.port();
    tables::inform(&format!("Waiting for a coordinator to dial UDP port {port}."));
    let runtime = crate::host::runtime::current_thread()?;
    match runtime.block_on(pomona_node::join_when_dialled(config, token, listen, name)) {
        Err(NodeError::Link(LinkError::Bind { .. })) if Machine::of(config).serves_admin() => Err(anyhow!(
            "UDP port {port} is in use: stop this machine's node with `pomona down`, and run this line again"
        )),
        joined => Ok(joined?),
    }
}

/// Whether a join failed after a coordinator had dialled this machine. Only open tokens and members are dialled.
pub(crate) fn was_dialled(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<NodeError>(), Some(NodeError::Link(LinkError::Refused(_))))
}

/// Whether the cluster accepts this machine's running node; `None` if it does not run, or has no session.
pub(crate) fn is_node_accepted(config: &Config) -> Option<bool> {
    let machine = Machine::of(config);
    let deadline = Instant::now() + SESSION_TIMEOUT;
    loop {
        let Err(error) = admin::get(config, &PING) else {
            return Some(true);
        };
        let is_running = machine.serves_admin();
        let is_revoked = NodeRefusal::in_message(&error.to_string()) == Some(NodeRefusal::Revoked);
        // A revoked rented node deletes its membership, and ends.
        if is_revoked || !machine.is_member() {
            return Some(false);
        }
        if !is_running || Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(SESSION_POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::parse_dial_address;

    #[test]
    fn join_listens_at_the_port_that_is_dialled() {
        for (host, option) in [
            ("mac.example", "--dial-back"),
            ("203.0.113.7", "--dial-back"),
            ("mac.example:9000", "--dial-back=0.0.0.0:9000"),
            ("2001:db8::1", "--dial-back='[::]:7713'"),
            ("[2001:db8::1]:9000", "--dial-back='[::]:9000'"),
            ("127.0.0.1", "--dial-back=127.0.0.1:7713"),
        ] {
            assert_eq!(join_option(&parse_dial_address(host).unwrap()), option);
        }
    }
}
