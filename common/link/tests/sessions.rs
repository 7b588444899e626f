//! Sessions over real sockets on loopback.

use std::assert_matches;
use std::time::{Duration, Instant};

use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{ClusterId, Failure, NodeId};
use pomona_link::{Accepted, Authority, CloseCode, Dialler, Endpoint, LinkError, Purpose, Role};

const LOOPBACK: &str = "127.0.0.1:0";
/// Only a failing test reaches it.
const FRAME_TIMEOUT: Duration = Duration::from_mins(1);

fn authority(cluster: u128) -> (tempfile::TempDir, Authority) {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(cluster)).unwrap();
    (folder, authority)
}

#[tokio::test]
async fn node_and_coordinator_exchange_messages() {
    let (folder, authority) = authority(1);
    let authority_again = Authority::open(folder.path()).unwrap();
    let server =
        Endpoint::server(LOOPBACK.parse().unwrap(), authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
    let role = Role::Node(NodeId::from_bits(7));
    let client = Endpoint::client(LOOPBACK.parse().unwrap(), authority_again.issue(role).unwrap()).unwrap();
    let address = server.local_address().unwrap();
    let serve = async {
        let accepted = server.accept().await.unwrap().finish().await.unwrap();
        let Accepted::Session(session) = accepted else {
            panic!("a member does not join");
        };
        assert_eq!(session.peer().role, role);
        let (mut send, mut receive) = session.accept().await.unwrap();
        let hello: NodeMessage = receive.expect(FRAME_TIMEOUT).await.unwrap();
        assert_matches!(hello, NodeMessage::Store(_));
        send.send(&CoordinatorMessage::Welcome { version: "1".into() }).await.unwrap();
        session.ended().await;
    };
    let ask = async {
        let session = client.dial(address, Purpose::Control).await.unwrap();
        let (mut send, mut receive) = session.open().await.unwrap();
        send.send(&NodeMessage::Store(Box::default())).await.unwrap();
        let welcome: CoordinatorMessage = receive.expect(FRAME_TIMEOUT).await.unwrap();
        assert_matches!(welcome, CoordinatorMessage::Welcome { .. });
        session.close("done");
    };
    tokio::join!(serve, ask);
}

#[tokio::test]
async fn one_late_reply_does_not_lengthen_the_shortest_round_trip() {
    const BUSY: Duration = Duration::from_millis(800);
    let (_folder, authority) = authority(1);
    let loopback = LOOPBACK.parse().unwrap();
    let server = Endpoint::server(loopback, authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
    let role = Role::Node(NodeId::from_bits(7));
    let client = Endpoint::client(loopback, authority.issue(role).unwrap()).unwrap();
    let accept_late = async {
        tokio::time::sleep(BUSY).await;
        server.accept().await.unwrap().finish().await.unwrap()
    };

    let (_accepted, session) =
        tokio::join!(accept_late, client.dial(server.local_address().unwrap(), Purpose::Control));
    let session = session.unwrap();

    let began = Instant::now();
    while session.shortest_round_trip() >= session.round_trip().min(BUSY / 2) {
        assert!(began.elapsed() < FRAME_TIMEOUT, "{:?}", session.shortest_round_trip());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn a_deadline_is_renewed_while_a_large_frame_arrives() {
    const FIRST_DEADLINE: Duration = Duration::from_millis(200);
    /// A busy machine may miss a deadline by itself, so each try doubles it. Without renewal every try fails.
    const TRIES: u32 = 8;
    let (_folder, authority) = authority(1);
    let loopback = LOOPBACK.parse().unwrap();
    let server = Endpoint::server(loopback, authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
    let role = Role::Node(NodeId::from_bits(7));
    let client = Endpoint::client(loopback, authority.issue(role).unwrap()).unwrap();
    let (accepted, dialled) = tokio::join!(
        async { server.accept().await.unwrap().finish().await.unwrap() },
        client.dial(server.local_address().unwrap(), Purpose::Control)
    );
    let (Accepted::Session(receiver), Ok(sender)) = (accepted, dialled) else {
        panic!("a member gets a session");
    };
    let detail = "x".repeat(200_000);
    let frame = pomona_wire::encode(&GenerationEvent::Failed(Failure::Internal { detail })).unwrap();
    let transfer = async |within: Duration, is_completed: bool| {
        let (mut send, _replies) = sender.open().await.unwrap();
        send.send_bytes(&frame[..frame.len() / 2]).await.unwrap();
        let (_send, mut receive) = receiver.accept().await.unwrap();
        let rest = async {
            tokio::time::sleep(within * 3 / 2).await;
            if is_completed {
                send.send_bytes(&frame[frame.len() / 2..]).await.unwrap();
            }
        };
        tokio::join!(receive.expect::<GenerationEvent>(within), rest).0
    };
    let stalled = transfer(FIRST_DEADLINE, false).await;
    assert_matches!(stalled, Err(LinkError::Deadline(_)));
    for nth in 0..TRIES {
        if transfer(FIRST_DEADLINE * (1 << nth), true).await.is_ok() {
            return;
        }
    }
    panic!("half of the frame has not renewed the deadline");
}

/// Role × purpose: a node may not speak Raft, a coordinator may not pose as a node, and members of other clusters are
/// refused.
#[tokio::test]
async fn a_session_with_the_wrong_role_or_cluster_is_refused() {
    let (_own, authority_own) = authority(1);
    let (_other, authority_other) = authority(2);
    let node = Role::Node(NodeId::from_bits(7));
    let cases = [
        (&authority_own, node, Purpose::Raft),
        (&authority_own, Role::Coordinator(2), Purpose::Control),
        (&authority_other, node, Purpose::Control),
        (&authority_other, Role::Coordinator(2), Purpose::Raft),
    ];
    for (authority, role, purpose) in cases {
        let server =
            Endpoint::server(LOOPBACK.parse().unwrap(), authority_own.issue(Role::Coordinator(1)).unwrap())
                .unwrap();
        let client = Endpoint::client(LOOPBACK.parse().unwrap(), authority.issue(role).unwrap()).unwrap();
        let address = server.local_address().unwrap();
        let accepted = async { server.accept().await.unwrap().finish().await.is_ok() };
        let (accepted, _) = tokio::join!(accepted, client.dial(address, purpose));
        assert!(!accepted, "{role} got in for {purpose:?}");
    }
}

#[tokio::test]
async fn an_outdated_server_is_refused() {
    let (_folder, authority) = authority(1);
    let node = Role::Node(NodeId::from_bits(7));
    for (role, purpose, version) in [(node, Purpose::Control, 29), (Role::Coordinator(2), Purpose::Raft, 22)]
    {
        let coordinator = authority.issue(Role::Coordinator(1)).unwrap();
        let server = Endpoint::server(LOOPBACK.parse().unwrap(), coordinator).unwrap();
        let server = server.speak_at_most(version).unwrap();
        let client = Endpoint::client(LOOPBACK.parse().unwrap(), authority.issue(role).unwrap()).unwrap();
        let address = server.local_address().unwrap();
        let accepted = async { server.accept().await.unwrap().finish().await.is_ok() };
        let (accepted, dialled) = tokio::join!(accepted, client.dial(address, purpose));
        assert!(!accepted);
        let error = dialled.unwrap_err();
        assert_matches!(error, LinkError::OutdatedPeer { peer: Role::Coordinator(1), .. });
    }
}

#[tokio::test]
async fn a_flushed_close_arrives_although_its_runtime_ends_at_once() {
    let (_folder, authority) = authority(1);
    let server =
        Endpoint::server(LOOPBACK.parse().unwrap(), authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
    let address = server.local_address().unwrap();
    let identity = authority.issue(Role::Node(NodeId::from_bits(7))).unwrap();
    let (accepted, is_accepted) = tokio::sync::oneshot::channel();
    let node = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let dialler = Dialler::default();
            let session = dialler.dial(address, Purpose::Control, &identity).await.unwrap();
            is_accepted.await.unwrap();
            session.close_with(CloseCode::Stopped, "on request");
            dialler.flush().await;
        });
    });
    let Accepted::Session(session) = server.accept().await.unwrap().finish().await.unwrap() else {
        panic!("a member does not join");
    };
    accepted.send(()).unwrap();
    session.ended().await;
    node.join().unwrap();
    assert_eq!(session.close_code(), Some(CloseCode::Stopped));
}
