//! More streams than an endpoint takes: people and health checks are answered as ever, and the rest is told at once.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use pomona_tests::{Cluster, MODEL, SOON, eventually, greedy};

const STREAMS: usize = 700;
/// Requests of one class that an endpoint accepts at once.
const TAKEN: usize = pomona_common::limits::REQUESTS_OF_CLASS;

fn stream(port: u16, base: &str, nth: usize) -> TcpStream {
    let body = format!(
        "{{\"model\":\"{MODEL}\",\"stream\":true,\"max_tokens\":8000,\"messages\":[{{\"role\":\"user\",\"content\":\"{nth}\"}}]}}"
    );
    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    let head =
        format!("POST {base}/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json");
    write!(socket, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    socket
}

/// The status that a request gets, and whether it is told when to come again.
fn status(socket: &mut TcpStream) -> (u16, bool) {
    let mut head = [0; 1024];
    let read = socket.read(&mut head).unwrap();
    let head = String::from_utf8_lossy(&head[..read]).to_ascii_lowercase();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    (status.unwrap_or(0), head.contains("\r\nretry-after: "))
}

#[test]
fn batch_flood_does_not_starve_other_classes() {
    let home = Cluster::start("echo:20");
    // After the start: the cluster has to raise its own limit, which is 256 on a Mac.
    pomona_probe::allow_open_files(2 * STREAMS as u64);
    let mut sockets: Vec<TcpStream> =
        (0..STREAMS).map(|nth| stream(home.coordinator, "/batch/v1", nth)).collect();
    let statuses: Vec<(u16, bool)> = sockets.iter_mut().map(status).collect();
    let refused = statuses.iter().filter(|status| **status == (429, true)).count();
    let answered = statuses.iter().filter(|(status, _)| *status == 200).count();
    assert_eq!(answered + refused, STREAMS, "{statuses:?}");
    assert!(answered <= TAKEN && refused >= STREAMS - TAKEN, "{answered} answered");
    let timed = |ask: &dyn Fn() -> u16| {
        let began = Instant::now();
        assert_eq!(ask(), 200);
        began.elapsed()
    };
    let health = timed(&|| home.get("/healthz").0);
    let person = timed(&|| home.post("/v1/chat/completions", &greedy("Hello", 3)).0);
    println!("beside {answered} batch streams: health {health:?}, three tokens for a person {person:?}");
    // Neither waited for the crowd to finish.
    eventually("the crowd still runs", SOON, || {
        let batch = &home.json(&["nodes"])[0]["report"]["engine"]["classes"]["batch"];
        batch["running"].as_u64() > Some(0) && batch["finished"] == 0
    });
}

#[test]
fn an_editor_is_answered_beside_more_unmarked_requests_than_an_endpoint_takes() {
    let home = Cluster::start("echo:20");
    pomona_probe::allow_open_files(2 * STREAMS as u64);

    for port in [home.coordinator, home.node] {
        let mut sockets: Vec<TcpStream> = (0..STREAMS).map(|nth| stream(port, "/v1", nth)).collect();
        let statuses: Vec<(u16, bool)> = sockets.iter_mut().map(status).collect();
        assert!(statuses.contains(&(429, true)), "{statuses:?}");

        assert_eq!(status(&mut stream(port, "/interactive/v1", 0)).0, 200);
    }
}
