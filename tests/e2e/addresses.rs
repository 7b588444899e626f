//! Addresses that the user gave last, and `pomona node connect` changes them.

use std::fs;

use pomona_tests::{Machine, SOON, eventually, free_port, udp_relay};
use serde_json::{Value, json};

const STORED: &str = "node/membership/coordinators";
const GIVEN: &str = "node/membership/given-coordinators";

pub(crate) fn start_coordinator(machine: &mut Machine) {
    machine.start_coordinator();
    eventually("the coordinator answers", SOON, || machine.pomona(&["nodes"]).0);
}

fn join(machine: &Machine, first: &Machine, at: &str) {
    let made = first.json(&["token", "create", "--role", "rack"]);
    machine.json(&["join", made["token"].as_str().unwrap(), "--coordinator", at]);
}

/// A node's machine answers `pomona nodes` only through a session with a coordinator.
pub(crate) fn wait_for_session(node: &Machine) {
    eventually("the node has a session", SOON, || node.pomona(&["nodes"]).0);
}

/// Runs the node until it has stored the cluster's list, and stops it.
fn run_once(node: &mut Machine, first: &Machine) {
    node.start_node("echo");
    eventually("the cluster's list is stored", SOON, || {
        fs::read_to_string(node.path(STORED)).unwrap() == first.quic()
    });
    node.stop();
}

/// The row of an address in the output of `node connect`, or null.
fn row(listed: &Value, address: &str) -> Value {
    let rows = listed["addresses"].as_array().unwrap();
    let found = rows.iter().find(|row| row["address"] == address);
    found.cloned().unwrap_or_default()
}

#[test]
fn forwarded_address_outlasts_the_clusters_list_and_a_restart() {
    let (mut first, mut hosted) = (Machine::empty(), Machine::empty());
    start_coordinator(&mut first);
    let port = free_port();
    let (forwarded, name) = (format!("127.0.0.1:{port}"), format!("localhost:{port}"));
    udp_relay::forward(&forwarded, &first.quic());
    join(&hosted, &first, &name);
    run_once(&mut hosted, &first);
    let listed = row(&hosted.json(&["node", "connect"]), &name);
    assert_eq!((&listed["sources"], &listed["answers"]), (&json!(["given"]), &json!(true)));

    // From another network, nothing answers at the address that the cluster names.
    fs::write(hosted.path(STORED), format!("127.0.0.1:{}", free_port())).unwrap();
    hosted.start_node("echo");
    wait_for_session(&hosted);
    hosted.stop();

    // The folder as versions before 0.4.0 leave it after a join.
    fs::remove_file(hosted.path(GIVEN)).unwrap();
    fs::write(hosted.path(STORED), format!("{forwarded}\n{}", first.quic())).unwrap();
    hosted.start_node("echo");
    eventually("the address counts as given", SOON, || {
        fs::read_to_string(hosted.path(GIVEN)).is_ok_and(|given| given == forwarded)
    });
}

#[test]
fn running_node_follows_connect_after_the_coordinator_moved() {
    let (mut first, mut mini) = (Machine::empty(), Machine::empty());
    let (ok, _, errors) = mini.pomona(&["node", "connect", &first.quic()]);
    assert!(!ok && errors.contains("pomona join"), "{errors}");
    start_coordinator(&mut first);
    let (old, new) = (first.quic(), format!("127.0.0.1:{}", free_port()));
    join(&mini, &first, &old);
    mini.start_node("echo");
    wait_for_session(&mini);

    first.stop();
    first.set("POMONA_QUIC", new.as_str());
    let listed = mini.json(&["node", "connect", &new]);
    assert_eq!(row(&listed, &old)["sources"], json!(["given"]));
    assert_eq!(row(&listed, &new)["answers"], false);
    start_coordinator(&mut first);
    wait_for_session(&mini);
    eventually("the cluster names the new address", SOON, || {
        fs::read_to_string(mini.path(STORED)).unwrap().starts_with(&new)
    });

    for (arguments, advice) in
        [(["--forget", "localhost"], "not a given"), ([old.as_str(), "a b"], "HOST:PORT")]
    {
        let (ok, _, errors) = mini.pomona(&["node", "connect", arguments[0], arguments[1]]);
        assert!(!ok && errors.contains(advice), "{errors}");
    }
    let listed = mini.json(&["node", "connect", "--forget", &old]);
    assert_eq!(row(&listed, &old), Value::Null);
    assert_eq!(row(&listed, &new)["answers"], true);
    assert_eq!(row(&first.json(&["node", "connect"]), &new)["answers"], true);
}
