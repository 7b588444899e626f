//! Access matrix: every kind of client, for every purpose, at every kind of server.

use std::assert_matches;
use std::net::SocketAddr;
use std::sync::Arc;

use pomona_common::{ClusterId, NodeId};

use crate::authority::Authority;
use crate::endpoint::{Accepted, Endpoint};
use crate::identity::Identity;
use crate::join::PinnedAuthority;
use crate::purpose::Purpose;
use crate::role::Role;
use crate::tls;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    /// A machine without certificate.
    Anonymous,
    Node,
    Coordinator,
    /// With the right names, but from another authority.
    NodeOfOthers,
    CoordinatorOfOthers,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Session,
    Joining,
    Renewing,
    Nothing,
}

const CLIENTS: [Client; 5] =
    [Client::Anonymous, Client::Node, Client::Coordinator, Client::NodeOfOthers, Client::CoordinatorOfOthers];

/// What design and `security.md` allow; the rest is refused.
fn allowed(client: Client, purpose: Purpose, at_a_node: bool) -> Outcome {
    match (client, purpose, at_a_node) {
        (Client::Anonymous, Purpose::Join, false) => Outcome::Joining,
        (Client::Anonymous, Purpose::Renew, false) => Outcome::Renewing,
        (Client::Node, Purpose::Control | Purpose::RelayedWeights | Purpose::Give, false)
        | (Client::Coordinator, Purpose::Raft, false)
        | (Client::Node, Purpose::Weights, true) => Outcome::Session,
        _ => Outcome::Nothing,
    }
}

pub(crate) fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// Dials as this client, without a regular client's own checks.
async fn dial(identity: Option<&Identity>, own: &Authority, at: SocketAddr, purpose: Purpose, name: &str) {
    let protocols = purpose.protocols(u16::MAX);
    let config = match identity {
        Some(identity) => {
            tls::client_config_trusting(identity, Arc::new(PinnedAuthority(own.print())), protocols)
        }
        None => tls::join_config(Arc::new(PinnedAuthority(own.print())), protocols),
    };
    let endpoint = quinn::Endpoint::client(loopback());
    let (Ok(config), Ok(endpoint)) = (config, endpoint) else {
        return;
    };
    if let Ok(connecting) = endpoint.connect_with(config, at, name)
        && let Ok(connection) = connecting.await
    {
        connection.closed().await;
    }
}

async fn handshake(
    server: Identity,
    client: Option<&Identity>,
    own: &Authority,
    purpose: Purpose,
) -> Result<Outcome, Box<dyn std::error::Error>> {
    let name = server.role().server_name(own.cluster());
    let server = Endpoint::server(loopback(), server)?;
    let at = server.local_address()?;
    let accept = async {
        let incoming = server.accept().await?;
        Some(match incoming.finish().await {
            Ok(Accepted::Session(_)) => Outcome::Session,
            Ok(Accepted::Joining(_)) => Outcome::Joining,
            Ok(Accepted::Renewing(_)) => Outcome::Renewing,
            Err(_) => Outcome::Nothing,
        })
    };
    let dialling = dial(client, own, at, purpose, &name);
    let outcome = tokio::select! {
        outcome = accept => outcome,
        () = async {
            dialling.await;
            // The server has the last word.
            std::future::pending::<()>().await;
        } => None,
    };
    Ok(outcome.unwrap_or(Outcome::Nothing))
}

#[tokio::test]
async fn client_access_matrix_is_enforced() -> Result<(), Box<dyn std::error::Error>> {
    let (own_folder, other_folder) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let cluster = ClusterId::from_bits(1);
    let own = Authority::open_or_create(own_folder.path(), cluster)?;
    let others = Authority::open_or_create(other_folder.path(), cluster)?;
    let node = Role::Node(NodeId::from_bits(7));
    let mut cells = 0;
    for at_a_node in [false, true] {
        for client in CLIENTS {
            let identity = match client {
                Client::Anonymous => None,
                Client::Node => Some(own.issue(node)?),
                Client::Coordinator => Some(own.issue(Role::Coordinator(2))?),
                Client::NodeOfOthers => Some(others.issue(node)?),
                Client::CoordinatorOfOthers => Some(others.issue(Role::Coordinator(2))?),
            };
            for purpose in Purpose::ALL {
                let server = if at_a_node { node } else { Role::Coordinator(1) };
                let outcome = handshake(own.issue(server)?, identity.as_ref(), &own, purpose).await?;
                let wanted = allowed(client, purpose, at_a_node);
                assert_eq!(outcome, wanted, "{client:?} for {purpose:?} at {server}");
                cells += 1;
            }
        }
    }
    assert_eq!(cells, 2 * CLIENTS.len() * Purpose::ALL.len());
    Ok(())
}

#[tokio::test]
async fn an_outdated_client_is_named_and_gets_the_reason() -> Result<(), Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1))?;
    let server = Endpoint::server(loopback(), authority.issue(Role::Coordinator(1))?)?;
    let name = Role::Coordinator(1).server_name(authority.cluster());
    let node = authority.issue(Role::Node(NodeId::from_bits(7)))?;
    let config = tls::client_config(&node, Purpose::Control.protocols(30))?;
    let socket = quinn::Endpoint::client(loopback())?;
    let connecting = socket.connect_with(config, server.local_address()?, &name)?;
    let incoming = server.accept().await.ok_or("the port is closed")?;
    let refusal = incoming.finish().await.err().ok_or("the client got in")?;
    let closed = connecting.await?.closed().await;
    assert_matches!(refusal, crate::LinkError::OutdatedPeer { peer, .. } if peer == node.role());
    assert!(closed.to_string().contains("version 30 is too old (31 is the oldest supported)"), "{closed}");
    Ok(())
}
