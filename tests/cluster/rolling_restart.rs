//! Every machine of a cluster restarts in turn, while clients ask: no answer is lost, keys can be made after each
//! step, and what people stored is there.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use pomona_tests::batches::{Client, create_key, input};
use pomona_tests::{MODEL, Machine, StopOnDrop, Streamed, eventually, greedy, try_stream};
use serde_json::{Value, json};

use crate::Scale;
use crate::former::{SOON, found, holders, is_whole, join};

const CLIENTS: usize = 6;
const TOKENS: u64 = 200;
pub(crate) const ENGINE: &str = "echo:10";

pub(crate) fn run(_: Scale) -> Value {
    let (mut coordinators, mut nodes) = start_cluster();
    let restart = |machine: &mut Machine, start: fn(&mut Machine)| {
        let began = Instant::now();
        machine.stop();
        start(machine);
        began.elapsed().as_secs_f64()
    };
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
            pauses.push(restart(&mut coordinators[nth], |machine| machine.start_coordinator()));
            for machine in &coordinators {
                eventually("the coordinators are whole", SOON, || is_whole(machine, 3));
            }
            makes_keys(&coordinators, pauses.len());
        }
        eventually("the rack is at work", SOON, || rack_works(&coordinators[0]));
        for node in &mut nodes[1..] {
            pauses.push(restart(node, |machine| machine.start_node(ENGINE)));
            eventually("it is back", SOON, || holders(&coordinators[0], MODEL) == 3);
            makes_keys(&coordinators, pauses.len());
        }
    });
    // None has to move if all end while their machines drain.
    let moved = nodes[0].log().matches("request continues on another target").count();
    // The last machine has clients of its own: it restarts while they rest.
    pauses.push(restart(&mut nodes[0], |machine| machine.start_node(ENGINE)));
    eventually("it answers", SOON, || ask(entry, 0).is_ok());

    let answers = answers.into_inner().unwrap();
    assert_complete_and_repeatable(&answers);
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

/// Each coordinator makes a key, and none sees a difference in their states.
pub(crate) fn makes_keys(coordinators: &[Machine], step: usize) {
    for (nth, machine) in coordinators.iter().enumerate() {
        let name = format!("step-{step}-at-{nth}");
        create_key(machine, &name, &[]);
        eventually("all have the key", SOON, || {
            coordinators.iter().all(|other| other.keys().contains(&name))
        });
        let listed = machine.json(&["status"])["coordinators"].take();
        assert!(listed.as_array().expect("a list").iter().all(|one| one["differs_in"].is_null()), "{listed}");
    }
}

fn stops_until_a_request(coordinator: &Machine, entry: u16) {
    coordinator.json(&["stop", MODEL, "--all"]);
    eventually("the model is unloaded", SOON, || holders(coordinator, MODEL) == 0);
    let answer = ask(entry, 1).expect("an answer");
    assert!(answer.done && answer.error.is_none(), "{:?}", answer.error);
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

fn start_cluster() -> ([Machine; 3], [Machine; 3]) {
    let mut coordinators = [(); 3].map(|()| Machine::empty());
    let mut nodes = [(); 3].map(|()| Machine::empty());
    found(&mut coordinators, |first| vec!["--coordinator".into(), first.quic()]);
    for (node, role) in nodes.iter_mut().zip(["laptop", "rack", "rack"]) {
        node.pull_model();
        join(&coordinators[0], node, role, Some(&coordinators[0].quic()));
        node.start_node(ENGINE);
    }
    eventually("all have the model", SOON, || holders(&coordinators[0], MODEL) == 3);
    (coordinators, nodes)
}

/// Asserts that every answer is complete, and equal to its client's first one.
pub(crate) fn assert_complete_and_repeatable(answers: &[(usize, Result<Streamed, String>)]) {
    for (client, answer) in answers {
        let answer = answer.as_ref().unwrap_or_else(|why| panic!("client {client}: {why}"));
        assert!(answer.done && answer.error.is_none(), "{:?}", answer.error);
        assert_eq!(answer.usage["completion_tokens"], TOKENS);
        let first = answers.iter().find(|(other, _)| other == client);
        let first = first.and_then(|(_, first)| first.as_ref().ok());
        assert_eq!(Some(&answer.text), first.map(|first| &first.text), "client {client}");
    }
}

pub(crate) fn ask(entry: u16, client: usize) -> Result<Streamed, String> {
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
}
