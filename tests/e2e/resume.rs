//! Answers go on when the node or the engine that made them is gone.

use std::sync::atomic::{AtomicUsize, Ordering};

use pomona_tests::{
    Cluster, MODEL, Machine, SOON, Streamed, eventually, greedy, send, stream_counting_start,
};
use serde_json::{Value, json};

use crate::join::token;

const TOKENS: u32 = 256;
/// Steps are timers: the first answer still runs seconds after the last has begun.
const ENGINE: &str = "echo:30";

fn body(i: usize) -> Value {
    let mut body = greedy(&format!("Story number {i}"), TOKENS);
    body["stream"] = true.into();
    body["stream_options"] = json!({ "include_usage": true });
    if i % 2 == 1 {
        body["temperature"] = 1.into();
        body["seed"] = i.into();
    }
    body
}

/// All of them at once; `disturb` runs when every one is on its way.
fn stream_all(cluster: &Cluster, streams: usize, disturb: impl FnOnce()) -> Vec<Streamed> {
    let started = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..streams)
            .map(|i| scope.spawn(move || stream_counting_start(cluster.coordinator, &body(i), started)))
            .collect();
        eventually("all streams run", SOON, || started.load(Ordering::Relaxed) == streams);
        disturb();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    })
}

fn check(got: &[Streamed], undisturbed: &[Streamed]) {
    for (i, (got, undisturbed)) in got.iter().zip(undisturbed).enumerate() {
        assert!(got.error.is_none() && got.done, "stream {i}: {:?}", got.error);
        assert_eq!(got.text, undisturbed.text, "stream {i}");
        assert_eq!(got.usage["completion_tokens"], TOKENS, "stream {i}");
    }
}

#[test]
fn streams_survive_the_death_of_their_node_and_of_their_engine() {
    let streams = 16;
    let cluster = Cluster::start(ENGINE);
    let mut machine = Machine::empty();
    machine.pull_model();
    let text = token(&cluster, &["--role", "rack"]);
    let (ok, _, errors) = machine.pomona(&["join", &text, "--coordinator", &cluster.quic()]);
    assert!(ok, "{errors}");
    machine.start_node(ENGINE);
    eventually("the second replica comes", SOON, || replicas(&cluster) == 2);

    let undisturbed = stream_all(&cluster, streams, || ());
    check(&undisturbed, &undisturbed);
    let moves = || cluster.log().matches("request continues on another target").count();
    assert_eq!(moves(), 0);
    let after_the_node = stream_all(&cluster, streams, || machine.kill());
    check(&after_the_node, &undisturbed);
    let moved = moves();
    assert!(moved > 0, "no stream was on the node that died");
    let log = cluster.log();
    for line in log.lines().filter(|line| line.contains("request continues on another target")) {
        let span = ["request{id=", "/v1/chat/completions", " model=", " class=", " target="];
        assert!(span.iter().all(|field| line.contains(field)), "{line}");
    }

    // No other node is left: the same one continues once its engine is back.
    let engine = cluster.engine_pid();
    let after_the_engine = stream_all(&cluster, streams, || send("KILL", engine));
    check(&after_the_engine, &undisturbed);
    assert_eq!(moves() - moved, streams);
}

/// Connected nodes that have the model loaded.
fn replicas(cluster: &Cluster) -> usize {
    let (_, out, _) = cluster.pomona(&["--json", "nodes"]);
    let nodes: Value = serde_json::from_str(&out).unwrap_or_default();
    let nodes = nodes.as_array().into_iter().flatten();
    nodes.filter(|node| !node["report"]["engine"]["models"][MODEL].is_null()).count()
}
