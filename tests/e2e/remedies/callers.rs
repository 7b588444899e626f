//! A key whose script has more requests open than the cluster takes.

use std::io::{Read, Write};
use std::net::TcpStream;

use pomona_common::limits::REQUESTS_OF_CLASS;
use pomona_tests::batches::{CHAT, Client, create_key};
use pomona_tests::{Machine, SOON, eventually, greedy};

use super::warning::{STATUS, View};

const REFUSED: &str = "requests are refused for lack of slots, and the key script has the most";

fn open_stream(port: u16, key: &str) -> TcpStream {
    let mut body = greedy("Go on", 8000);
    body["stream"] = true.into();
    let body = body.to_string();

    let mut socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let head = format!("POST {CHAT} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {key}");
    write!(
        socket,
        "{head}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    socket
}

fn is_accepted(mut socket: &TcpStream) -> bool {
    let mut buffer = [0; 1024];
    socket.set_read_timeout(Some(SOON)).unwrap();
    let length = socket.read(&mut buffer).unwrap();

    let head = String::from_utf8_lossy(&buffer[..length]);
    let is_accepted = head.starts_with("HTTP/1.1 200");
    if !is_accepted {
        println!("{head}");
    }
    is_accepted
}

/// Opens streams until the endpoint is full. A busy machine refuses some of a burst, so they are opened again.
fn fill_endpoint(port: u16, key: &str) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    eventually("the script has all its streams", SOON, || {
        let burst: Vec<_> = (streams.len()..REQUESTS_OF_CLASS).map(|_| open_stream(port, key)).collect();
        streams.extend(burst.into_iter().filter(is_accepted));
        streams.len() == REQUESTS_OF_CLASS
    });
    streams
}

#[test]
fn a_scripts_key_locks_no_colleague_out_and_status_names_it() {
    let mut mac = Machine::empty();
    mac.pull_model();
    mac.start_up("echo:1000");
    pomona_probe::allow_open_files(4 * REQUESTS_OF_CLASS as u64);
    let port = mac.coordinator;
    let [script, colleague] = ["script", "colleague"].map(|name| create_key(&mac, name, &[]));
    let status_of = |key: &str| Client { port, key }.call("POST", CHAT, &greedy("Hi", 1)).0;
    eventually("the model answers", SOON, || status_of(&colleague) == 200);
    assert!(!mac.pomona(&["status"]).1.contains("refused"));

    let streams = fill_endpoint(port, &script);
    assert_eq!(status_of(&script), 429);
    let warning = STATUS.shows(&mac, REFUSED);
    View::Dashboard.shows(&mac, REFUSED);

    let answer = Client { port, key: &colleague }.call("POST", CHAT, &greedy("Hi", 1));
    assert_eq!(answer.0, 200, "{answer:?}");
    assert_eq!(status_of(&script), 429);

    drop(streams);
    warning.follow(&mut mac);
    let keys = mac.pomona(&["key", "list"]).1;
    assert!(keys.contains("concurrency"), "{keys}");
}
