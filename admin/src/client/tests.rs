use std::assert_matches;
use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::*;
use crate::{Access, Changed};

const HOUR: Duration = Duration::from_hours(1);
const SLOW: Endpoint<(), Changed> = Endpoint::post("/slow", Access::Operator).timeout(HOUR);
const STREAM: Endpoint<(), Events<u32>> = Endpoint::get("/stream", Access::Operator).timeout(HOUR);
const STREAM_HEAD: &str = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n";

/// Sends `ping` to pings and the parts of `response` to other requests, and leaves every connection open.
fn serve(folder: &Path, ping: String, response: Vec<(Duration, String)>) -> (Client, JoinSet<()>) {
    let socket = folder.join("admin.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let mut server = JoinSet::new();
    server.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let (ping, response) = (vec![(Duration::ZERO, ping.clone())], response.clone());
            connections.spawn(async move {
                let mut head = Vec::new();
                stream.read_buf(&mut head).await.unwrap();
                let is_ping = head.starts_with(b"GET /admin/v1/ping");
                for (pause, part) in if is_ping { ping } else { response } {
                    sleep(pause).await;
                    let _ = stream.write_all(part.as_bytes()).await;
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (Client::new(socket, "ann"), server)
}

fn response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

#[tokio::test(start_paused = true)]
async fn a_frozen_peer_is_detected_long_before_the_endpoints_timeout() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("admin.sock");
    let _never_accepts = UnixListener::bind(&socket).unwrap();
    let (client, began) = (Client::new(socket, "ann"), Instant::now());
    let error = client.call(&SLOW, [], &()).await.unwrap_err();
    assert_matches!(error, ClientError::Unresponsive);
    assert!(began.elapsed() < Duration::from_secs(8));
}

#[tokio::test]
async fn slow_peer_without_ping_support_is_not_timed_out() {
    let folder = tempfile::tempdir().unwrap();
    let late = PING_AFTER + Duration::from_millis(200);
    let changed = response(200, r#"{"changed":true,"newer":1}"#);
    let (client, _server) = serve(folder.path(), response(404, ""), vec![(late, changed)]);
    let reply = client.call(&SLOW, [], &()).await.unwrap();
    assert!(reply.value.changed);
    assert_eq!(reply.json["newer"], 1);
}

#[tokio::test]
async fn the_error_of_a_change_is_preferred_to_that_of_its_ping() {
    let folder = tempfile::tempdir().unwrap();
    let ping = response(503, r#"{"error":"frozen","code":"unreachable"}"#);
    let own = response(503, r#"{"error":"nothing was changed","code":"unreachable"}"#);
    let late = PING_AFTER + Duration::from_millis(100);
    let (client, _server) = serve(folder.path(), ping, vec![(late, own)]);
    let error = client.call(&SLOW, [], &()).await.unwrap_err();
    assert_eq!(error.to_string(), "nothing was changed");
}

#[tokio::test]
async fn a_stream_ends_when_the_node_loses_its_coordinator() {
    let folder = tempfile::tempdir().unwrap();
    let ping = response(503, r#"{"error":"frozen","code":"unreachable"}"#);
    let parts = [STREAM_HEAD, ":\n\nid: 1\nevent: n\nda", "ta: 1", "2\n\ndata: 3\n\n"];
    let parts = parts.map(|part| (Duration::from_millis(1), part.to_owned()));
    let (client, _server) = serve(folder.path(), ping, parts.into());
    let mut seen = Vec::new();
    let each = |event: Reply<u32>| {
        seen.push(event.value);
        ControlFlow::<()>::Continue(())
    };
    let error = client.follow(&STREAM, [], &(), each).await.unwrap_err();
    assert_eq!((seen, error.code()), (vec![12, 3], Some(ErrorCode::Unreachable)));
}
