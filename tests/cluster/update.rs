//! A cluster of the released version is updated machine by machine while clients ask: no answer is lost, and what people
//! stored is there.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use pomona_tests::batches::{Client, blobs, input};
use pomona_tests::{
    MODEL, Machine, StopOnDrop, Streamed, eventually, greedy, installed, programs, try_stream,
};
use serde_json::{Value, json};

use crate::Scale;
use crate::former::{SOON, found, holders, is_whole, join};

const CLIENTS: usize = 6;
const TOKENS: u64 = 200;
const ENGINE: &str = "echo:10";

/// From the released programs that `cargo xtask test update` has built.
pub(crate) fn run(_: Scale) -> Value {
    let releases = installed("POMONA_TEST_RELEASED");
    let of_release = |folder: PathBuf| {
        let commit = folder.file_name().expect("a name").to_string_lossy().into_owned();
        let mut figures = update_from(&folder);
        figures["mixed_answers"] = crate::mixed::ask_both_ways(&folder).into();
        crate::mixed::agree_on_knobs(&folder);
        if folder.ends_with(crate::mixed_images::RELEASE) {
            figures["image_answers"] = crate::mixed_images::ask(&folder).into();
        }
        if folder.ends_with(crate::mixed_removal::RELEASE) {
            figures["commands_beside_a_removed_coordinator"] =
                crate::mixed_removal::return_both_ways(&folder).into();
        }
        if folder.ends_with(crate::replaced_model::RELEASE) {
            crate::replaced_model::returns_after_the_update(&folder);
        }
        if !lacks_batches(&folder) {
            figures["lines_before_the_kill"] = crate::killed_release::finish_its_job(&folder).into();
        }
        (commit, figures)
    };
    std::env::split_paths(&releases).map(of_release).collect()
}

/// The same without another version: every machine restarts in turn.
pub(crate) fn rolling_restart(_: Scale) -> Value {
    update_from(&programs())
}

fn update_from(released: &Path) -> Value {
    let (mut coordinators, mut nodes) = start_released(released);
    let key = coordinators[0].json(&["key", "create", "kept"]);
    assert!(coordinators[0].pomona(&["knobs", "set", "batch.window_ms=60"]).0);

    let entry = nodes[0].node;
    let (stop, answers) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let mut pauses = Vec::new();
    std::thread::scope(|scope| {
        let _stops = StopOnDrop(&stop);
        for client in 0..CLIENTS {
            let (stop, answers) = (&stop, &answers);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let answer = ask(entry, client);
                    answers.lock().unwrap().push((client, answer));
                }
            });
        }
        for nth in 0..3 {
            pauses.push(update(&mut coordinators[nth], |machine| machine.start_coordinator()));
            for machine in &coordinators {
                eventually("the coordinators are whole", SOON, || is_whole(machine, 3));
            }
            if nth < 2 && lacks_stop(released) {
                refuses_multi_use_tokens(&coordinators[nth]);
                refuses_stop(&coordinators, nth);
            }
            if nth < 2 && lacks_batches(released) {
                refuses_batches(&coordinators[nth]);
            }
        }
        eventually("the rack is at work", SOON, || rack_works(&coordinators[0]));
        for node in &mut nodes[1..] {
            pauses.push(update(node, |machine| machine.start_node(ENGINE)));
            eventually("it is back", SOON, || holders(&coordinators[0], MODEL) == 3);
        }
    });
    let (_, shown, _) = coordinators[0].pomona(&["nodes"]);
    // `nodes` tells programs apart only by their version numbers, which are equal in a rolling restart.
    let has_other_number = version_of(&nodes[0]) != version_of(&coordinators[0]);
    assert_eq!(shown.contains("runs another version"), has_other_number, "{shown}");
    // None has to move if all end while their machines drain.
    let log = nodes[0].log();
    // The first text is that of the released programs.
    let moved = log.matches("answer goes on elsewhere").count()
        + log.matches("request continues on another target").count();
    // The last machine has clients of its own: it is updated while they rest.
    pauses.push(update(&mut nodes[0], |machine| machine.start_node(ENGINE)));
    eventually("it answers", SOON, || ask(entry, 0).is_ok());

    let answers = answers.into_inner().unwrap();
    assert_complete_and_repeatable(&answers);
    eventually("nobody is behind", SOON, || {
        !coordinators[0].pomona(&["nodes"]).1.contains("another version")
    });
    keeps_what_was_stored(&coordinators, &key);
    runs_a_batch(&nodes[0], &key);
    stops_until_a_request(&coordinators[0], entry);
    let silence = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let silence = silence.map(|answer| answer.longest_silence.as_secs_f64());
    json!({
        "machines": pauses.len(), "answers": answers.len(), "moved": moved, "lost": 0,
        "longest_silence_s": silence.fold(0.0, f64::max), "longest_stop_s": pauses.into_iter().fold(0.0, f64::max),
    })
}

fn version_of(machine: &Machine) -> String {
    let (ok, version, errors) = machine.pomona(&["--version"]);
    assert!(ok, "{errors}");
    version
}

fn lacks_stop(released: &Path) -> bool {
    lacks_batches(released) || released.ends_with("9e36af6a")
}

fn lacks_batches(released: &Path) -> bool {
    ["c3a581d", "4c73439"].iter().any(|commit| released.ends_with(commit))
}

/// At an updated coordinator, while another one is not.
fn refuses_multi_use_tokens(coordinator: &Machine) {
    let (ok, _, errors) = coordinator.pomona(&["token", "create", "--uses", "2"]);
    assert!(!ok && errors.contains("older"), "{errors}");
}

/// At the updated coordinator `nth`, while another one is not.
fn refuses_stop(coordinators: &[Machine], nth: usize) {
    let (ok, _, errors) = coordinators[nth].pomona(&["stop", MODEL, "--all"]);
    assert!(!ok && errors.contains("older program"), "{errors}");
    for machine in coordinators {
        eventually("the coordinators stay whole", SOON, || is_whole(machine, 3));
    }
    eventually("the model stays loaded", SOON, || holders(&coordinators[0], MODEL) == 3);
}

fn stops_until_a_request(coordinator: &Machine, entry: u16) {
    coordinator.json(&["stop", MODEL, "--all"]);
    eventually("the model is unloaded", SOON, || holders(coordinator, MODEL) == 0);
    let answer = ask(entry, 1).expect("an answer");
    assert!(answer.done && answer.error.is_none(), "{:?}", answer.error);
}

/// At an updated coordinator, while another one is not.
fn refuses_batches(coordinator: &Machine) {
    let client = Client { port: coordinator.coordinator, key: "none" };
    client.wait_ready();
    let messages = json!({ "requests": [{ "custom_id": "a", "params": greedy("Hi", 2) }] });
    for (status, answer) in [
        client.try_upload(input([greedy("Hi", 2)]).as_bytes()),
        client.call("POST", "/v1/messages/batches", &messages),
    ] {
        let message = answer["error"]["message"].as_str().unwrap_or_default();
        assert!(status == 501 && message.contains("older program"), "{status}: {answer}");
    }
    assert!(blobs(coordinator).is_empty());
}

fn runs_a_batch(node: &Machine, key: &Value) {
    let client = Client { port: node.node, key: key["key"].as_str().expect("a key") };
    client.wait_ready();
    client.complete_output(&client.submit(&input([greedy("Hi", 2)])), 1);
}

fn rack_works(coordinator: &Machine) -> bool {
    let status = coordinator.json(&["status"]);
    status["nodes"].as_array().into_iter().flatten().any(|node| {
        node["role"] == "rack" && node["report"]["engine"]["classes"]["batch"]["running"].as_u64() > Some(0)
    })
}

/// Starts coordinators and nodes with the released programs.
fn start_released(released: &Path) -> ([Machine; 3], [Machine; 3]) {
    let mut coordinators = [(); 3].map(|()| Machine::empty());
    let mut nodes = [(); 3].map(|()| Machine::empty());
    for machine in coordinators.iter_mut().chain(&mut nodes) {
        machine.install(released.to_owned());
    }
    found(&mut coordinators, |first| vec!["--coordinator".into(), first.quic()]);
    for (node, role) in nodes.iter_mut().zip(["laptop", "rack", "rack"]) {
        node.pull_model();
        join(&coordinators[0], node, role, Some(&coordinators[0].quic()));
        node.start_node(ENGINE);
    }
    eventually("all have the model", SOON, || holders(&coordinators[0], MODEL) == 3);
    if lacks_batches(released) {
        updated_node_refuses_batches(&coordinators[0], released);
    }
    (coordinators, nodes)
}

fn updated_node_refuses_batches(coordinator: &Machine, released: &Path) {
    let mut node = Machine::empty();
    node.install(released.to_owned());
    join(coordinator, &node, "laptop", Some(&coordinator.quic()));
    node.install(programs());
    node.start_node("none");
    let client = Client { port: node.node, key: "none" };
    eventually("it names the old coordinators", SOON, || {
        client.try_upload(b"{}").1["error"]["code"] == "coordinator_too_old"
    });
}

/// Asserts that every answer is complete, and equal to its client's first one.
fn assert_complete_and_repeatable(answers: &[(usize, Result<Streamed, String>)]) {
    for (client, answer) in answers {
        let answer = answer.as_ref().unwrap_or_else(|why| panic!("client {client}: {why}"));
        assert!(answer.done && answer.error.is_none(), "{:?}", answer.error);
        assert_eq!(answer.usage["completion_tokens"], TOKENS);
        let first = answers.iter().find(|(other, _)| other == client);
        let first = first.and_then(|(_, first)| first.as_ref().ok());
        assert_eq!(Some(&answer.text), first.map(|first| &first.text), "client {client}");
    }
}

/// Stops a machine, and starts it with the programs of today. Gives the seconds between.
fn update(machine: &mut Machine, start: impl FnOnce(&mut Machine)) -> f64 {
    let began = Instant::now();
    machine.stop();
    machine.install(programs());
    start(machine);
    began.elapsed().as_secs_f64()
}

fn ask(entry: u16, client: usize) -> Result<Streamed, String> {
    let mut body = greedy(&format!("Story {client}"), TOKENS as u32);
    body["stream"] = true.into();
    if client.is_multiple_of(2) {
        // Batch work is answered in the rack.
        body["service_tier"] = "flex".into();
    }
    body["ignore_eos"] = true.into();
    body["stream_options"] = json!({ "include_usage": true });
    try_stream(entry, &body)
}

fn keeps_what_was_stored(coordinators: &[Machine], key: &Value) {
    for machine in coordinators {
        let keys = machine.json(&["key", "list"]).to_string();
        assert!(keys.contains("kept"), "{keys}");
        let (_, knobs, _) = machine.pomona(&["knobs", "show"]);
        assert!(knobs.contains("60"), "{knobs}");
    }
    let url = format!("http://127.0.0.1:{}/v1/models", coordinators[1].coordinator);
    let authorization = format!("Bearer {}", key["key"].as_str().expect("a key"));
    let answer = pomona_tests::agent().get(url).header("authorization", authorization).call();
    assert_eq!(answer.expect("an answer").status(), 200);
    // What only the new version knows is open to all of them.
    let (ok, _, errors) = coordinators[2].pomona(&["model", "alias", "gpt-*", MODEL]);
    assert!(ok, "{errors}");
}
