//! A rented Mac takes a model of its own hub or of the public one from its own hub, and all else from the cluster.

use std::fs;

use pomona_tests::file_server::{COMMIT, Hub};
use pomona_tests::{Machine, SOON, eventually, model_folder};
use serde_json::{Value, json};

use crate::coordinators::leads;

const NAME: &str = "team/coder";
const RECORD: &str = "node/models/team--coder/pomona.hub";
/// Weights of three chunks.
const WIDTH: usize = 576;
const CHUNK_BYTES: usize = 4 << 20;
const FROM_HUB: &str = "took the model from the hub";
const NOT_FROM_HUB: &str = "the hub does not serve the whole model";

/// A hub with the model, whose weights `change` may alter.
fn hub_with(summary: Value, change: impl FnOnce(&mut Vec<u8>)) -> Hub {
    let folder = tempfile::tempdir().unwrap();
    let (model, weights) = (folder.path().join("model"), folder.path().join("model/model.safetensors"));
    model_folder::write_wide(&model, 1, WIDTH);

    let mut bytes = fs::read(&weights).unwrap();
    change(&mut bytes);
    fs::write(weights, bytes).unwrap();
    Hub::with_commit(NAME, &model, summary)
}

fn public_hub() -> Hub {
    hub_with(json!({ "private": false, "gated": false }), |_| {})
}

fn machine(hub: &str) -> Machine {
    let mut machine = Machine::empty();
    machine.set("HF_ENDPOINT", hub);
    machine.set("HF_TOKEN", "hf_secret");
    machine.set("no_proxy", "127.0.0.1");
    machine
}

/// A mini with the coordinator, which has pulled the model.
fn office(hub: &Hub) -> Machine {
    let mut mini = machine(&hub.url);
    mini.json(&["pull", NAME]);
    mini.start_up("echo");
    eventually("it lists the model", SOON, || leads(&mini) && mini.pomona(&["plan", "explain", NAME]).0);
    mini
}

fn add(office: &Machine, name: &str, role: &str, hub: &str) -> Machine {
    let mut node = machine(hub);
    node.join(office, &["token", "create", "--name", name, "--role", role]);
    node.start_node("echo");
    eventually("it reports", SOON, || !crate::sleep::seen(office, name)["report"].is_null());
    node
}

/// Adds a machine, and pulls the model to it.
fn pull_to(office: &Machine, name: &str, role: &str, hub: &str) -> Machine {
    let node = add(office, name, role, hub);
    assert_eq!(office.json(&["pull", NAME, "--node", name])["nodes"][0]["stage"], "ready", "{}", node.log());
    node
}

fn record(machine: &Machine) -> Option<Value> {
    serde_json::from_slice(&fs::read(machine.path(RECORD)).ok()?).ok()
}

/// Rewrites the hub in a model's record. `None` makes a record of 0.9.0.
fn set_recorded_hub(machine: &Machine, endpoint: Option<&str>) {
    let mut changed = json!({ "commits": record(machine).unwrap()["commits"] });
    if let Some(endpoint) = endpoint {
        changed["endpoint"] = endpoint.into();
    }
    fs::write(machine.path(RECORD), changed.to_string()).unwrap();
}

/// An office whose model is recorded as one of the public hub, for which every mirror may be asked.
fn office_of_the_public_hub(hub: &Hub) -> Machine {
    let office = office(hub);
    set_recorded_hub(&office, Some("https://huggingface.co"));
    office
}

/// The bytes that a node's log says were left for the cluster.
fn left_by_hub(node: &Machine) -> usize {
    let log = node.log();
    let line = log.lines().find(|line| line.contains(FROM_HUB) || line.contains(NOT_FROM_HUB));
    let left = line.and_then(|line| line.split_once(" left=")?.1.split(' ').next()?.parse().ok());
    left.unwrap_or_else(|| panic!("the hub was not asked: {log}"))
}

#[test]
fn only_a_rented_mac_asks_its_hub_for_the_recorded_commit_and_without_a_token() {
    let (office_hub, own_hub) = (public_hub(), public_hub());
    let office = office_of_the_public_hub(&office_hub);
    let commit = &record(&office).unwrap()["commits"][0];
    assert_eq!((&commit["repository"], &commit["commit"]), (&json!(NAME), &json!(COMMIT)));

    let rack = pull_to(&office, "rack", "rack", &own_hub.url);
    assert_eq!(own_hub.requests(), "");
    assert_eq!(record(&rack), record(&office), "a copy keeps the record");

    let rented = pull_to(&office, "rented", "rented", &own_hub.url);
    let requests = own_hub.requests();
    assert_eq!(left_by_hub(&rented), 0);
    assert!(requests.contains(&format!("/{NAME}/resolve/{COMMIT}/model.safetensors")), "{requests}");
    assert!(!requests.contains("hf_secret") && office_hub.requests().contains("hf_secret"), "{requests}");
}

#[test]
fn the_planners_copy_comes_from_the_hub_too() {
    let hub = public_hub();
    let office = office(&hub);
    office.json(&["model", "place", NAME, "--replicas", "2"]);

    let rented = add(&office, "rented", "rented", &hub.url);

    eventually("the model arrives", SOON, || record(&rented).is_some());
    assert_eq!(left_by_hub(&rented), 0);
}

#[test]
fn the_cluster_sends_only_what_the_hub_has_wrong() {
    let office = office_of_the_public_hub(&public_hub());
    let one_wrong_bit = hub_with(json!({}), |weights| weights[CHUNK_BYTES + 1] ^= 1);
    let cut_short = hub_with(json!({}), |weights| weights.truncate(2 * CHUNK_BYTES + 1));

    assert_eq!(left_by_hub(&pull_to(&office, "first", "rented", &one_wrong_bit.url)), CHUNK_BYTES);
    assert!((1..CHUNK_BYTES).contains(&left_by_hub(&pull_to(&office, "second", "rented", &cut_short.url))));
}

#[test]
fn an_absent_refusing_or_stalling_hub_leaves_the_copy_to_the_cluster() {
    let hub = public_hub();
    let office = office_of_the_public_hub(&hub);
    let absent = format!("http://127.0.0.1:{}", pomona_tests::free_port());

    for (name, url) in [
        ("absent", absent),
        ("lacking", format!("{}/empty", hub.url)),
        ("stalled", format!("{}/stalled", hub.url)),
    ] {
        let rented = pull_to(&office, name, "rented", &url);
        assert!(rented.log().contains(NOT_FROM_HUB) && left_by_hub(&rented) > 2 * CHUNK_BYTES, "{name}");
    }
}

#[test]
fn gated_models_get_no_record_and_private_and_imported_ones_only_a_mark() {
    let mark = Some(json!({ "commits": [], "is_unpublished": true }));
    for (summary, expected) in [
        (json!({ "private": false, "gated": "manual" }), &None),
        (json!({ "private": true }), &mark),
        (json!({}), &mark),
    ] {
        let hub = hub_with(summary, |_| {});
        let machine = machine(&hub.url);
        machine.json(&["pull", NAME]);
        assert_eq!(&record(&machine), expected);
    }

    let hub = public_hub();
    let (pulled, imported) = (machine(&hub.url), machine(&hub.url));
    pulled.json(&["pull", NAME]);
    imported.json(&["pull", pulled.path("node/models/team--coder").to_str().unwrap(), "--name", NAME]);
    assert!(record(&pulled).unwrap()["endpoint"].is_string() && record(&imported) == mark);
}

#[test]
fn a_companys_model_is_named_to_no_other_hub() {
    let (company, other) = (public_hub(), public_hub());
    let office = office(&company);
    assert_eq!(record(&office).unwrap()["endpoint"], company.url);

    let rented = pull_to(&office, "rented", "rented", &other.url);

    assert_eq!(other.requests(), "");
    assert!(!rented.log().contains(FROM_HUB), "the company's hub is not this Mac's");
}

#[test]
fn a_rented_mac_downloads_a_new_model_only_from_the_operators_hub() {
    for has_same_hub in [false, true] {
        let (company, other) = (public_hub(), public_hub());
        let mut office = machine(&company.url);
        office.start_up("echo");
        eventually("it leads", SOON, || leads(&office));

        let _rented =
            pull_to(&office, "rented", "rented", if has_same_hub { &company.url } else { &other.url });

        assert_eq!(other.requests(), "");
        assert_eq!(record(&office).is_none(), has_same_hub, "only a copy needs the model here");
    }
}

#[test]
fn an_old_model_is_copied_until_a_second_pull_records_its_hub() {
    let hub = public_hub();
    let office = office(&hub);
    set_recorded_hub(&office, None);
    let first = pull_to(&office, "first", "rented", &hub.url);
    let log = first.log();
    assert!(!log.contains(FROM_HUB) && !log.contains(NOT_FROM_HUB), "no hub is guessed: {log}");

    office.json(&["pull", NAME]);

    assert_eq!(left_by_hub(&pull_to(&office, "second", "rented", &hub.url)), 0);
}
