//! Bodies of the largest size.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pomona_common::limits;
use pomona_tests::{Cluster, MODEL, SOON, StopOnDrop, agent, eventually, greedy, post_to};
use serde_json::json;

const CHAT: &str = "/v1/chat/completions";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A session ends after 2.5 s of silence, of which the wait for the next report may be one.
const STALL: Duration = Duration::from_secs(1);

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

/// Status and text of the answer. It retries as SDKs do: on a slow machine the wait for memory may run out.
fn send(port: u16, body: &str) -> (u16, String) {
    let once = |_| {
        let url = format!("http://127.0.0.1:{port}{CHAT}");
        let mut response = agent().post(url).send(body).ok()?;
        let text = response.body_mut().read_to_string().ok()?;
        Some((response.status().as_u16(), text)).filter(|(status, _)| *status != 429)
    };
    (0..3).find_map(once).expect("an answer other than 429")
}

/// The longest time for which the machine has held up a thread that only syncs a file and sleeps.
fn longest_stall(is_done: &AtomicBool) -> Duration {
    let (mut file, mut longest) = (tempfile::tempfile().unwrap(), Duration::ZERO);
    while !is_done.load(Ordering::Relaxed) {
        let began = Instant::now();
        file.write_all(b".").and_then(|()| file.sync_data()).unwrap();
        std::thread::sleep(POLL_INTERVAL);
        longest = longest.max(began.elapsed());
    }
    longest
}

/// Requires 200 for every answer of a round. A large body must end no session, so a round with a lost one is repeated
/// only if the whole machine has stalled in it.
fn assert_all_answered(mut round: impl FnMut() -> Vec<(u16, String)>) {
    for _ in 0..3 {
        let is_done = AtomicBool::new(false);
        let (answers, stall) = std::thread::scope(|scope| {
            let witness = scope.spawn(|| longest_stall(&is_done));
            let stops = StopOnDrop(&is_done);
            let answers = round();
            drop(stops);
            (answers, witness.join().unwrap())
        });

        if stall < STALL || answers.iter().all(|(_, text)| !text.contains("node_lost")) {
            return answers.iter().for_each(|(status, text)| assert_eq!(*status, 200, "{text}"));
        }
    }
    panic!("a session was lost in every round");
}

#[test]
fn twenty_largest_bodies_stay_under_the_memory_bound_beside_short_requests() {
    let cluster = Cluster::start("echo");
    let short = || cluster.post(CHAT, &greedy("Hi", 2));
    assert_eq!(short().0, 200);
    let (idle_kib, mut peak_kib) = (cluster.peak_rss_kib(), 0);
    let (port, body) = (cluster.coordinator, with_screenshot(MODEL, limits::CHAT_BODY_BYTES));
    assert_all_answered(|| {
        std::thread::scope(|scope| {
            let senders: Vec<_> = (0..20).map(|_| scope.spawn(|| send(port, &body))).collect();
            let (mut answers, mut is_done) = (Vec::new(), false);
            while !is_done {
                is_done = senders.iter().all(|sender| sender.is_finished());
                let (status, answer) = short();
                answers.push((status, answer.to_string()));
                peak_kib = peak_kib.max(cluster.peak_rss_kib());
                std::thread::sleep(POLL_INTERVAL);
            }
            answers.extend(senders.into_iter().map(|sender| sender.join().unwrap()));
            answers
        })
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
    assert_all_answered(|| vec![send(home.coordinator, &body)]);
}
