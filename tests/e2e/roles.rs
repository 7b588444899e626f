//! What a member may say: every message of both roles, in every place of a session with a
//! coordinator, sent by a real node's key.

use std::assert_matches;
use std::time::Duration;

use pomona_common::protocol::admin::{AdminCall, AdminFrame};
use pomona_common::protocol::control::{CoordinatorMessage, Hello, NodeMessage};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{GenerationEvent, Request};
use pomona_link::{Endpoint, FrameReceiver, FrameSender, Membership, Purpose, Session, any_port_toward};
use pomona_tests::{Machine, SOON};
use pomona_wire::Message;
use tokio::time::timeout;

/// A refusal comes at once; a session that lasts this long stays.
const REFUSAL_WINDOW: Duration = Duration::from_millis(700);

struct Member {
    membership: Membership,
    at: std::net::SocketAddr,
}

/// A session whose ends are kept open.
struct OpenSession {
    session: Session,
    send: FrameSender,
    receive: FrameReceiver,
    _endpoint: Endpoint,
}

impl Member {
    async fn dial(&self) -> OpenSession {
        let endpoint = Endpoint::client(any_port_toward(self.at), self.membership.identity()).unwrap();
        let session = endpoint.dial(self.at, Purpose::Control).await.unwrap();
        let (send, receive) = session.open().await.unwrap();
        OpenSession { session, send, receive, _endpoint: endpoint }
    }

    /// As [`Member::dial`], with a hello that was answered.
    async fn taken_in(&self) -> OpenSession {
        let mut talk = self.dial().await;
        talk.send.send(&hello()).await.unwrap();
        let welcome: CoordinatorMessage = talk.receive.expect(SOON).await.unwrap();
        assert_matches!(welcome, CoordinatorMessage::Welcome { .. });
        talk
    }
}

impl OpenSession {
    async fn say<M: Message>(&mut self, message: &M) {
        // What the peer's version does not know would be left out.
        let frame = pomona_wire::encode(message).unwrap();
        let _ = self.send.send_bytes(&frame).await;
    }

    /// Whether the coordinator ends the session for what was said; waits longer where that is expected.
    async fn ends(&self, is_expected: bool) -> bool {
        let wait = if is_expected { SOON } else { REFUSAL_WINDOW };
        let reason = timeout(wait, self.session.ended()).await;
        // A missing hello and a silent line end a session too.
        reason.is_ok_and(|reason| !reason.contains("no hello") && !reason.contains("timed out"))
    }
}

fn hello() -> NodeMessage {
    NodeMessage::Hello(Box::new(Hello {
        name: "impostor".into(),
        slept_ms: Some(u64::MAX),
        ..Hello::default()
    }))
}

/// Every message of a node but the hello, with whether a session that stands survives it.
fn of_nodes(own_key: &[u8]) -> Vec<(NodeMessage, bool)> {
    vec![
        (hello(), true),
        (NodeMessage::Store(Box::default()), true),
        (NodeMessage::Report(Box::default()), true),
        (NodeMessage::AskQuorum, true),
        // It was not told to: it stays a member.
        (NodeMessage::Evicted, true),
        (NodeMessage::Renew { public_key: own_key.to_vec() }, true),
        // A certificate for another key.
        (NodeMessage::Renew { public_key: vec![4; 65] }, false),
    ]
}

/// Every message of a coordinator: none is a node's to send.
fn of_coordinators() -> Vec<CoordinatorMessage> {
    vec![
        CoordinatorMessage::Welcome { version: "0".into() },
        CoordinatorMessage::Facts(Box::default()),
        CoordinatorMessage::Instructions { position: u64::MAX, instructions: Box::default() },
        CoordinatorMessage::ReturnToPlan,
        CoordinatorMessage::Renewed { certificate: String::new() },
        CoordinatorMessage::Evict,
    ]
}

#[test]
fn messages_are_accepted_only_from_authorised_roles() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let machine = Machine::empty();
    machine.join(&coordinator, &["token", "create", "--name", "mini"]);
    let folder = machine.state.path().join("node/membership");
    let member = Member {
        membership: Membership::open(&folder).unwrap().unwrap(),
        at: coordinator.quic().parse().unwrap(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        first_messages(&member).await;
        later_messages(&member).await;
        request_streams(&member).await;
        bad_frames(&member).await;
        admin_streams(&member).await;
    });
    let nodes = coordinator.json(&["nodes"]);
    let names: Vec<&str> =
        nodes.as_array().unwrap().iter().filter_map(|node| node["name"].as_str()).collect();
    assert_eq!(names, ["mini"], "nobody came in or was shut out");
}

/// A session begins with a hello. Only the question for a quorum may precede that, and admits no node.
async fn first_messages(member: &Member) {
    let key = member.membership.public_key().unwrap();
    for (message, _) in of_nodes(&key) {
        let mut talk = member.dial().await;
        talk.say(&message).await;
        if message == NodeMessage::AskQuorum {
            let answer: CoordinatorMessage = talk.receive.expect(SOON).await.unwrap();
            assert_matches!(answer, CoordinatorMessage::Facts(_));
            (talk.send, talk.receive) = talk.session.open().await.unwrap();
            talk.say(&message).await;
        }

        let is_hello = matches!(message, NodeMessage::Hello(_));
        assert_eq!(talk.ends(!is_hello).await, !is_hello, "{message:?} as the first message");
    }
    for message in of_coordinators() {
        let mut talk = member.dial().await;
        talk.say(&message).await;
        assert!(talk.ends(true).await, "{message:?} as the first message");
    }
}

async fn later_messages(member: &Member) {
    let key = member.membership.public_key().unwrap();
    for (message, stays) in of_nodes(&key) {
        let mut talk = member.taken_in().await;
        talk.say(&message).await;
        assert_eq!(talk.ends(!stays).await, !stays, "{message:?} after the hello");
        talk.session.close("done");
    }
    for message in of_coordinators() {
        let mut talk = member.taken_in().await;
        talk.say(&message).await;
        assert!(talk.ends(true).await, "{message:?} after the hello");
    }
}

/// What is wrong with a request ends its stream, and not the session.
async fn request_streams(member: &Member) {
    let talk = member.taken_in().await;
    let model = "no/such".parse().unwrap();
    let (mut send, mut receive) = talk.session.open().await.unwrap();
    let canary = Box::new(Request::canary("no/such".parse().unwrap()));
    send.send(&StreamRequest::Run(canary)).await.unwrap();
    let event: GenerationEvent = receive.expect(SOON).await.unwrap();
    assert_matches!(event, GenerationEvent::Failed(_));
    let (mut send, mut receive) = talk.session.open().await.unwrap();
    send.send(&StreamRequest::FetchText(model)).await.unwrap();
    let bundle = receive.expect::<pomona_common::protocol::control::TextBundle>(SOON).await;
    assert!(bundle.is_err(), "{bundle:?}");
    for message in of_coordinators() {
        let (mut send, mut receive) = talk.session.open().await.unwrap();
        let frame = pomona_wire::encode(&message).unwrap();
        send.send_bytes(&frame).await.unwrap();
        let answer = timeout(SOON, receive.next::<GenerationEvent>()).await.unwrap();
        assert!(!matches!(answer, Ok(Some(_))), "{message:?} as a request: {answer:?}");
    }
    assert!(talk.session.is_open());
}

/// A frame that is cut, too deep or too large ends its stream with a reason, and the next request is served.
async fn bad_frames(member: &Member) {
    let talk = member.taken_in().await;
    let request = Request::new("no/such".parse().unwrap());
    let good = pomona_wire::encode(&StreamRequest::Run(Box::new(request))).unwrap();
    // After kind, version and tag: a map whose one value is an array within an array, and so on.
    let deep = [&good[4..7], b"\x81\xa5hints\x81\xa1x", &[0x91; 100_000]].concat();
    for (frame, reason) in [
        (good[..good.len() / 2].to_vec(), "frame is truncated"),
        ([&(deep.len() as u32).to_le_bytes(), &deep[..]].concat(), "levels deep"),
        (vec![0xff; 4], "exceeds the limit"),
        (good.clone(), "does not exist"),
    ] {
        let (mut send, mut receive) = talk.session.open().await.unwrap();
        send.send_bytes(&frame).await.unwrap();
        send.finish();
        let GenerationEvent::Failed(failure) = receive.expect(SOON).await.unwrap() else {
            panic!("no failure for: {reason}");
        };
        assert!(failure.to_string().contains(reason), "{failure}");
    }
    assert!(talk.session.is_open());
}

/// A call that the node does not confirm is not run.
async fn admin_streams(member: &Member) {
    let talk = member.taken_in().await;
    let (mut send, mut receive) = talk.session.open().await.unwrap();
    let leave =
        AdminCall { method: "POST".into(), ..AdminCall::get("/admin/v1/nodes/mini/departure".into()) };
    send.send(&StreamRequest::Admin(Box::new(leave))).await.unwrap();
    assert_eq!(receive.expect::<AdminFrame>(SOON).await.unwrap(), AdminFrame::Ready);
    send.finish();
    assert!(receive.expect::<AdminFrame>(SOON).await.is_err());
    for (path, status) in [
        ("/admin/v1/status", 200),
        ("/admin/v1/plan", 200),
        ("/admin/v1/keys", 403),
        ("/admin/v1/status/../keys", 404),
        ("/admin/v1/status HTTP/1.1", 400),
    ] {
        let (mut send, mut receive) = talk.session.open().await.unwrap();
        send.send(&StreamRequest::Admin(Box::new(AdminCall::get(path.into())))).await.unwrap();
        assert_eq!(receive.expect::<AdminFrame>(SOON).await.unwrap(), AdminFrame::Ready);
        send.send(&AdminFrame::Proceed).await.unwrap();
        let head = receive.expect::<AdminFrame>(SOON).await.unwrap();
        assert_matches!(head, AdminFrame::Head { status: got, .. } if got == status, "{path}: {head:?}");
    }
}
