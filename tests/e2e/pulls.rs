//! Models on other machines, from an operator's laptop: pulls, removals, and `run`.

use std::assert_matches;
use std::time::Duration;

use pomona_tests::file_server::Hub;
use pomona_tests::{MODEL, Machine, SOON, eventually, get_from, gguf, greedy, post_to};
use serde_json::{Value, json};

use crate::coordinators::{founder, three};

const AT_HUB: &str = "team/coder";

/// A node with an empty store, whose hub is `hub`.
pub(crate) fn node(at: &Machine, name: &str, token_options: [&str; 2], hub: &str) -> Machine {
    let mut machine = Machine::empty();
    machine.set("HF_ENDPOINT", hub);
    machine.set("no_proxy", "127.0.0.1");
    machine.join(at, &[&["token", "create", "--name", name][..], &token_options].concat());
    machine.start_node("echo");
    eventually("it reports", SOON, || {
        let nodes = at.json(&["nodes"]);
        let mut nodes = nodes.as_array().unwrap().iter();
        nodes.any(|node| node["name"] == name && !node["report"].is_null())
    });
    machine
}

fn stored(machine: &Machine) -> usize {
    machine.json(&["model", "list"]).as_array().unwrap().len()
}

/// Author and detail of each audit record of an action.
pub(crate) fn audited(machine: &Machine, action: &str) -> Vec<String> {
    let audit = machine.json(&["audit"]);
    let records = audit.as_array().unwrap().iter().map(|entry| &entry["deed"]);
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    records
        .filter(|record| record["action"] == action)
        .map(|record| format!("{}: {}", text(&record["by"]), text(&record["detail"])))
        .collect()
}

fn stages(pulled: &Value) -> Vec<&str> {
    let nodes = pulled["nodes"].as_array().unwrap().iter();
    nodes.map(|node| node["stage"].as_str().unwrap()).collect()
}

#[test]
fn remote_pull_to_a_pool_and_per_copy_removal() {
    let (hub, coordinator) = (Hub::with_model(AT_HUB), founder());
    let minis = ["mini-1", "mini-2"].map(|name| node(&coordinator, name, ["--role", "rack"], &hub.url));
    let laptop = node(&coordinator, "laptop", ["--operator", "ada"], &hub.url);

    let (ok, _, errors) = laptop.pomona(&["pull", "team/absent", "--node", "mini-1"]);
    assert!(!ok && errors.contains("mini-1") && errors.contains("team/absent"), "{errors}");
    assert_eq!(stages(&laptop.json(&["pull", AT_HUB, "--pool", "rack"])), ["ready"; 2]);
    assert_eq!((stored(&minis[0]), stored(&minis[1]), stored(&laptop)), (1, 1, 0));
    let copied = minis.iter().filter(|mini| mini.log().contains("copied the model from other nodes"));
    assert_eq!(copied.count(), 1, "one node downloads, the other copies");
    eventually("the pull's pins are gone", SOON, || {
        coordinator.json(&["plan", "explain", AT_HUB])["policy"]["pins"] == json!([])
    });

    let (ok, _, errors) = laptop.pomona(&["model", "rm", AT_HUB]);
    assert!(ok && errors.contains("--all"), "{errors}");
    let (ok, out, errors) = laptop.pomona(&["model", "rm", AT_HUB, "--node", "mini-1"]);
    assert!(ok && out.contains("The last copy is on mini-2"), "{out}{errors}");
    eventually("it is not copied back", SOON, || {
        let facts = laptop.json(&["model", "show", AT_HUB]);
        facts["stored_on"] == json!(["mini-2"]) && facts["loaded_on"] == json!(["mini-2"])
    });
    let without_owner = AT_HUB.rsplit('/').next().unwrap();
    assert_eq!(laptop.json(&["model", "show", without_owner])["name"], AT_HUB);
    let removal = laptop.json(&["model", "rm", AT_HUB, "--all"]);
    assert_eq!(removal["removed"], json!(["mini-2"]));
    assert_eq!(laptop.json(&["list"]), json!([]));
    assert_eq!(audited(&laptop, "model.pull").len(), 2);
    assert_eq!(audited(&laptop, "model.delete"), ["ada@laptop: mini-1", "ada@laptop: mini-2"]);
}

#[test]
fn a_local_file_is_imported_and_copied_and_a_plain_node_removes_only_its_own_copy() {
    let coordinator = founder();
    let no_hub = format!("http://127.0.0.1:{}", pomona_tests::free_port());
    let mini = node(&coordinator, "mini-1", ["--role", "rack"], &no_hub);
    let laptop = node(&coordinator, "laptop", ["--operator", "ada"], &no_hub);
    let file = gguf();
    let pull = |node| ["pull", file.to_str().unwrap(), "--name", "own", "--node", node];

    let (ok, _, errors) = laptop.pomona(&pull("mnii-1"));
    assert!(!ok && errors.contains("`mini-1`"), "{errors}");
    assert!(!mini.pomona(&pull("laptop")).0, "only operators pull to other machines");
    assert_eq!((stored(&laptop), stored(&mini)), (0, 0));
    assert_eq!(stages(&laptop.json(&pull("mini-1"))), ["ready"]);
    eventually("the pull's pin is gone", SOON, || {
        coordinator.json(&["plan", "explain", "own"])["policy"]["pins"] == json!([])
    });

    assert!(!mini.pomona(&["model", "rm", "own", "--all"]).0);
    let (ok, _, errors) = mini.pomona(&["model", "rm", "onw"]);
    assert!(!ok && errors.contains("`own`"), "{errors}");
    assert!(mini.pomona(&["model", "rm", "own2"]).0, "another model, and no typo");
    assert_eq!(stored(&mini), 1);
    let (ok, out, errors) = mini.pomona(&["model", "rm", "own"]);
    assert!(ok && out.contains("removed from this machine"), "{out}{errors}");
    assert_eq!((stored(&laptop), stored(&mini)), (1, 0));
}

#[test]
fn run_pulls_a_model_once_and_chats_with_it() {
    let hub = Hub::with_model(AT_HUB);
    let mut machine = Machine::empty();
    machine.set("HF_ENDPOINT", &hub.url);
    machine.set("no_proxy", "127.0.0.1");
    machine.start_up("echo");
    let question = json!({ "model": AT_HUB, "prompt": "Hello" });
    eventually("its node has the catalogue", SOON, || {
        crate::coordinators::leads(&machine) && post_to(machine.node, "/v1/completions", &question).0 == 404
    });
    for hub in [hub.url.clone(), format!("http://127.0.0.1:{}", pomona_tests::free_port())] {
        machine.set("HF_ENDPOINT", hub);
        let (ok, out, errors) = machine.pomona(&["run", AT_HUB, "Hello", "--max-tokens", "3"]);
        assert!(ok && !out.trim().is_empty(), "{errors}");
    }
}

#[test]
fn a_model_that_a_node_lists_before_the_catalogue_gets_no_404() {
    let (hub, coordinator) = (Hub::with_model(AT_HUB), founder());
    let laptop = node(&coordinator, "laptop", ["--role", "laptop"], &hub.url);
    let other = Machine::empty();
    other.pull_model_as(MODEL);
    let folder = format!("node/models/{MODEL}");
    std::fs::create_dir_all(laptop.path("node/models")).unwrap();

    // The coordinator wakes to the node's report and the request at once, before it has committed the model.
    coordinator.signal("STOP");
    std::fs::rename(other.path(&folder), laptop.path(&folder)).unwrap();
    eventually("the node lists it", SOON, || get_from(laptop.node, "/v1/models").1.contains(MODEL));
    let port = laptop.node;
    let request = std::thread::spawn(move || post_to(port, "/v1/chat/completions", &greedy("Hello", 2)));
    std::thread::sleep(Duration::from_millis(200));
    coordinator.signal("CONT");

    let (status, answer) = request.join().unwrap();
    assert_matches!(status, 200 | 503, "{status}: {answer}");
}

#[test]
fn run_pulls_a_model_and_chats_with_it_without_a_majority() {
    let hub = Hub::with_model(AT_HUB);
    let [first, mut second, mut third] = three();
    let laptop = node(&first, "laptop", ["--role", "laptop"], &hub.url);
    // A node that has just joined loads nothing before its first plan.
    eventually("it is planned", SOON, || !first.json(&["nodes"])[0]["target"].is_null());
    second.kill();
    third.kill();

    let (ok, out, errors) = laptop.pomona(&["run", AT_HUB, "Hello", "--max-tokens", "3"]);

    assert!(ok && !out.trim().is_empty(), "{errors}");
}

#[test]
fn pull_finds_the_running_node_from_a_shell_without_its_address() {
    let mut machine = Machine::empty();
    machine.start_up("echo");
    machine.set("POMONA_NODE_HTTP", format!("127.0.0.1:{}", pomona_tests::free_port()));

    let (ok, out, errors) = machine.pomona(&["pull", gguf().to_str().unwrap(), "--name", "own"]);

    assert!(ok && out.contains("the node of this machine loads it by itself"), "{out}{errors}");
}

#[test]
fn pull_of_a_listed_model_returns_once_the_coordinator_knows_the_copy() {
    let mut machine = Machine::empty();
    machine.pull_model_as("pear");
    machine.start_up("echo");
    eventually("it is listed", SOON, || machine.pomona(&["models"]).1.contains("pear"));
    let has_no_copy =
        || machine.json(&["plan", "show"])["models"][0]["unplaced"] == "no connected node stores it";
    std::fs::remove_dir_all(machine.path("node/models/pear")).unwrap();
    eventually("its only copy is gone", SOON, has_no_copy);

    machine.pull_model_as("pear");

    assert!(!has_no_copy());
}

#[test]
fn chat_names_a_frozen_coordinator() {
    let cluster = founder();
    cluster.signal("STOP");
    let (ok, _, errors) = cluster.pomona(&["chat", "Hello", "--model", MODEL]);
    cluster.signal("CONT");
    assert!(!ok && errors.contains("frozen"), "{errors}");
}
