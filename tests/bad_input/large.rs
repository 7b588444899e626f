//! Bodies of the largest size.

use std::time::Duration;

use pomona_common::limits;
use pomona_tests::{Cluster, MODEL, SOON, agent, eventually, greedy, post_to};
use serde_json::json;

const CHAT: &str = "/v1/chat/completions";

/// A conversation of exactly so many bytes, nearly all of them a screenshot.
fn with_screenshot(model: &str, bytes: usize) -> String {
    let image = json!({ "type": "image_url", "image_url": { "url": "data:image/png;base64,@" } });
    let body = json!({ "model": model, "max_tokens": 2, "messages": [
        { "role": "user", "content": [image] },
        { "role": "assistant", "content": "A pear." },
        { "role": "user", "content": "Is it ripe?" },
    ] });
    let body = body.to_string();
    body.replace('@', &"A".repeat(bytes + 1 - body.len()))
}

/// Status and text of the answer. It retries as SDKs do: on a slow machine the wait for memory may run out, or a
/// stall may end the node's session.
fn send(port: u16, body: &str) -> (u16, String) {
    let once = |_| {
        let url = format!("http://127.0.0.1:{port}{CHAT}");
        let mut response = agent().post(url).send(body).ok()?;
        let text = response.body_mut().read_to_string().ok()?;
        let status = response.status().as_u16();
        (status != 429 && !text.contains("node_lost")).then_some((status, text))
    };
    (0..3).find_map(once).expect("an answer other than 429 or `node_lost`")
}

#[test]
fn twenty_largest_bodies_stay_under_the_memory_bound_beside_short_requests() {
    let cluster = Cluster::start("echo");
    let short = || assert_eq!(cluster.post(CHAT, &greedy("Hi", 2)).0, 200);
    short();
    let (idle_kib, mut peak_kib) = (cluster.peak_rss_kib(), 0);
    let (port, body) = (cluster.coordinator, with_screenshot(MODEL, limits::CHAT_BODY_BYTES));
    std::thread::scope(|scope| {
        let senders: Vec<_> = (0..20).map(|_| scope.spawn(|| send(port, &body))).collect();
        let mut is_done = false;
        while !is_done {
            is_done = senders.iter().all(|sender| sender.is_finished());
            short();
            peak_kib = peak_kib.max(cluster.peak_rss_kib());
            std::thread::sleep(Duration::from_millis(100));
        }
        for sender in senders {
            let (status, text) = sender.join().unwrap();
            assert_eq!(status, 200, "{text}");
        }
    });
    let grown = peak_kib.saturating_sub(idle_kib) as usize * 1024;
    println!("the peak is {} MiB above idle", grown >> 20);
    assert!(grown < limits::BODIES_MEMORY_BYTES, "{} MiB", grown >> 20);
}

#[test]
fn a_large_body_reaches_an_adopted_server() {
    let (server, home) = (Cluster::start("echo"), Cluster::start("echo"));
    let url = format!("http://127.0.0.1:{}/v1", server.coordinator);
    home.json(&["engine", "adopt", &url, "--name", "served"]);
    let mut short = greedy("Hi", 2);
    short["model"] = "served".into();
    eventually("it is served", SOON, || post_to(home.coordinator, CHAT, &short).0 == 200);
    let body = with_screenshot("served", limits::CHAT_BODY_BYTES - 1024);
    let (status, text) = send(home.coordinator, &body);
    assert_eq!(status, 200, "{text}");
}
