//! Coordinators dial a node's port, and the node dials back from it.

use std::net::SocketAddr;

use pomona_common::{ClusterId, NodeId};
use pomona_link::dial_back::{Caller, DialBackPort};
use pomona_link::{Accepted, Authority, Dialler, Endpoint, Identity, LinkError, Purpose, Role};

const NODE: Role = Role::Node(NodeId::from_bits(7));

fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

fn authority() -> Authority {
    let folder = tempfile::tempdir().unwrap();
    Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap()
}

async fn dial(from: &Endpoint, port: &DialBackPort, own: Option<&Identity>) -> Result<Caller, LinkError> {
    let answer = async { port.accept().await.unwrap().finish(own).await };
    let address = port.local_address().unwrap();
    // The session has to outlive the node's end of the handshake.
    let (caller, _session) = tokio::join!(answer, from.dial(address, Purpose::DialBack));
    caller
}

/// The address from which a control session arrives at the coordinator.
async fn source_of_session(coordinator: &Endpoint, node: &Identity) -> SocketAddr {
    let accept = async { coordinator.accept().await.unwrap().finish().await.unwrap() };
    let (dialler, address) = (Dialler::default(), coordinator.local_address().unwrap());
    let (accepted, dialled) = tokio::join!(accept, dialler.dial(address, Purpose::Control, node));
    dialled.unwrap();
    let Accepted::Session(session) = accepted else {
        panic!("a member does not join");
    };
    session.remote_address()
}

#[tokio::test]
async fn node_dials_back_from_the_port_that_was_dialled() {
    let authority = authority();
    let node = authority.issue(NODE).unwrap();
    let coordinator = Endpoint::server(loopback(), authority.issue(Role::Coordinator(2)).unwrap()).unwrap();
    let port = DialBackPort::open(loopback(), Some(&node)).unwrap();
    let own = port.local_address().unwrap();
    assert_ne!(source_of_session(&coordinator, &node).await, own);

    let caller = dial(&coordinator, &port, Some(&node)).await.unwrap();

    assert_eq!(caller.address, coordinator.local_address().unwrap());
    assert_eq!(caller.coordinator, Some(2));
    assert_eq!(source_of_session(&coordinator, &node).await, own);
    drop(port);
    assert_ne!(source_of_session(&coordinator, &node).await, own);
}

#[tokio::test]
async fn nodes_and_other_clusters_are_not_dialled_back() {
    let (own, other) = (authority(), authority());
    let node = own.issue(NODE).unwrap();
    let port = DialBackPort::open(loopback(), Some(&node)).unwrap();
    let neighbour = own.issue(Role::Node(NodeId::from_bits(8))).unwrap();
    for identity in [neighbour, other.issue(Role::Coordinator(1)).unwrap()] {
        let from = Endpoint::client(loopback(), identity).unwrap();
        assert!(dial(&from, &port, Some(&node)).await.is_err());
    }
}

#[tokio::test]
async fn machine_without_certificate_gets_an_unverified_caller() {
    let identity = authority().issue(Role::Coordinator(1)).unwrap();
    let coordinator = Endpoint::server(loopback(), identity).unwrap();
    let port = DialBackPort::open(loopback(), None).unwrap();

    let caller = dial(&coordinator, &port, None).await.unwrap();

    assert_eq!(caller.address, coordinator.local_address().unwrap());
    assert_eq!(caller.coordinator, None);
}
