//! A server of another program is pushed over the limit of a control group: the kernel kills a process that it has
//! started, and then the server; the node that fronts it counts both, the second kill brings a ticket. What the
//! server has started counts as its memory.

use std::path::Path;
use std::process::Command;

use pomona_rig::Process;
use pomona_tests::memory_group::MemoryGroup;
use pomona_tests::{Cluster, eventually, free_port, greedy, post_to};
use serde_json::{Value, json};

use crate::Scale;
use crate::former::SOON;

/// What the cluster calls its model.
const SERVED: &str = "served";
/// What a process that the server starts holds.
const CHILD_BYTES: u64 = 150_000_000;
/// Until the kernel kills one: whichever grows becomes the larger one.
const HEADROOM_BYTES: u64 = 300_000_000;
/// Reports from when a process is known until it is watched.
const WATCH_DELAY_REPORTS: u64 = 3;

fn start_server(group: &MemoryGroup, port: u16) -> Process {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/growing_server.py");
    let mut python = Command::new("python3");
    python.arg(script).arg(port.to_string());
    Process::spawn(&mut group.confine(&python)).expect("python3").without_grace()
}

pub(crate) fn run(_scale: Scale) -> Value {
    let group = MemoryGroup::new().expect("a memory cgroup, which needs root");
    let port = free_port();
    let url = format!("http://127.0.0.1:{port}/v1");
    let home = Cluster::start("echo:1");
    let mut server = start_server(&group, port);
    let adopt = ["engine", "adopt", &url, "--name", SERVED];
    eventually("it is adopted", SOON, || home.pomona(&adopt).0);
    eventually("it answers", SOON, || ask(&home, "Hi").0 == 200);
    let rss = || home.json(&["nodes"])[0]["report"]["machine"]["engine"]["rss"]["Measured"].as_u64();
    eventually("its memory is known", SOON, || rss() > Some(CHILD_BYTES));
    let held = rss().unwrap_or(0);
    // One that ends in another way was not killed for want of memory.
    drop(server);
    eventually("it is gone", SOON, || ask(&home, "Hi").0 != 200);
    server = start_server(&group, port);
    eventually("it is back", SOON, || ask(&home, "Hi").0 == 200);
    assert_eq!(kills(&home), 0);
    // Its processes are looked for every ten seconds, and watched from the next second on.
    eventually("its memory is known again", SOON, || rss() > Some(CHILD_BYTES));
    let sequence = || home.json(&["nodes"])[0]["report"]["sequence"].as_u64();
    let watched_from = sequence().expect("a report") + WATCH_DELAY_REPORTS;
    eventually("it is watched", SOON, || sequence() >= Some(watched_from));
    group.limit(group.used() + HEADROOM_BYTES);
    eventually("what it started is killed", SOON, || ask(&home, "Please have it grow").0 == 200);
    eventually("that kill is counted", SOON, || kills(&home) == 1);
    assert!(!server.has_ended(), "it goes on without");
    eventually("it has started another", SOON, || ask(&home, "Hi").0 == 200);
    group.limit(group.used() + HEADROOM_BYTES);
    std::thread::scope(|scope| {
        scope.spawn(|| ask(&home, "Please grow"));
        eventually("the kernel kills it", SOON, || server.has_ended());
    });
    eventually("the kill is counted", SOON, || kills(&home) == 2);
    group.limit(8_000_000_000);
    let _server = start_server(&group, port);
    eventually("the last copy of its model stays", SOON, || ask(&home, "Hi").0 == 200);
    let tickets = home.json(&["gates", "show"])["tickets"].to_string();
    assert!(tickets.contains("is killed when it runs"), "{tickets}");
    json!({ "kills_seen": kills(&home), "rss_with_what_it_started_mb": held / 1_000_000 })
}

fn ask(home: &Cluster, prompt: &str) -> (u16, String) {
    let mut body = greedy(prompt, 3);
    body["model"] = SERVED.into();
    let (status, answer) = post_to(home.coordinator, "/v1/chat/completions", &body);
    (status, answer.to_string())
}

fn kills(home: &Cluster) -> usize {
    let kills = &home.json(&["gates", "show"])["kills"][0]["at_s"];
    kills.as_array().map_or(0, Vec::len)
}
