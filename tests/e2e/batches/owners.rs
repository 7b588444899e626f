//! Jobs follow their machine, and operators see and cancel all of them.

use pomona_tests::batches::{Client, create_key, has_ended, input};
use pomona_tests::{Machine, SOON, eventually, greedy};
use serde_json::Value;

use super::{LONG_ANSWER, chat, start};
use crate::coordinators::add_coordinator;

fn keyless(port: u16) -> Client<'static> {
    Client { port, key: "none" }
}

/// Standard output and standard error of a command that must succeed.
#[track_caller]
fn said(machine: &Machine, arguments: &[&str]) -> String {
    let (is_ok, out, errors) = machine.pomona(arguments);
    assert!(is_ok, "{arguments:?}: {errors}");
    out + &errors
}

#[test]
fn jobs_outlive_a_coordinator_move_and_a_revocation_names_them() {
    let mut first = start(Machine::empty());
    let second = add_coordinator(&first);
    eventually("the second one has everything", SOON, || {
        first.json(&["coordinator", "list"])[1]["behind"] == 0
    });
    let client = keyless(first.node);
    let finished = client.submit(&input((0..3).map(chat)));
    let output = client.complete_output(&finished, 3);
    let running = client.submit(&input(vec![greedy("Go on", LONG_ANSWER); 500]));

    // It is refused while a file has one copy, or the second one's version is unknown.
    eventually("the coordinator moves", SOON, || first.pomona(&["coordinator", "move"]).0);
    first.kill();
    first.start_node("echo:1");
    let client = keyless(first.node);
    client.wait_ready();
    assert_eq!(client.complete_output(&finished, 3), output);
    assert!(said(&first, &["batch", "list"]).contains(&running));
    assert!(!said(&second, &["batch", "list"]).contains(&running));
    assert!(said(&second, &["batch", "list", "--all"]).contains(&running));

    said(&second, &["batch", "cancel", &running[..16]]);
    assert_eq!(client.wait_for(&running, has_ended)["status"], "cancelled");
    let (_, audit) = second.admin("GET", "/admin/v1/audit", &Value::Null).unwrap();
    assert!(audit.to_string().contains("batch.cancel"), "{audit}");

    let key = &create_key(&second, "night", &[]);
    let port = second.coordinator;
    Client { port, key }.wait_ready();
    let keyed = Client { port, key }.submit(&input([chat(0)]));
    let named = said(&second, &["key", "revoke", "night"]);
    assert!(named.contains(&keyed) && !named.contains(&finished), "{named}");
    let named = said(&second, &["node", "revoke", first.node_id().trim()]);
    assert!(named.contains(&finished) && named.contains(&running), "{named}");
}
