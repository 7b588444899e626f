//! A laptop under load sheds work: its batch answers go on in the rack, its person's stay.

mod paced;
mod slowdown;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pomona_rig::sensors;
use pomona_tests::{
    MODEL, Machine, SOON, Streamed, agent, eventually, get_from, greedy, hold_stream, post_to,
    stream_counting_start, stream_from,
};
use serde_json::Value;

use crate::fallback::ask;
use crate::sleep::seen;

/// From the first reading above the power budget to the last answer in the rack. Slower shedding would
/// begin after a minute.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(45);
/// A gate waits for a minute of that.
const GATE_TIMEOUT: Duration = Duration::from_mins(1).saturating_add(SOON);
/// Tokens per answer. At 20 ms each on the laptop, the answers run until long after `MIGRATION_TIMEOUT`.
const TOKENS: u32 = 4500;
const STREAMS: usize = 6;

fn shed_level(at: &Machine, name: &str) -> String {
    let shed_level = &seen(at, name)["relieved"]["relief"]["rung"];
    shed_level.as_str().unwrap_or("normal").to_owned()
}

pub(crate) fn node(at: &Machine, name: &str, role: &str, engine: &str, script: Option<&Path>) -> Machine {
    let mut machine = Machine::empty();
    machine.pull_model();
    machine.join(at, &["token", "create", "--role", role, "--name", name]);
    if let Some(script) = script {
        machine.configure(&format!("[probe]\nscript = {script:?}\n"));
    }
    machine.start_node(engine);
    machine
}

fn batch(i: usize) -> Value {
    let mut body = greedy(&format!("Line {i} of the night's work"), TOKENS);
    body["stream"] = true.into();
    body["stream_options"] = serde_json::json!({ "include_usage": true });
    body["service_tier"] = "flex".into();
    body
}

/// All at once, at the machine's own endpoint; `meanwhile` runs when they are on their way.
fn stream_all(laptop: &Machine, meanwhile: impl FnOnce()) -> Vec<Streamed> {
    std::thread::scope(|scope| {
        let stream = |i| scope.spawn(move || stream_from(laptop.node, &batch(i)));
        let clients: Vec<_> = (0..STREAMS).map(stream).collect();
        meanwhile();
        clients.into_iter().map(|client| client.join().unwrap()).collect()
    })
}

fn batch_running(at: &Machine, name: &str) -> u64 {
    let running = &seen(at, name)["report"]["engine"]["classes"]["batch"]["running"];
    running.as_u64().unwrap_or(0)
}

/// The node that answers a request at the machine's own endpoint.
fn answered_by(laptop: &Machine, body: &Value) -> String {
    let url = format!("http://127.0.0.1:{}/v1/chat/completions", laptop.node);
    let response = agent().post(url).send_json(body).unwrap();
    assert_eq!(response.status(), 200);
    let node = response.headers().get("x-pomona-node").unwrap();
    node.to_str().unwrap().to_owned()
}

#[test]
fn a_hot_laptop_moves_batch_to_the_rack_and_keeps_interactive_requests() {
    let folder = tempfile::tempdir().unwrap();
    let [script, racks] = ["readings.json", "rack.json"].map(|name| folder.path().join(name));
    let power = |watts: f64| sensors::write_watts(&script, watts);
    power(12.0);
    sensors::write_watts(&racks, 40.0);
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let laptop = node(&coordinator, "laptop", "laptop", "echo:20", Some(&script));
    eventually("the laptop answers", SOON, || is_loaded(&coordinator, "laptop"));

    let mut before = String::new();
    let mut metrics = String::new();
    let mut rack = None;
    let streams = stream_all(&laptop, || {
        eventually("all run here", SOON, || batch_running(&coordinator, "laptop") == STREAMS as u64);
        rack = Some(node(&coordinator, "rack", "rack", "echo:5", Some(&racks)));
        eventually("the rack is there", SOON, || is_loaded(&coordinator, "rack"));
        before = shed_level(&coordinator, "laptop");
        let (ok, _, errors) = coordinator.pomona(&["node", "comfort", "laptop", "--watts", "20"]);
        assert!(ok, "{errors}");
        let hot = Instant::now();
        power(70.0);
        eventually("its batch is in the rack", MIGRATION_TIMEOUT, || {
            batch_running(&coordinator, "laptop") == 0
                && batch_running(&coordinator, "rack") == STREAMS as u64
        });
        println!("{STREAMS} answers were handed over in {:?}", hot.elapsed());
        assert_eq!(shed_level(&coordinator, "laptop"), "move_running");
        // A person at the laptop goes on there, and more batch work goes to the rack at once.
        let mut more = greedy("Complete this", 5);
        assert_eq!(answered_by(&laptop, &more), seen(&coordinator, "laptop")["id"]);
        more["service_tier"] = "flex".into();
        assert_eq!(answered_by(&laptop, &more), seen(&coordinator, "rack")["id"]);
        metrics = get_from(laptop.node, "/metrics").1;
    });
    assert_eq!(before, "normal");
    energy_of_moved_answers_is_recorded(&coordinator, &laptop);
    let why = seen(&coordinator, "laptop")["relieved"]["reason"].clone();
    let why = why.as_str().unwrap();
    assert!(why.contains("(scripted), over the power budget of 20 W"), "{why}");
    let log = coordinator.log();
    assert_eq!(log.matches("request continues on another target").count(), STREAMS, "{log}");
    comfort_gate_opens(&coordinator);
    let shed_level = metrics.lines().find(|line| line.starts_with("pomona_node_relief_rung{"));
    assert!(shed_level.is_some_and(|line| line.ends_with(" 5")), "{metrics}");

    batch_for_laptops_is_held_and_refused(&coordinator, &laptop);

    // The same answers undisturbed, in less time.
    let mut rack = rack.unwrap();
    rack.stop();
    rack.start_node("echo");
    eventually("the rack is back", SOON, || is_loaded(&coordinator, "rack"));
    let undisturbed = stream_all(&rack, || ());
    for (i, (got, undisturbed)) in streams.iter().zip(&undisturbed).enumerate() {
        assert!(got.error.is_none() && got.done, "stream {i}: {:?}", got.error);
        assert_eq!(got.text, undisturbed.text, "stream {i}");
        assert_eq!(got.usage["completion_tokens"], TOKENS, "stream {i}");
    }
}

#[test]
fn a_laptop_that_becomes_hot_keeps_two_unmarked_streams_and_its_editor() {
    /// 100 s on the laptop, 4 s on the rack.
    const TOKENS: u32 = 800;
    let coordinator = crate::coordinators::founder();
    let script = coordinator.path("readings.json");
    sensors::write_watts(&script, 12);
    let laptop = node(&coordinator, "laptop", "laptop", "echo:125", Some(&script));
    let rack = node(&coordinator, "mini-7", "rack", "echo:5", None);
    eventually("both answer", SOON, || {
        is_loaded(&coordinator, "laptop") && is_loaded(&coordinator, "mini-7")
    });
    let [laptop_id, rack_id] = ["laptop", "mini-7"].map(|name| seen(&coordinator, name)["id"].clone());
    let why = || laptop.json(&["why"]);
    let stream = |port, i| {
        let mut body = greedy(&format!("Step {i}"), TOKENS);
        body["stream"] = true.into();
        body["stream_options"] = serde_json::json!({ "include_usage": true });
        stream_from(port, &body)
    };

    let (laptop_port, rack_port) = (laptop.node, rack.node);
    let _longest = std::thread::scope(|scope| {
        let moved: Vec<_> = (0..8).map(|i| scope.spawn(move || stream(laptop_port, i))).collect();
        let longest = ["first", "second"]
            .map(|nth| hold_stream(laptop_port, &format!("The {nth} long context, which stays")));
        eventually("a cool laptop runs all", SOON, || why()["unmarked"]["running_here"] == 10);
        sensors::write_watts(&script, 70);
        let undisturbed: Vec<_> = (0..8).map(|i| scope.spawn(move || stream(rack_port, i))).collect();
        for (moved, undisturbed) in moved.into_iter().zip(undisturbed) {
            let (moved, undisturbed) = (moved.join().unwrap(), undisturbed.join().unwrap());
            assert_eq!(moved.accounting[0]["node"], rack_id, "{:?}", moved.error);
            assert_eq!(moved.text, undisturbed.text);
        }
        longest
    });

    eventually("the rack reports its room", SOON, || seen(&coordinator, "mini-7")["state"] == "idle");
    let mut completion = greedy("Complete this", 2);
    assert_eq!(answered_by(&laptop, &completion), rack_id);
    let url = format!("http://127.0.0.1:{laptop_port}/v1/chat/completions");
    let editor = agent().post(url).header("user-agent", "Zed/0.198.3").send_json(&completion).unwrap();
    assert_eq!(editor.headers()["x-pomona-node"].to_str().unwrap(), laptop_id);
    completion["service_tier"] = "priority".into();
    assert_eq!(answered_by(&laptop, &completion), laptop_id);

    let _third = hold_stream(laptop_port, "A third agent");
    let parts = ["they have 2 now", "Running elsewhere now: 1 on mini-7", "ten minutes: 9 on mini-7"];
    eventually("`why` explains it", SOON, || {
        let (_, text, _) = laptop.pomona(&["why"]);
        parts.iter().all(|part| text.contains(part))
    });
}

#[test]
fn a_drained_laptop_hands_over_its_long_answer_and_keeps_short_ones() {
    /// 100 s on the laptop, 1 s on the rack.
    const TOKENS: u32 = 800;
    let coordinator = crate::coordinators::founder();
    let laptop = node(&coordinator, "laptop", "laptop", "echo:125", None);
    let rack = node(&coordinator, "rack", "rack", "echo:1", None);
    eventually("both answer", SOON, || is_loaded(&coordinator, "laptop") && is_loaded(&coordinator, "rack"));
    let [laptop_id, rack_id] = ["laptop", "rack"].map(|name| seen(&coordinator, name)["id"].clone());
    let numbers: Vec<String> = (0..500).map(|number| number.to_string()).collect();
    let long = numbers.join(" ");
    let mut body = greedy(&long, TOKENS);
    body["stream"] = true.into();
    let (port, started) = (laptop.node, AtomicUsize::new(0));

    let _short = hold_stream(port, "A short context, which keeps the model loaded");
    let moved = std::thread::scope(|scope| {
        let moved = scope.spawn(|| stream_counting_start(port, &body, &started));
        eventually("the answer runs", SOON, || started.load(Ordering::Relaxed) == 1);
        // A drain unloads a model at once if the last report shows it idle.
        eventually("both are reported", SOON, || {
            seen(&coordinator, "laptop")["report"]["engine"]["classes"]["interactive"]["running"] == 2
        });
        let (is_drained, _, errors) = coordinator.pomona(&["node", "drain", "laptop"]);
        assert!(is_drained, "{errors}");
        moved.join().unwrap()
    });
    assert!(moved.done && moved.error.is_none(), "{:?}", moved.error);
    assert_eq!(moved.text, stream_from(rack.node, &body).text);
    let log = laptop.log();
    assert!(log.contains("warmed up another target"), "{log}");
    assert_eq!(log.matches("request continues on another target").count(), 1, "{log}");

    assert_eq!(answered_by(&laptop, &greedy(&long, 2)), rack_id);
    assert_eq!(answered_by(&laptop, &greedy("Complete this", 2)), laptop_id);
}

/// The laptop's usage log has the energy that the rack used for its answers.
fn energy_of_moved_answers_is_recorded(coordinator: &Machine, laptop: &Machine) {
    let at_rack = seen(coordinator, "rack")["id"].clone();
    let has_rack_energy = |record: &Value| {
        let answer = &record["answers"][0];
        let is_moved = answer["node"] == at_rack && answer["power_source"] == "scripted";
        is_moved && answer["joules"].as_f64() > Some(0.0)
    };
    eventually("what the rack drew is written down", SOON, || {
        let usage = pomona_journal::lines(&laptop.path("node/usage")).unwrap();
        let records = usage.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
        records.filter(has_rack_energy).count() > STREAMS
    });
}

fn comfort_gate_opens(coordinator: &Machine) {
    eventually("the gate is open", GATE_TIMEOUT, || {
        !coordinator.json(&["gates", "show"])["open"][0].is_null()
    });
    let gates = coordinator.json(&["gates", "show"]);
    let comfort = &gates["open"][0];
    assert_eq!((&comfort["gate"], &comfort["name"]), (&"comfort".into(), &"laptop".into()), "{gates}");
    let evidence = gates["transitions"][0]["samples"].as_array().unwrap();
    assert!(evidence.len() > 3, "{gates}");
}

/// Batch work that may only go to laptops waits for the list's pause, then gets `429` with `Retry-After`.
fn batch_for_laptops_is_held_and_refused(coordinator: &Machine, laptop: &Machine) {
    let list = |list: &[&str]| assert!(coordinator.pomona(&[&["fallback"], list].concat()).0);
    list(&["set", "batch=laptop,pause:3"]);
    for entry in [coordinator.coordinator, laptop.node] {
        let began = Instant::now();
        let (status, _, retry_after_s, answer) = ask(entry, "batch");
        let took = began.elapsed();
        assert_eq!((status, retry_after_s), (429, Some(30)), "{answer}");
        // Less than the longest pause, which would apply if the list's own were ignored.
        assert!((Duration::from_secs(3)..Duration::from_secs(30)).contains(&took), "held for {took:?}");
    }
    assert_eq!(ask(coordinator.coordinator, "interactive").0, 200);
    list(&["rollback", "0"]);
}

/// What the cluster agrees on replaces configurations, and answers say which version served them.
#[test]
fn valid_knobs_reach_every_node_and_invalid_ones_none() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut rack = node(&coordinator, "rack", "rack", "echo:5", None);
    eventually("it answers", SOON, || is_loaded(&coordinator, "rack"));
    let seen_knobs = || seen(&coordinator, "rack")["report"]["engine"]["knobs"].clone();
    assert_eq!(seen_knobs()["batch"]["window_ms"], 50);
    // What the node was configured with stays as it is where the cluster says nothing of it.
    rack.stop();
    rack.set("MLX_BATCH_MAX_BATCH_SIZE", "3");
    rack.start_node("echo:5");
    let configured = || seen_knobs()["batch"]["max_slots"] == 3;
    eventually("it has its own", SOON, configured);
    for (bad, why) in [
        ("interactive.window_ms=80", "never delayed"),
        ("batch.step_share=0", "step_share"),
        ("batch.windows=1", "window_ms"),
        ("batch.window_ms=ten", "whole number"),
    ] {
        let (ok, _, errors) = coordinator.pomona(&["knobs", "set", bad]);
        assert!(!ok && errors.contains(why), "{bad}: {errors}");
    }
    let change = ["knobs", "set", "batch.window_ms=200", "slice_ms=20"];
    assert!(coordinator.pomona(&change).0);
    let has = |version: u64, window: u64| {
        let knobs = seen_knobs();
        knobs["version"] == version && knobs["batch"]["window_ms"] == window
    };
    // Version 1 stores the node's own value.
    eventually("the node has them", SOON, || has(2, 200));
    assert!(configured());
    let (_, answer) = post_to(rack.node, "/v1/chat/completions", &greedy("Hello", 3));
    assert_eq!(answer["pomona"][0]["knob_version"], 2, "{answer}");
    // A restart, of either, forgets nothing; and there is a way back.
    rack.stop();
    rack.start_node("echo:5");
    eventually("the node has them again", SOON, || has(2, 200));
    assert!(coordinator.pomona(&["knobs", "set", "batch.window_ms=60"]).0);
    eventually("the node has the next", SOON, || has(3, 60));
    assert!(coordinator.pomona(&["knobs", "rollback", "2"]).0);
    eventually("the node has those of before", SOON, || has(4, 200));
    let (ok, out, _) = coordinator.pomona(&["knobs", "show"]);
    assert!(ok && out.contains("Version 4, slice_ms 20"), "{out}");

    // A variable that loses says so.
    assert!(coordinator.pomona(&["knobs", "set", "batch.max_slots=5"]).0);
    eventually("the node warns", SOON, || {
        rack.log().contains("setting=engine.batch.max_slots configured=3 agreed=5")
    });
    let note = "MLX_BATCH_MAX_BATCH_SIZE=3 does not take effect: the cluster's value of 5";
    eventually("`config` has the note", SOON, || rack.pomona(&["config"]).1.contains(note));

    // A knob that the node's slots cap says so, and only such a one.
    let said = |change: &str| coordinator.pomona(&["knobs", "set", change]).1;
    assert!(said("batch.max_slots=66").contains("gives only 64 slots on rack"));
    assert!(!said("batch.max_slots=48").contains("gives only"));
}

pub(crate) fn is_loaded(at: &Machine, name: &str) -> bool {
    !seen(at, name)["report"]["engine"]["models"][MODEL].is_null()
}

#[test]
fn stalled_batch_work_shows_in_commands_metrics_and_its_stream() {
    let coordinator = crate::coordinators::founder();
    let script = coordinator.path("readings.json");
    sensors::write_watts(&script, 12);
    let laptop = node(&coordinator, "laptop-4", "laptop", "echo:20", Some(&script));
    let url = format!("http://127.0.0.1:{}/v1/chat/completions", laptop.node);
    eventually("it answers", SOON, || is_loaded(&coordinator, "laptop-4"));
    let response = agent().post(url).send_json(batch(0)).unwrap();
    sensors::write_watts(&script, 60);
    let mut lines = BufReader::new(response.into_body().into_reader()).lines().map(Result::unwrap);
    let comment = lines.find(|line| line.starts_with(": keep-alive")).unwrap();
    for part in ["1 batch request", " s: ", "60 W", "another node"] {
        assert!(comment.contains(part), "{comment}");
    }
    for command in ["nodes", "gates", "status"] {
        let (_, shown, _) = laptop.pomona(&[command]);
        assert!(
            shown.contains("laptop-4: 1 batch request has been paused for") && shown.contains("60 W"),
            "{shown}"
        );
    }
    for port in [laptop.node, coordinator.coordinator] {
        let metrics = get_from(port, "/metrics").1;
        let line = metrics.lines().find(|line| line.starts_with("pomona_standing_seconds{"));
        let seconds = line.and_then(|line| line.split_once("reason=\"power\"} ")?.1.parse::<f64>().ok());
        assert!(seconds >= Some(2.0), "{line:?}");
    }
}
