//! Calls over a session on loopback.

use std::cell::Cell;
use std::future::{pending, ready};

use axum::body::to_bytes;
use pomona_common::protocol::admin::AdminCall;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::{ClusterId, NodeId, limits};
use pomona_link::{Accepted, Authority, Endpoint, Purpose, Role};

use super::*;

/// More than the window of a stream.
const LARGE_BYTES: usize = 3 * limits::QUIC_STREAM_WINDOW as usize;
const TIMEOUT: Duration = Duration::from_mins(1);

/// Offers `request` in a new session, and runs both ends of the call.
async fn over_loopback<T>(
    request: StreamRequest,
    coordinator_end: impl AsyncFnOnce(FrameSender, FrameReceiver) -> Result<(), LinkError>,
    node_end: impl AsyncFnOnce(AcceptedCall) -> T,
) -> T {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap();
    let loopback = "127.0.0.1:0".parse().unwrap();
    let server = Endpoint::server(loopback, authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
    let node = authority.issue(Role::Node(NodeId::from_bits(7))).unwrap();
    let client = Endpoint::client(loopback, node).unwrap();
    let coordinator = Box::pin(async {
        let Accepted::Session(session) = server.accept().await.unwrap().finish().await.unwrap() else {
            panic!("a member gets a session");
        };
        let (send, mut receive) = session.accept().await.unwrap();
        assert_eq!(receive.expect::<StreamRequest>(TIMEOUT).await.unwrap(), request);
        let _ = coordinator_end(send, receive).await;
        session.ended().await;
    });
    let node = Box::pin(async {
        let address = server.local_address().unwrap();
        let session = client.dial(address, Purpose::Control).await.unwrap();
        let accepted = AcceptedCall::offer(&session, &request, TIMEOUT).await.unwrap();
        let outcome = node_end(accepted).await;
        session.close("done");
        outcome
    });
    let both = timeout(TIMEOUT, async { tokio::join!(coordinator, node) });
    both.await.expect("the call hangs").1
}

/// The head of the response, and its body unless that failed.
async fn read_whole(response: Response<Body>) -> Response<Option<Vec<u8>>> {
    let (head, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.ok();
    Response::from_parts(head, body.map(Vec::from))
}

async fn batch_call<F: Future<Output = Response<Body>>>(
    body: Body,
    handler: impl FnOnce(Body) -> F,
) -> Response<Option<Vec<u8>>> {
    let call = BatchCall {
        method: "POST".into(),
        path: "/v1/files".into(),
        headers: Vec::new(),
        key: None,
        base_url: String::new(),
    };
    over_loopback(
        StreamRequest::Batch(Box::new(call)),
        async move |send, receive| serve_batch_call(send, receive, handler).await,
        async move |accepted: AcceptedCall| read_whole(accepted.exchange(body, ()).await.unwrap()).await,
    )
    .await
}

fn admin_request() -> StreamRequest {
    StreamRequest::Admin(Box::new(AdminCall::get("/admin/v1/status".into())))
}

/// Fails after more bytes than a window holds, so the peer has begun to read by then.
fn cut_body() -> Body {
    let parts = [Ok(vec![7_u8; LARGE_BYTES]), Err(io::Error::other("cut"))];
    Body::from_stream(stream::iter(parts))
}

fn response(status: u16, body: Body) -> Response<Body> {
    let response = Response::builder().status(status).header("retry-after", "3");
    response.body(body).unwrap()
}

async fn echo(body: Body) -> Response<Body> {
    match to_bytes(body, usize::MAX).await {
        Ok(bytes) => response(200, bytes.into()),
        Err(_) => response(400, Body::empty()),
    }
}

#[tokio::test]
async fn large_bodies_and_headers_pass_in_both_directions() {
    let bytes: Vec<u8> = (0..LARGE_BYTES).map(|at| (at % 251) as u8).collect();
    let answer = batch_call(bytes.clone().into(), echo).await;
    assert_eq!(answer.status(), 200);
    assert_eq!(answer.headers()["retry-after"], "3");
    assert!(answer.into_body() == Some(bytes));
}

#[tokio::test]
async fn a_cut_body_is_an_error_at_the_other_end() {
    assert_eq!(batch_call(cut_body(), echo).await.status(), 400);
    let answer = batch_call(Body::empty(), |_| async { response(200, cut_body()) }).await;
    assert!(answer.status() == 200 && answer.body().is_none());
}

#[tokio::test]
async fn a_refusal_ends_an_upload_that_is_still_running() {
    let endless = Body::from_stream(stream::repeat_with(|| Ok::<_, io::Error>(vec![0_u8; 4096])));
    let answer = batch_call(endless, |_| async { response(507, "full".into()) }).await;
    assert_eq!(answer.status(), 507);
    assert_eq!(answer.into_body(), Some(b"full".to_vec()));
}

#[tokio::test]
async fn an_admin_response_has_its_body_and_only_a_content_type() {
    let large = response(201, vec![7_u8; LARGE_BYTES].into());
    let answer = over_loopback(
        admin_request(),
        async move |send, receive| serve_admin_call(send, receive, move || ready(large), pending()).await,
        async |accepted: AcceptedCall| read_whole(accepted.confirm(TIMEOUT).await.unwrap()).await,
    )
    .await;
    assert_eq!(answer.status(), 201);
    assert_eq!(answer.headers().len(), 1);
    assert_eq!(answer.headers()["content-type"], "application/json");
    assert!(answer.into_body() == Some(vec![7; LARGE_BYTES]));
}

#[tokio::test]
async fn an_unconfirmed_admin_call_does_not_run() {
    let has_run = Cell::new(false);
    let handler = || {
        has_run.set(true);
        ready(response(200, Body::empty()))
    };
    over_loopback(
        admin_request(),
        async move |send, receive| serve_admin_call(send, receive, handler, pending()).await,
        async |accepted: AcceptedCall| drop(accepted),
    )
    .await;
    assert!(!has_run.get());
}
