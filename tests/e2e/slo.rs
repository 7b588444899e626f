//! Service levels: what a cluster agrees on reaches every queue, and what is missed is counted.

use pomona_tests::{Cluster, SOON, eventually, greedy, hold_request, post_to};
use serde_json::Value;

/// A counter at the coordinator, for interactive requests and the time to the first token.
fn counter(home: &Cluster, name: &str) -> u64 {
    let (_, metrics) = home.get("/metrics");
    let labels = format!("{name}{{class=\"interactive\",budget=\"ttft\"}} ");
    let mut lines = metrics.lines();
    let value = lines.find_map(|line| line.strip_prefix(&labels));
    value.map_or(0, |value| value.parse().unwrap())
}

#[test]
fn slos_reach_every_queue_and_misses_are_counted() {
    let home = Cluster::start("echo:20");
    bad_levels_are_refused(&home);
    missed_budgets_are_counted(&home);
    queues_keep_their_bounds(&home);
    let (ok, out, _) = home.pomona(&["slo", "show"]);
    assert!(ok && out.contains("Version 5") && out.contains("ttft_us_per_token"), "{out}");
}

fn queues_keep_their_bounds(home: &Cluster) {
    // A server with one slot for batch and one that waits for it.
    let server = Cluster::start("echo:200");
    let url = format!("http://127.0.0.1:{}/v1", server.coordinator);
    let adopt = ["engine", "adopt", &url, "--name", "served", "--slots", "1"];
    assert!(home.pomona(&adopt).0);
    let mut batch = greedy("Hi", 1);
    batch["model"] = "served:batch".into();
    eventually("it answers", SOON, || home.post("/v1/chat/completions", &batch).0 == 200);
    let mut long = batch.clone();
    long["max_tokens"] = 1000.into();
    let held = hold_request(home.coordinator, long);
    let set_wait = |wait: &str, version: u32| {
        assert!(home.pomona(&["slo", "set", "batch.queue=1", wait]).0);
        let line = format!("slos={version}");
        eventually("the node knows", SOON, || home.log().contains(&line));
    };
    let ask = || post_to(home.coordinator, "/v1/chat/completions", &batch);
    set_wait("batch.wait_s=2", 4);
    let nowhere_else = ["fallback", "set", "batch=laptop,rack,rented,local"];
    assert!(home.pomona(&nowhere_else).0);
    let (_, late) = ask();
    assert!(late.to_string().contains("came free in time"), "{late}");

    // A full queue refuses at once, and the queued request gets the slot.
    set_wait("batch.wait_s=600", 5);
    let answers: [(u16, Value); 3] = std::thread::scope(|scope| {
        let asked = [(); 3].map(|()| scope.spawn(ask));
        eventually("two are refused", SOON, || asked.iter().filter(|one| one.is_finished()).count() >= 2);
        drop(held);
        asked.map(|one| one.join().unwrap())
    });
    let answered = answers.iter().filter(|(status, _)| *status == 200).count();
    let refused = answers
        .iter()
        .filter(|(_, answer)| answer.to_string().contains("queue for the server is full"))
        .count();
    assert_eq!((answered, refused), (1, 2), "{answers:?}");
}

fn bad_levels_are_refused(home: &Cluster) {
    for (bad, why) in [
        ("batch.queue=0", "batch: queue must be 1 to 256"),
        ("interactive.wait_s=900", "wait_s must be 1 to 600"),
        ("interactive.ttft_ms=-5", "must be a whole number from 0"),
        ("interactive.ttft=5", "there are queue, wait_s, ttft_ms"),
        ("batch.ttft_us_per_token=5", "requires a ttft_ms"),
    ] {
        let (ok, _, errors) = home.pomona(&["slo", "set", bad]);
        assert!(!ok && errors.contains(why), "{bad}: {errors}");
    }
}

fn missed_budgets_are_counted(home: &Cluster) {
    let ask = || assert_eq!(home.post("/v1/chat/completions", &greedy("Hi", 3)).0, 200);
    assert!(home.pomona(&["slo", "set", "interactive.ttft_ms=60000"]).0);
    ask();
    let judged = || counter(home, "pomona_slo_judged_total");
    let missed = || counter(home, "pomona_slo_missed_total");
    // A request is counted after its answer has gone out.
    let assert_counted = |counts: (u64, u64)| {
        eventually("it is counted", SOON, || judged() >= counts.0);
        assert_eq!((judged(), missed()), counts);
    };
    assert_counted((1, 0));
    // Its steps take twenty milliseconds.
    let strict = ["slo", "set", "interactive.ttft_ms=10", "interactive.ttft_us_per_token=1"];
    assert!(home.pomona(&strict).0);
    ask();
    assert_counted((2, 1));
    assert!(home.pomona(&["slo", "rollback", "1"]).0);
    ask();
    assert_counted((3, 1));
}
