//! A key whose script has more requests open than the cluster takes.

use std::io::Write;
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

#[test]
fn a_scripts_key_locks_no_colleague_out_and_status_names_it() {
    let mut mac = Machine::empty();
    mac.pull_model();
    mac.start_up("echo:200");
    pomona_probe::allow_open_files(4 * REQUESTS_OF_CLASS as u64);
    let port = mac.coordinator;
    let [script, colleague] = ["script", "colleague"].map(|name| create_key(&mac, name, &[]));
    let status_of = |key: &str| Client { port, key }.call("POST", CHAT, &greedy("Hi", 1)).0;
    eventually("the model answers", SOON, || status_of(&colleague) == 200);
    assert!(!mac.pomona(&["status"]).1.contains("refused"));

    let streams: Vec<_> = (0..=REQUESTS_OF_CLASS).map(|_| open_stream(port, &script)).collect();
    let warning = STATUS.shows(&mac, REFUSED);
    View::Dashboard.shows(&mac, REFUSED);
    assert_eq!([&script, &colleague].map(|key| status_of(key)), [429, 200]);

    drop(streams);
    warning.follow(&mut mac);
    let keys = mac.pomona(&["key", "list"]).1;
    assert!(keys.contains("concurrency"), "{keys}");
}
