//! A coordinator that is killed and started again, as its peers see it.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread::JoinHandle;

use pomona_common::{ClusterId, NodeId};
use pomona_link::{Authority, Endpoint, Purpose, Role};

fn coordinator(authority: &Authority, address: SocketAddr) -> Endpoint {
    let identity = authority.issue(Role::Coordinator(1)).unwrap();
    Endpoint::server_with_resets(address, identity, authority.reset_key(1)).unwrap()
}

/// Accepts one session, and ends without a word to its peer, as a killed process does.
fn short_lived(
    authority: Authority,
    killed: tokio::sync::oneshot::Receiver<()>,
) -> (SocketAddr, JoinHandle<()>) {
    let (bound, address) = mpsc::sync_channel(1);
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let open = runtime.block_on(async {
            let endpoint = coordinator(&authority, ([127, 0, 0, 1], 0).into());
            bound.send(endpoint.local_address().unwrap()).unwrap();
            let session = endpoint.accept().await.unwrap().finish().await.unwrap();
            killed.await.unwrap();
            (endpoint, session)
        });
        // The runtime goes first, so that no task is left to send a close.
        drop(runtime);
        drop(open);
    });
    (address.recv().unwrap(), thread)
}

#[tokio::test]
async fn restarted_coordinator_resets_its_former_sessions() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap();
    let (kill, killed) = tokio::sync::oneshot::channel();
    let (address, first) = short_lived(Authority::open(folder.path()).unwrap(), killed);
    let identity = authority.issue(Role::Node(NodeId::from_bits(7))).unwrap();
    let node = Endpoint::client(([127, 0, 0, 1], 0).into(), identity).unwrap();
    let session = node.dial(address, Purpose::Control).await.unwrap();
    // Only an established session has the short packets that a reset answers.
    tokio::time::sleep(pomona_common::limits::QUIC_KEEP_ALIVE).await;

    kill.send(()).unwrap();
    tokio::task::spawn_blocking(move || first.join().unwrap()).await.unwrap();
    let _second = coordinator(&authority, address);

    assert_eq!(session.ended().await, "reset by peer");
}
