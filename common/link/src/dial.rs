//! Opens outgoing connections and sessions.

use std::net::SocketAddr;

use pomona_common::{NodeId, limits};

use crate::error::LinkError;
use crate::identity::Identity;
use crate::purpose::Purpose;
use crate::role::Role;
use crate::send_probe::probe_send;
use crate::session::{Session, is_about_validity};
use crate::{dial_back, reply_address, tls};

/// A port that only dials.
pub(crate) fn client_socket(address: SocketAddr) -> Result<quinn::Endpoint, LinkError> {
    let runtime = std::sync::Arc::new(crate::timers::AlignedRuntime);
    let open = |socket| quinn::Endpoint::new(quinn::EndpointConfig::default(), None, socket, runtime);
    std::net::UdpSocket::bind(address).and_then(open).map_err(|source| LinkError::Bind { address, source })
}

/// Opens a session from a socket, speaking no newer version of a protocol than the one beside the identity.
pub(crate) async fn open(
    socket: &quinn::Endpoint,
    (identity, newest): (&Identity, u16),
    address: SocketAddr,
    purpose: Purpose,
) -> Result<Session, LinkError> {
    let failed = |reason: String| LinkError::Connect { address, reason };
    let config = tls::client_config(identity, purpose.protocols(newest))?;
    let of_a_node = matches!(purpose, Purpose::Weights | Purpose::DialBack);
    // Server names tell the kind of process, not which one.
    let kind = if of_a_node { Role::Node(NodeId::from_bits(0)) } else { Role::Coordinator(0) };
    let name = kind.server_name(identity.cluster());
    let connection = connect(socket, config, address, &name).await?;
    let peer = tls::peer(&connection, identity.cluster())?;
    let (_, version) = tls::negotiated(&connection)
        .ok_or_else(|| failed("no common protocol version: update Pomona on the older machine".into()))?;
    purpose.check_version(version, &connection, peer.role)?;
    if peer.role.node().is_some() == of_a_node {
        Ok(Session::new(connection, peer, purpose, version))
    } else {
        Err(failed(format!("the peer has an unexpected role: {}", peer.role)))
    }
}

/// Dials, within the time that a handshake may take.
pub(crate) async fn connect(
    endpoint: &quinn::Endpoint,
    config: quinn::ClientConfig,
    address: SocketAddr,
    server_name: &str,
) -> Result<quinn::Connection, LinkError> {
    let failed = |reason: String| LinkError::Connect { address, reason };
    let routed = dial_back::socket_toward(address);
    let endpoint = routed.as_ref().unwrap_or(endpoint);
    let start = |to: SocketAddr| {
        endpoint.connect_with(config.clone(), to, server_name).map_err(|error| match error {
            quinn::ConnectError::EndpointStopping => LinkError::SocketLost,
            error => failed(error.to_string()),
        })
    };
    let connecting = async {
        let first = start(address)?;
        let other = tokio::select! {
            biased;
            outcome = first => return Ok(outcome),
            other = reply_address::other_than(address) => other,
        };
        tracing::debug!(%address, %other, "the peer replies from another address");
        Ok::<_, LinkError>(start(other)?.await)
    };
    tokio::time::timeout(limits::QUIC_HANDSHAKE_TIMEOUT, connecting)
        .await
        .map_err(|_| explain_timeout(address))??
        .map_err(|error| match error {
            quinn::ConnectionError::TimedOut => explain_timeout(address),
            error if is_about_validity(&error) => LinkError::ClocksDiffer(address),
            error => failed(error.to_string()),
        })
}

/// Tells a silent peer from datagrams that never left this machine.
fn explain_timeout(address: SocketAddr) -> LinkError {
    match probe_send(address) {
        Ok(()) => LinkError::NoAnswer(address),
        Err(refused) => refused.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_timeout_names_the_errno_of_a_refused_send() -> std::io::Result<()> {
        let silent = std::net::UdpSocket::bind("127.0.0.1:0")?;
        let error = explain_timeout(silent.local_addr()?);
        assert!(error.to_string().ends_with("no answer"), "{error}");

        // No system sends to port 0.
        let error = explain_timeout(([127, 0, 0, 1], 0).into());
        assert_matches!(&error, LinkError::Send(refused) if refused.errno().is_some());
        assert!(error.to_string().contains("os error"), "{error}");
        Ok(())
    }
}
