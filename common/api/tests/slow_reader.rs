//! A client that stops reading does not hold its connection.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::routing::get;
use pomona_api::HttpServer;
use pomona_common::limits;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Says when it is dropped.
struct Gone(mpsc::Sender<Instant>);

impl Drop for Gone {
    fn drop(&mut self) {
        let _ = self.0.try_send(Instant::now());
    }
}

/// Waits in real time until the sockets' buffers are full. A paused clock would overtake packets that are on their way,
/// and macOS delivers those of loopback only after `write` has returned.
async fn wait_until_stalled(chunks: &AtomicUsize) {
    let mut seen = 0;
    while chunks.load(Ordering::Relaxed) != seen {
        seen = chunks.load(Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

#[tokio::test]
async fn slow_reader_is_disconnected_after_the_timeout() {
    static CHUNKS: AtomicUsize = AtomicUsize::new(0);
    let (gone, mut body_dropped) = mpsc::channel(1);
    let endless = move || {
        let gone = Gone(gone.clone());
        async move {
            Body::from_stream(futures_util::stream::repeat_with(move || {
                let _held = &gone;
                CHUNKS.fetch_add(1, Ordering::Relaxed);
                Ok::<_, Infallible>(Bytes::from_static(&[b'x'; 65_536]))
            }))
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut server = HttpServer::start(listener, Router::new().route("/", get(endless)), None);

    let asked = Instant::now();
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(b"GET / HTTP/1.1\r\nhost: test\r\n\r\n").await.unwrap();
    let mut some = [0; 1024];
    client.read_exact(&mut some).await.unwrap();
    wait_until_stalled(&CHUNKS).await;

    // The paused clock jumps ahead when all tasks are idle.
    tokio::time::pause();
    let stalled = Instant::now();
    let dropped = tokio::time::timeout(2 * limits::IDLE_WRITE_TIMEOUT, body_dropped.recv()).await;
    let dropped = dropped.unwrap().unwrap();

    let (at_most, at_least) = (dropped - asked, dropped - stalled);
    assert!(at_most >= limits::IDLE_WRITE_TIMEOUT, "cut after {at_most:?}");
    assert!(at_least < limits::IDLE_WRITE_TIMEOUT + Duration::from_secs(5), "cut after {at_least:?}");
    server.stop().await;
}
