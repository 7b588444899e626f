//! A Mac with Ethernet and Wi-Fi in one subnet. Only Linux has a second address on loopback.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use pomona_common::{ClusterId, NodeId};
use pomona_link::{Authority, Endpoint, Purpose, Role};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// Passes what arrives at `port` to the server, and sends its replies from `primary`.
async fn forward(port: Arc<UdpSocket>, primary: Arc<UdpSocket>, server: SocketAddr) {
    let (mut upstreams, mut replies) = (BTreeMap::new(), JoinSet::new());
    let mut packet = vec![0; 65_536];
    while let Ok((length, client)) = port.recv_from(&mut packet).await {
        let upstream = upstreams.entry(client).or_insert_with(|| {
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            socket.set_nonblocking(true).unwrap();
            let upstream = Arc::new(UdpSocket::from_std(socket).unwrap());
            replies.spawn(reply(upstream.clone(), primary.clone(), client));
            upstream
        });
        upstream.send_to(&packet[..length], server).await.unwrap();
    }
}

async fn reply(upstream: Arc<UdpSocket>, primary: Arc<UdpSocket>, client: SocketAddr) {
    let mut packet = vec![0; 65_536];
    while let Ok(length) = upstream.recv(&mut packet).await {
        primary.send_to(&packet[..length], client).await.unwrap();
    }
}

async fn accept_all(server: Endpoint) {
    let mut handshakes = JoinSet::new();
    while let Some(incoming) = server.accept().await {
        handshakes.spawn(incoming.finish());
    }
}

/// Returns the primary and the secondary address of a coordinator.
async fn start_mac(authority: &Authority, tasks: &mut JoinSet<()>) -> [SocketAddr; 2] {
    let identity = authority.issue(Role::Coordinator(1)).unwrap();
    let server = Endpoint::server(([127, 0, 0, 1], 0).into(), identity).unwrap();
    let primary = Arc::new(UdpSocket::bind("127.0.0.2:0").await.unwrap());
    let port = primary.local_addr().unwrap().port();
    let secondary = Arc::new(UdpSocket::bind(("127.0.0.3", port)).await.unwrap());
    let sockets = [primary.clone(), secondary];
    for socket in &sockets {
        tasks.spawn(forward(socket.clone(), primary.clone(), server.local_address().unwrap()));
    }
    tasks.spawn(accept_all(server));
    sockets.map(|socket| socket.local_addr().unwrap())
}

#[tokio::test]
async fn both_addresses_give_a_session_but_only_within_the_cluster() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let authority = Authority::open_or_create(folders[0].path(), ClusterId::from_bits(1)).unwrap();
    let other = Authority::open_or_create(folders[1].path(), ClusterId::from_bits(2)).unwrap();
    let node_of = |authority: &Authority| {
        let identity = authority.issue(Role::Node(NodeId::from_bits(7))).unwrap();
        Endpoint::client(([127, 0, 0, 1], 0).into(), identity).unwrap()
    };
    let mut tasks = JoinSet::new();
    let [primary, secondary] = start_mac(&authority, &mut tasks).await;

    for address in [primary, secondary] {
        let node = node_of(&authority);
        let session = node.dial(address, Purpose::Control).await.unwrap();
        assert_eq!(session.remote_address(), primary);
    }
    assert!(node_of(&other).dial(secondary, Purpose::Control).await.is_err());
}
