//! Kills: of the engine, and of everything.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pomona_tests::{Cluster, SOON, eventually, greedy, send, stream_counting_start};

#[test]
fn killed_engine_restarts_without_loss() {
    let cluster = Cluster::in_f32();
    // The first chunks of the streams are out when the engine dies; the third request has not
    // answered. The coordinator asks the node to go on; the node's own endpoint asks its engine,
    // or the coordinator.
    let mut streaming = greedy("Tell me a very long story.", 64);
    streaming["stream"] = true.into();
    let undisturbed = cluster.stream(&streaming);
    let waiting = greedy(&"Summarise this: apples, pears. ".repeat(10), 8);
    let (engine, started) = (cluster.engine_pid(), AtomicUsize::new(0));
    let (resumed, streamed, (code, answer)) = std::thread::scope(|scope| {
        let resumed = scope.spawn(|| stream_counting_start(cluster.coordinator, &streaming, &started));
        let streamed = scope.spawn(|| stream_counting_start(cluster.node, &streaming, &started));
        eventually("both streams run", SOON, || started.load(Ordering::Relaxed) == 2);
        // Stopped first, so that no machine is fast enough to finish an answer.
        send("STOP", engine);
        let answered = scope.spawn(|| cluster.post("/v1/chat/completions", &waiting));
        std::thread::sleep(Duration::from_millis(300));
        send("KILL", engine);
        (resumed.join().unwrap(), streamed.join().unwrap(), answered.join().unwrap())
    });
    assert!(resumed.error.is_none() && resumed.done, "{:?}", resumed.error);
    assert_eq!(resumed.text, undisturbed.text, "the coordinator's stream goes on");
    assert!(streamed.error.is_none() && streamed.done, "{:?}", streamed.error);
    assert_eq!(streamed.text, undisturbed.text, "the node's stream goes on");
    assert_eq!(code, 200, "{answer}");

    send("KILL", cluster.engine_pid());
    let (code, _) = cluster.post("/v1/chat/completions", &greedy("Hi", 2));
    assert_eq!(code, 200, "a request during the restart waits for it");
    let kills = || {
        let status = cluster.json(&["status"]);
        status["nodes"][0]["kills_s"].as_array().map_or(0, Vec::len)
    };
    eventually("both kills are known", SOON, || kills() >= 2);
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(kills(), 2, "each is counted once");
}

/// It neither answers nor ends: only its silence tells.
#[test]
fn hung_engine_is_detected_and_restarted() {
    let cluster = Cluster::start("echo:10");
    let mut request = greedy("Tell me a very long story.", 400);
    request["stream"] = true.into();
    let undisturbed = cluster.stream(&request);
    let hung = cluster.engine_pid();
    let started = AtomicUsize::new(0);
    let streamed = std::thread::scope(|scope| {
        let streamed = scope.spawn(|| stream_counting_start(cluster.coordinator, &request, &started));
        eventually("the stream runs", SOON, || started.load(Ordering::Relaxed) == 1);
        send("STOP", hung);
        // The watchdog waits 45 s.
        eventually("the stream ends", 2 * SOON, || streamed.is_finished());
        streamed.join().unwrap()
    });
    assert!(streamed.error.is_none() && streamed.done, "{:?}", streamed.error);
    assert_eq!(streamed.text, undisturbed.text, "the stream goes on");
    assert_ne!(cluster.engine_pid(), hung);
}

#[test]
fn killed_cluster_restarts_with_its_identity() {
    let mut cluster = Cluster::start("echo");
    let before = cluster.json(&["status"]);
    for _ in 0..3 {
        cluster.kill_and_restart();
    }
    let after = cluster.json(&["status"]);
    assert_eq!(before["cluster"], after["cluster"]);
    assert_eq!(before["nodes"][0]["id"], after["nodes"][0]["id"]);
    assert_eq!(before["models"], after["models"]);
    assert_eq!(cluster.post("/v1/chat/completions", &greedy("Hi", 2)).0, 200);
}
