//! A node's first moments. Clients give up at 401 and 404, so the node must not call a key or a model unknown too early.

use std::assert_matches;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use pomona_tests::batches::{Client, create_key};
use pomona_tests::{MODEL, Machine, SOON, agent, eventually, greedy, post_to};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";
const ALIAS: &str = "coder";
const RESTARTS: usize = 6;

fn chat(model: &str) -> Value {
    let mut body = greedy("Hi", 1);
    body["model"] = model.into();
    body
}

fn status_of(machine: &Machine, model: &str) -> u16 {
    post_to(machine.node, CHAT, &chat(model)).0
}

/// A Mac with a coordinator, the model and its alias.
fn rack() -> Machine {
    let mut rack = Machine::empty();
    rack.turn_off_copies_on_demand();
    rack.pull_model();
    rack.start_up("echo");

    eventually("the alias is set", SOON, || rack.pomona(&["model", "alias", ALIAS, MODEL]).0);
    eventually("the alias answers", SOON, || status_of(&rack, ALIAS) == 200);
    rack
}

fn joined_laptop(rack: &Machine) -> Machine {
    let laptop = Machine::empty();
    laptop.join(rack, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop
}

/// Restarts a machine, and returns the status that a client gets which has waited for the port.
fn first_status(machine: &mut Machine, model: &str) -> u16 {
    let url = format!("http://127.0.0.1:{}{CHAT}", machine.node);
    machine.stop();
    machine.spawn_with(&["up"], "echo");

    // `eventually` pauses for longer than the gap that this looks for.
    let began = Instant::now();
    loop {
        if let Ok(response) = agent().post(&url).send_json(chat(model)) {
            return response.status().as_u16();
        }
        assert!(began.elapsed() < SOON, "the port stays closed");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_restarted_node_knows_its_models_and_aliases_from_its_first_answer() {
    let mut rack = rack();
    let mut laptop = joined_laptop(&rack);
    laptop.start_node("echo");
    eventually("the laptop answers", SOON, || status_of(&laptop, ALIAS) == 200);

    for machine in [&mut laptop, &mut rack] {
        for model in [MODEL, ALIAS].into_iter().cycle().take(RESTARTS) {
            let status = first_status(machine, model);
            assert_matches!(status, 200 | 503, "{model} got {status}");
        }
    }
}

#[test]
fn a_joined_node_calls_nothing_unknown_before_its_first_session() {
    let mut rack = rack();
    let key = create_key(&rack, "ann", &[]);
    let revoked = create_key(&rack, "leaver", &[]);
    rack.json(&["key", "revoke", "leaver"]);
    let mut laptop = joined_laptop(&rack);
    let port = laptop.node;
    let list_with = |key: &str| Client { port, key }.call("GET", "/v1/models", &Value::Null);

    rack.stop();
    laptop.start_node("echo");
    for (status, answer) in [post_to(port, CHAT, &chat(ALIAS)), list_with(&key)] {
        assert_eq!((status, &answer["error"]["code"]), (503, &json!("node_not_ready")), "{answer}");
    }
    assert_eq!(list_with("sk-pomona-cut").0, 401, "a malformed key needs no coordinator's word");

    rack.start_up("echo");
    eventually("the key and the alias work", SOON, || {
        list_with(&key).0 == 200 && status_of(&laptop, ALIAS) == 200
    });
    assert_eq!([status_of(&laptop, "no-such"), list_with(&revoked).0], [404, 401]);

    // A laptop that is away goes by what it has saved.
    rack.stop();
    laptop.stop();
    laptop.start_node("echo");
    eventually("an unknown model gets 404 again", SOON, || status_of(&laptop, "no-such") == 404);
    assert_eq!([list_with(&key).0, list_with(&revoked).0], [200, 401]);

    // A node that is killed in its first second has saved the catalogue, but not the keys.
    laptop.stop();
    fs::remove_file(laptop.path("node/keys")).unwrap();
    laptop.start_node("echo");
    eventually("the saved catalogue counts", SOON, || {
        post_to(port, CHAT, &chat(ALIAS)).1["error"]["code"] == "cluster_unreachable"
    });
    assert_eq!(list_with(&key).0, 503);
}

#[test]
fn a_slow_store_does_not_hold_the_start_up() {
    let mut machine = rack();
    machine.stop();
    // Reading a pipe blocks the store's first scan, as a large model's hashing does.
    let slow = machine.path("node/models/slow");
    let record = slow.join("pomona.json");
    fs::create_dir(&slow).unwrap();
    assert!(Command::new("mkfifo").arg(&record).status().unwrap().success());

    machine.start_up("echo");
    for model in [MODEL, ALIAS, "no-such"] {
        let (status, answer) = post_to(machine.node, CHAT, &chat(model));
        assert!(status == 503 && answer.to_string().contains("still reading"), "{status}: {answer}");
    }

    let writer = fs::File::options().write(true).open(&record).unwrap();
    fs::remove_dir_all(slow).unwrap();
    drop(writer);
    eventually("the model answers", SOON, || status_of(&machine, MODEL) == 200);
    assert_eq!(status_of(&machine, "no-such"), 404);
}

#[test]
fn a_node_without_a_cluster_waits_for_no_session() {
    let mut machine = Machine::empty();
    machine.pull_model();
    machine.start_node("echo");

    eventually("the model answers", SOON, || status_of(&machine, MODEL) == 200);
    assert_eq!(status_of(&machine, "no-such"), 404);
}
