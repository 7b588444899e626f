//! Calls over a session on loopback.

use std::io;

use axum::body::to_bytes;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::{ClusterId, NodeId};
use pomona_link::{Accepted, Authority, Endpoint, Purpose, Role};

use super::*;

/// More than the window of a stream.
const LARGE_BYTES: usize = 3 * limits::QUIC_STREAM_WINDOW as usize;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The head of the response, and its body unless that failed.
async fn call<F: Future<Output = Response<Body>>>(
    body: Body,
    handler: impl FnOnce(Body) -> F,
) -> Response<Option<Vec<u8>>> {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap();
    let loopback = "127.0.0.1:0".parse().unwrap();
    let server = Endpoint::server(loopback, authority.issue(Role::Coordinator(1)).unwrap()).unwrap();
    let node = authority.issue(Role::Node(NodeId::from_bits(7))).unwrap();
    let client = Endpoint::client(loopback, node).unwrap();
    let request = StreamRequest::Batch(Box::new(BatchCall {
        method: "POST".into(),
        path: "/v1/files".into(),
        headers: Vec::new(),
        key: None,
        base_url: String::new(),
    }));
    let coordinator = Box::pin(async {
        let Accepted::Session(session) = server.accept().await.unwrap().finish().await.unwrap() else {
            panic!("a member gets a session");
        };
        let (send, mut receive) = session.accept().await.unwrap();
        assert_eq!(receive.expect::<StreamRequest>(TIMEOUT).await.unwrap(), request);
        let _ = serve_batch_call((send, receive), handler).await;
        session.ended().await;
    });
    let node = Box::pin(async {
        let address = server.local_address().unwrap();
        let session = client.dial(address, Purpose::Control).await.unwrap();
        let accepted = AcceptedCall::offer(&session, &request).await.unwrap();
        let (head, body) = accepted.exchange(body, ()).await.unwrap().into_parts();
        let body = to_bytes(body, usize::MAX).await.ok();
        session.close("done");
        Response::from_parts(head, body.map(Vec::from))
    });
    let both = timeout(TIMEOUT, async { tokio::join!(coordinator, node) });
    both.await.expect("the call hangs").1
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
    let answer = call(bytes.clone().into(), echo).await;
    assert_eq!(answer.status(), 200);
    assert_eq!(answer.headers()["retry-after"], "3");
    assert!(answer.into_body() == Some(bytes));
}

#[tokio::test]
async fn a_cut_body_is_an_error_at_the_other_end() {
    assert_eq!(call(cut_body(), echo).await.status(), 400);
    let answer = call(Body::empty(), |_| async { response(200, cut_body()) }).await;
    assert!(answer.status() == 200 && answer.body().is_none());
}

#[tokio::test]
async fn a_refusal_ends_an_upload_that_is_still_running() {
    let endless = Body::from_stream(stream::repeat_with(|| Ok::<_, io::Error>(vec![0_u8; 4096])));
    let answer = call(endless, |_| async { response(507, "full".into()) }).await;
    assert_eq!(answer.status(), 507);
    assert_eq!(answer.into_body(), Some(b"full".to_vec()));
}
