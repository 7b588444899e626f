//! Reuse of connections.

use std::time::Duration;

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::{ServerAddress, TextPrompt, TextRequest};
use pomona_upstream::{Client, CompletionStream, Proxy, Rate, Settings, Timeouts, UpstreamError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const CLOUD: Timeouts = Timeouts::Cloud { first_text: Duration::from_mins(1) };
const HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n";
const TEXT: &str = "data: {\"choices\":[{\"text\":\"upon\"}]}\n\n";
const END: &str = "data: {\"choices\":[{\"finish_reason\":\"stop\"}]}\n\ndata: [DONE]\n\n";
/// Only a request that went to another connection takes this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

async fn listen(timeouts: Timeouts) -> (TcpListener, Client) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(Settings {
        address: ServerAddress {
            tls: false,
            host: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
            base: "/v1".into(),
        },
        key: None,
        parallel: 2,
        rate: Rate::default(),
        timeouts,
        left_alone: false,
        authorities: None,
        proxy: Proxy::default(),
        max_tokens_field: "max_tokens".into(),
    });
    (listener, client.unwrap())
}

async fn ask(client: &Client) -> Result<CompletionStream, UpstreamError> {
    let ask = TextRequest::new("m".parse().unwrap(), TextPrompt::Text("Once".into()), 9);
    client.turn(10)?.ask(&ask, "m").await
}

async fn read_request(socket: &mut TcpStream) {
    let first = tokio::time::timeout(REQUEST_TIMEOUT, socket.read_u8()).await;
    let mut read = vec![first.unwrap().unwrap()];
    while !read.ends_with(b"\r\n\r\n") {
        read.push(socket.read_u8().await.unwrap());
    }
    read.clear();
    while serde_json::from_slice::<serde_json::Value>(&read).is_err() {
        read.push(socket.read_u8().await.unwrap());
    }
}

/// Answers a request with `events`, and leaves the body open.
async fn answer(socket: &mut TcpStream, events: &str) {
    read_request(socket).await;
    let response = format!("{HEAD}{:x}\r\n{events}\r\n", events.len());
    socket.write_all(response.as_bytes()).await.unwrap();
}

async fn accept(listener: &TcpListener, events: &str) -> TcpStream {
    let (mut socket, _) = listener.accept().await.unwrap();
    socket.set_nodelay(true).unwrap();
    answer(&mut socket, events).await;
    socket
}

/// Waits until earlier packets have arrived. macOS delivers those of loopback after `write` has returned, but in order.
async fn flush_loopback() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    listener.accept().await.unwrap();
}

/// The server's end of a connection that has carried one answer, whose body ended after the client's last read.
async fn idle_connection(listener: &TcpListener, client: &Client) -> TcpStream {
    let events = format!("{TEXT}{END}");
    let (answer, mut socket) = tokio::join!(ask(client), accept(listener, &events));
    let mut answer = answer.unwrap();
    while answer.next().await.unwrap().is_some() {}
    drop(answer);
    tokio::task::yield_now().await;
    socket.write_all(b"0\r\n\r\n").await.unwrap();
    flush_loopback().await;
    // The client's tasks share this thread, and return the connection in a few turns.
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    socket
}

#[tokio::test]
async fn completed_response_reuses_its_connection() {
    let (listener, client) = listen(CLOUD).await;
    let mut socket = idle_connection(&listener, &client).await;
    let (second, ()) = tokio::join!(ask(&client), answer(&mut socket, TEXT));
    assert!(second.is_ok());
}

#[tokio::test]
async fn abandoned_response_closes_its_connection() {
    let (listener, client) = listen(CLOUD).await;
    let (answer, mut socket) = tokio::join!(ask(&client), accept(&listener, TEXT));
    let mut answer = answer.unwrap();
    answer.next().await.unwrap();
    drop(answer);
    let closed = tokio::time::timeout(Duration::from_mins(1), socket.read_u8()).await;
    assert!(closed.unwrap().is_err());
}

#[tokio::test]
async fn a_stale_connection_is_retried_at_an_adopted_server_but_not_at_a_cloud() {
    for (timeouts, expected) in
        [(Timeouts::Adopted(ProgressTimeouts::default()), None), (CLOUD, Some(UpstreamError::BrokeOff))]
    {
        let (listener, client) = listen(timeouts).await;
        let mut socket = idle_connection(&listener, &client).await;
        let server = async {
            read_request(&mut socket).await;
            drop(socket);
            let _second = accept(&listener, TEXT).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            outcome = ask(&client) => assert_eq!(outcome.err(), expected),
            () = server => {}
        }
    }
}
