//! The real engine is pushed over the limit of a control group: the kernel kills it, the node counts that
//! and starts it again, the second kill brings a ticket. A kill that the node's own process did not
//! live to see is counted by the next one.

use std::process::Command;
use std::time::Duration;

use pomona_tests::memory_group::MemoryGroup;
use pomona_tests::{MODEL, Machine, ModelWeights, eventually, greedy, send, try_stream};
use serde_json::{Value, json};

use crate::former::{SOON, holders, join, lead};
use crate::{Scale, keep};

const STREAMS: usize = 8;
/// Each grows by some 45 kB of KV cache with every token.
const TOKENS: u32 = 1500;
/// Bytes left while the engine is pushed: more than the node's own process needs to forward the requests.
/// If that process were the first to find none, the kernel might kill it right after the engine, before the
/// engine's memory is free.
const HEADROOM_BYTES: u64 = 16_000_000;
/// As good as no limit.
const UNLIMITED_BYTES: u64 = 8_000_000_000;
/// Time to grow beyond the limit.
const GROWTH_TIMEOUT: Duration = Duration::from_mins(5);

pub(crate) fn run(_scale: Scale) -> Value {
    let group = MemoryGroup::new().expect("a memory cgroup, which needs root");
    let (mut coordinator, mut node) = (Machine::empty(), Machine::empty());
    lead(&mut coordinator);
    node.pull_model_with(ModelWeights::Real);
    join(&coordinator, &node, "rack", Some(&coordinator.quic()));
    node.start_node_in(&group, "mlx");
    eventually("the model is there", SOON, || holders(&coordinator, MODEL) == 1);
    // The tokenizer goes to the coordinator with the first request: not while there is no room for it.
    eventually("it answers", SOON, || ask(&coordinator, 2).is_ok());
    let (agent, loaded) = (node.pid(), group.used());

    std::thread::scope(|scope| {
        let more = || overfill(scope, coordinator.coordinator);
        push(&node, &group, more, || ());
        eventually("it is counted", SOON, || kills(&coordinator) == 1);
        // Its clients still wait, and what they asked for is tried again.
        eventually("it is started again", SOON, || holders(&coordinator, MODEL) == 1);
        push(&node, &group, more, || ());
        eventually("the second is", SOON, || kills(&coordinator) == 2);
        // Ends what the clients still wait for.
        place(&coordinator, "0");
    });
    place(&coordinator, "everywhere");
    eventually("its last copy stays", SOON, || ask(&coordinator, 2).is_ok());
    let log = node.log();
    assert_eq!(log.matches("in its cgroup, which is limited to").count(), 2, "{log}");
    let tickets = coordinator.json(&["gates", "show"])["tickets"].to_string();
    assert!(tickets.contains("; the latest: out of memory in its cgroup"), "{tickets}");
    assert_eq!(node.pid(), agent, "the node itself lives on");

    // The node's process does not see the next kill and does not survive it: the one after finds out.
    let (ok, _, errors) = coordinator.pomona(&["gates", "forgive", &name(&coordinator), MODEL]);
    assert!(ok, "{errors}");
    eventually("it answers again", SOON, || ask(&coordinator, 2).is_ok());
    std::thread::scope(|scope| {
        let more = || overfill(scope, coordinator.coordinator);
        push(&node, &group, more, || node.signal_alone("STOP"));
        node.kill();
    });
    node.start_node_in(&group, "mlx");
    eventually("the kill is counted", SOON, || kills(&coordinator) == 1);
    let log = node.log();
    assert!(log.contains("an earlier engine was killed"), "{log}");

    let figures = json!({
        "loaded_mb": loaded / 1_000_000, "streams": STREAMS, "kills_seen": 2, "kills_found": 1,
    });
    keep("memory", &json!({ "figures": figures }));
    figures
}

/// Limits memory to little more than is in use, requests more than that, and waits until the engine is
/// killed; `meanwhile` runs before the engine sees the requests.
fn push(node: &Machine, group: &MemoryGroup, overfill: impl FnOnce(), meanwhile: impl FnOnce()) {
    let engine = node.engine_pid();
    // What it has already it keeps: only what is new does not fit.
    send("STOP", engine);
    group.limit(group.used() + HEADROOM_BYTES);
    overfill();
    std::thread::sleep(Duration::from_millis(500));
    meanwhile();
    if !is_dead(engine) {
        send("CONT", engine);
    }
    eventually("it is killed", GROWTH_TIMEOUT, || is_dead(engine));
    group.limit(UNLIMITED_BYTES);
}

/// Long answers, more than fit.
fn overfill<'scope>(scope: &'scope std::thread::Scope<'scope, '_>, port: u16) {
    for i in 0..STREAMS {
        scope.spawn(move || {
            let mut body = greedy(&format!("Tell a long story number {i}"), TOKENS);
            body["stream"] = true.into();
            body["ignore_eos"] = true.into();
            // It ends well or with an error, but it ends.
            let _ = try_stream(port, &body);
        });
    }
}

fn ask(coordinator: &Machine, tokens: u32) -> Result<(), String> {
    let mut body = greedy("Hi", tokens);
    body["stream"] = true.into();
    let answer = try_stream(coordinator.coordinator, &body)?;
    match answer.error {
        None => Ok(()),
        Some(error) => Err(error.to_string()),
    }
}

fn place(coordinator: &Machine, replicas: &str) {
    let (ok, _, errors) = coordinator.pomona(&["model", "place", MODEL, "--replicas", replicas]);
    assert!(ok, "{errors}");
}

fn kills(coordinator: &Machine) -> usize {
    let shown = coordinator.json(&["gates", "show"]);
    let kills = shown["kills"][0]["at_s"].as_array();
    kills.map_or(0, Vec::len)
}

fn name(coordinator: &Machine) -> String {
    let status = crate::former::status(coordinator);
    let name = status["nodes"][0]["name"].as_str();
    name.expect("a node").to_owned()
}

/// Whether a process has ended; it may be a zombie.
fn is_dead(pid: u32) -> bool {
    let state = Command::new("ps").args(["-o", "stat=", "-p", &pid.to_string()]).output();
    let state = state.expect("ps").stdout;
    let state = String::from_utf8_lossy(&state);
    state.trim().is_empty() || state.starts_with('Z')
}
