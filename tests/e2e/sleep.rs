//! Machines that sleep, stall, and are off for days: their clocks are moved, their processes stopped.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pomona_tests::{Machine, SOON, eventually, greedy, is_full_run, post_to, stream_counting_start};
use serde_json::{Value, json};

const HOUR: u64 = 3600;
const TOKENS: u32 = 900;

/// Time within which a laptop that wakes is back. Only a full run has the machine to itself, and can measure it.
fn wake_timeout() -> Duration {
    if is_full_run() { Duration::from_secs(5) } else { SOON }
}

fn coordinator() -> Machine {
    let mut coordinator = Machine::with_clocks();
    coordinator.start_coordinator();
    coordinator
}

fn node(at: &Machine, role: &str, engine: &str) -> Machine {
    let mut node = Machine::with_clocks();
    node.pull_model();
    node.join(at, &["token", "create", "--role", role, "--name", role]);
    node.start_node(engine);
    node
}

/// What the coordinator says of a node.
pub(crate) fn seen(at: &Machine, name: &str) -> Value {
    let nodes = at.json(&["nodes"]);
    let nodes = nodes.as_array().cloned().unwrap_or_default();
    let found = nodes.into_iter().find(|node| node["name"] == name);
    found.unwrap_or_default()
}

fn presence(at: &Machine, name: &str) -> String {
    seen(at, name)["presence"].as_str().unwrap_or_default().to_owned()
}

fn is_loaded(at: &Machine, name: &str) -> bool {
    let models = seen(at, name)["report"]["engine"]["models"].as_object().map_or(0, serde_json::Map::len);
    models > 0
}

fn running(at: &Machine, name: &str) -> Option<u64> {
    seen(at, name)["report"]["engine"]["classes"]["interactive"]["running"].as_u64()
}

fn steps(at: &Machine, name: &str) -> u64 {
    seen(at, name)["report"]["engine"]["steps"].as_u64().unwrap_or_default()
}

pub(crate) fn wait_for_reports(at: &Machine, name: &str, count: u64) {
    let sequence = || seen(at, name)["report"]["sequence"].as_u64();
    let mut first = None;
    eventually("it reports", SOON, || {
        let latest = sequence();
        first = first.or(latest);
        first.is_some_and(|first| latest >= Some(first + count))
    });
}

/// Stops the laptop in the middle of an answer, which the rack completes.
fn fall_asleep_mid_answer(coordinator: &Machine, laptop: &Machine) {
    let mut body = greedy("Tell me a story.", TOKENS);
    body["stream"] = true.into();
    body["ignore_eos"] = true.into();
    body["stream_options"] = json!({ "include_usage": true });
    let (port, started) = (coordinator.coordinator, AtomicUsize::new(0));
    let streamed = std::thread::scope(|scope| {
        let streamed = scope.spawn(|| stream_counting_start(port, &body, &started));
        eventually("the answer runs there", SOON, || {
            started.load(Ordering::Relaxed) == 1 && running(coordinator, "laptop") == Some(1)
        });
        laptop.signal("STOP");
        eventually("it is away", SOON, || presence(coordinator, "laptop") == "away");
        streamed.join().unwrap()
    });
    assert!(streamed.done && streamed.error.is_none(), "{:?}", streamed.error);
    assert_eq!(streamed.usage["completion_tokens"], TOKENS);
}

/// The machines go on, and the node is there again within the time.
fn returns(machines: &[&Machine], at: &Machine, name: &str) {
    let began = Instant::now();
    machines.iter().for_each(|machine| machine.signal("CONT"));
    eventually("it is back, in a new session", wake_timeout(), || {
        let node = seen(at, name);
        node["presence"] == "here"
            && node["connected_s"].as_u64().is_some_and(|age_s| age_s <= began.elapsed().as_secs())
    });
    println!("{name} is back after {:?}", began.elapsed());
}

#[test]
fn sleeping_laptop_is_away_and_stalled_one_is_not_lost() {
    let coordinator = coordinator();
    // The answer would take the laptop three minutes, and begins there.
    let laptop = node(&coordinator, "laptop", "echo:200");
    let _rack = node(&coordinator, "rack", "echo:1");
    coordinator.json(&["fallback", "set", "interactive=local,laptop,rack"]);
    eventually("both hold the model", SOON, || {
        is_loaded(&coordinator, "laptop") && is_loaded(&coordinator, "rack")
    });
    fall_asleep_mid_answer(&coordinator, &laptop);

    laptop.sleep(2 * HOUR);
    returns(&[&laptop], &coordinator, "laptop");
    eventually("it says how long it slept", wake_timeout(), || {
        let slept_ms = seen(&coordinator, "laptop")["slept_ms"].as_u64();
        slept_ms.is_some_and(|ms| ms / 1000 >= 2 * HOUR - 1)
    });
    // What it was working on is done elsewhere: it does not go on with it.
    eventually("it drops the answer", SOON, || running(&coordinator, "laptop") == Some(0));
    let before = steps(&coordinator, "laptop");
    assert!(before < u64::from(TOKENS), "it went on for {before} steps");
    wait_for_reports(&coordinator, "laptop", 3);
    assert_eq!(steps(&coordinator, "laptop"), before, "no work is repeated");
    assert_eq!(post_to(laptop.node, "/v1/chat/completions", &greedy("Hi", 3)).0, 200);

    // Five seconds of swapping are no sleep, and no end.
    let plan = coordinator.json(&["plan", "show"])["plan"].clone();
    laptop.signal("STOP");
    std::thread::sleep(Duration::from_secs(5));
    eventually("its session ends", SOON, || seen(&coordinator, "laptop")["connected"] == false);
    returns(&[&laptop], &coordinator, "laptop");
    eventually("it reports", SOON, || is_loaded(&coordinator, "laptop"));
    assert_eq!(laptop.log().matches("the machine slept").count(), 1, "a stall is no sleep");
    assert_eq!(coordinator.json(&["plan", "show"])["plan"], plan, "what it holds stays its own");
}

#[test]
fn after_days_without_power_the_cluster_forms_again() {
    let mut first = coordinator();
    let mut others = [Machine::with_clocks(), Machine::with_clocks()];
    for other in &mut others {
        other.join(&first, &["coordinator", "add"]);
        other.start_coordinator();
    }
    let mut node = node(&first, "rack", "echo:10");
    eventually("everybody is there", SOON, || {
        is_loaded(&first, "rack") && others.iter().all(|other| is_loaded(other, "rack"))
    });

    for machine in others.iter_mut().chain([&mut first, &mut node]) {
        machine.kill();
        machine.sleep(72 * HOUR);
    }
    for other in &mut others {
        other.spawn_with(&["coordinator"], "none");
    }
    node.spawn_with(&["node"], "echo");
    first.spawn_with(&["coordinator"], "none");
    for machine in others.iter().chain([&first]) {
        eventually("it is up", SOON, || machine.pomona(&["status"]).0);
        eventually("it answers", SOON, || {
            post_to(machine.coordinator, "/v1/chat/completions", &greedy("Hi", 3)).0 == 200
        });
    }
    // Its certificate of 24 hours had run out.
    assert!(node.log().contains("renewed an expired certificate"), "{}", node.log());

    // Machines that all sleep at once find each other again.
    let machines = [&first, &others[0], &others[1], &node];
    machines.iter().for_each(|machine| machine.signal("STOP"));
    std::thread::sleep(Duration::from_secs(3));
    machines.iter().for_each(|machine| machine.sleep(80 * HOUR));
    returns(&machines, &others[0], "rack");
    for machine in machines {
        eventually("it has noticed", SOON, || machine.log().contains("the machine slept"));
    }
    eventually("writes are taken", SOON, || first.pomona(&["token", "create"]).0);
}

#[test]
fn a_node_returns_however_long_it_was_off_unless_it_was_removed() {
    let coordinator = coordinator();
    let mut node = node(&coordinator, "rack", "echo");
    let restart_on_day = |node: &mut Machine, day: u64| {
        node.sleep(day * 24 * HOUR);
        coordinator.sleep(day * 24 * HOUR);
        node.start_node("echo");
    };

    for (day, returns_in_log) in [(10, 0), (27, 1), (800, 2)] {
        node.kill();
        restart_on_day(&mut node, day);
        eventually("the node is back", SOON, || node.pomona(&["plan", "show"]).0);
        assert_eq!(crate::pulls::audited(&coordinator, "node.return").len(), returns_in_log, "day {day}");
    }

    node.kill();
    coordinator.json(&["node", "revoke", "rack"]);
    restart_on_day(&mut node, 900);
    eventually("it is refused", SOON, || {
        node.pomona(&["plan", "show"]).2.contains("no longer in the cluster")
    });
}

#[test]
fn a_join_takes_effect_in_a_running_node() {
    let mut coordinator = coordinator();
    let mut node = Machine::with_clocks();
    node.start_node("echo");
    let is_connected = |name: &str| seen(&coordinator, name)["connected"] == true;
    let restarts = || node.log().matches("restarting its node").count();

    node.join(&coordinator, &["token", "create", "--name", "first"]);
    eventually("a node without a cluster joins", SOON, || is_connected("first"));

    coordinator.json(&["node", "revoke", "first"]);
    eventually("it is refused", SOON, || !node.pomona(&["plan", "show"]).0);
    node.join(&coordinator, &["token", "create", "--name", "again"]);
    eventually("a removed node joins with a new identity", SOON, || is_connected("again"));

    node.join(&coordinator, &["token", "create", "--name", "again"]);
    wait_for_reports(&coordinator, "again", 3);
    coordinator.stop();
    coordinator.start_coordinator();
    eventually("it is back", SOON, || seen(&coordinator, "again")["connected"] == true);
    assert_eq!(restarts(), 2, "a node with a session goes on, also through a later outage");
}

#[test]
fn expired_sleeper_needs_manual_approval_again() {
    let mut coordinator = Machine::with_clocks();
    coordinator.configure("[security]\napprove = \"manual\"\n");
    coordinator.start_coordinator();
    let mut node = node(&coordinator, "rack", "echo:10");
    let approve = || {
        let (ok, _, errors) = coordinator.pomona(&["node", "approve", "rack", "--yes"]);
        assert!(ok, "{errors}");
    };
    approve();
    eventually("it is there", SOON, || is_loaded(&coordinator, "rack"));
    for days in 1..=2 {
        node.kill();
        eventually("it is missed", SOON, || presence(&coordinator, "rack") != "here");
        // Coordinator and node agree on the time.
        node.sleep(days * 30 * HOUR);
        coordinator.sleep(days * 30 * HOUR);
        node.start_node("echo");
        eventually("it is to be approved again", SOON, || seen(&coordinator, "rack")["approved"] == false);
        std::thread::sleep(Duration::from_secs(2));
        assert_ne!(presence(&coordinator, "rack"), "here");
        approve();
        eventually("it is back", SOON, || is_loaded(&coordinator, "rack"));
        assert_eq!(seen(&coordinator, "rack")["approved"], true);
    }
    // `pomona doctor` does not use up an approval.
    let late = 4 * 30 * HOUR;
    node.kill();
    node.sleep(late);
    coordinator.sleep(late);
    // The coordinator has slept past its own certificate as well, and notices in a moment.
    eventually("who asks is to be approved again", SOON, || {
        node.pomona(&["doctor"]);
        seen(&coordinator, "rack")["approved"] == false
    });
    approve();
    node.pomona(&["doctor"]);
    node.start_node("echo");
    eventually("it is back", SOON, || is_loaded(&coordinator, "rack"));
    // While its certificate is valid it needs no approval.
    node.kill();
    node.start_node("echo");
    eventually("it is back", SOON, || is_loaded(&coordinator, "rack"));
}
