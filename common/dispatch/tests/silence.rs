//! Whether a silent peer is busy or lost.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test")]

use std::assert_matches;
use std::time::Duration;

use pomona_common::{ClusterId, Failure, NodeId, Request};
use pomona_dispatch::{ask, request_from_node};
use pomona_link::{Accepted, Authority, Endpoint, Purpose, Role};

#[tokio::test]
async fn silent_connected_node_is_busy_not_lost() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap();
    let node = NodeId::from_bits(7);
    let loopback = "127.0.0.1:0".parse().unwrap();
    let server = Endpoint::server(loopback, authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
    let client = Endpoint::client(loopback, authority.issue(Role::Node(node)).unwrap()).unwrap();
    let address = server.local_address().unwrap();
    let serve = async {
        let Accepted::Session(session) = server.accept().await.unwrap().finish().await.unwrap() else {
            panic!("a member gets a session");
        };
        session.ended().await;
    };
    let asked = async {
        let session = client.dial(address, Purpose::Control).await.unwrap();
        let request = Request::canary("m".parse().unwrap());
        let timeout = Duration::from_millis(100);
        let lost = ask(&session, node, request.clone(), timeout).await.err();
        let busy = request_from_node(&session, node, request, timeout).await.err();
        session.close("done");
        (lost, busy)
    };
    let ((), (lost, busy)) = tokio::join!(serve, asked);
    assert_eq!(lost, Some(Failure::NodeLost));
    assert_matches!(busy, Some(Failure::Overloaded { .. }));
}
