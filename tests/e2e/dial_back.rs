//! Coordinators dial a node that knows no address of theirs. `tests/journeys` does the same through a real NAT.

use pomona_tests::{Machine, SOON, eventually, free_port};

use crate::addresses::{start_coordinator, wait_for_session};

const DAY_S: u64 = 24 * 3600;

/// On loopback the node would reach the address that the cluster names, so that goes first.
pub(crate) fn start_without_addresses(node: &mut Machine) {
    std::fs::write(node.path("node/membership/coordinators"), "").unwrap();
    node.start_node("echo");
}

#[test]
fn dialled_node_joins_and_returns_after_restarts_and_with_an_expired_certificate() {
    let (mut first, mut hosted) = (Machine::with_clocks(), Machine::with_clocks());
    start_coordinator(&mut first);
    let address = format!("127.0.0.1:{}", free_port());
    let made = first.json(&["token", "create", "--role", "rack", "--name", "hosted", "--dial", &address]);
    let joined = hosted.json(&["join", made["token"].as_str().unwrap(), &format!("--dial-back={address}")]);
    assert_eq!(joined["coordinator"], first.quic());
    start_without_addresses(&mut hosted);
    wait_for_session(&hosted);

    hosted.kill();
    first.kill();
    first.sleep(2 * DAY_S);
    hosted.sleep(2 * DAY_S);
    start_coordinator(&mut first);
    start_without_addresses(&mut hosted);
    wait_for_session(&hosted);
    assert!(hosted.log().contains("renewed an expired certificate"));

    first.json(&["node", "dial", "hosted", &format!("127.0.0.1:{}", free_port())]);
    hosted.kill();
    start_without_addresses(&mut hosted);
    eventually("the wrong address is dialled", SOON, || first.log().contains("no answer"));
    assert!(!hosted.pomona(&["nodes"]).0);
    first.json(&["node", "dial", "hosted", &address]);
    wait_for_session(&hosted);
}

#[test]
fn a_malformed_address_leaves_no_open_token() {
    let mut first = Machine::empty();
    start_coordinator(&mut first);
    for address in ["https://mac.example", "mac.example:0", "mac; reboot"] {
        let (ok, _, errors) = first.pomona(&["token", "create", "--dial", address]);
        assert!(!ok && errors.contains("is not HOST:PORT"), "{errors}");
    }
    assert_eq!(first.json(&["token", "list"]), serde_json::json!([]));
}

#[test]
fn commands_on_a_dialled_machine_rely_on_the_session_of_its_node() {
    let (mut first, mut hosted) = (Machine::empty(), Machine::empty());
    start_coordinator(&mut first);
    let address = format!("127.0.0.1:{}", free_port());
    let made = first.json(&["token", "create", "--role", "rack", "--dial", &address]);
    let option = format!("--dial-back={address}");
    let join = ["join", made["token"].as_str().unwrap(), option.as_str()];
    hosted.set("POMONA_ENGINE", "echo");
    hosted.json(&join);
    // Without this file, the address that dialled would become a given one.
    assert!(hosted.path("node/membership/given-coordinators").exists());
    assert_eq!(first.json(&["nodes"])[0]["dial_address"], address);
    start_without_addresses(&mut hosted);
    wait_for_session(&hosted);
    // The node stores the cluster's list once for each session. Without it no probe succeeds, as behind NAT.
    let stored = hosted.path("node/membership/coordinators");
    eventually("the list is stored", SOON, || !std::fs::read_to_string(&stored).unwrap().is_empty());
    std::fs::write(&stored, "").unwrap();

    assert_eq!(hosted.json(&["node", "connect"])["dial_back"]["connected"], true);
    let (_, findings, _) = hosted.pomona(&["doctor"]);
    assert!(findings.contains("its node is connected"), "{findings}");
    let (ok, _, errors) = hosted.pomona(&join);
    assert!(!ok && errors.contains("pomona down"), "{errors}");
    let (ok, _, errors) = hosted.pomona(&[&join[..], &["--start", "--no-pull"]].concat());
    assert!(ok && errors.contains("runs already"), "{errors}");

    first.json(&["node", "remove", hosted.node_id().trim()]);
    eventually("the node learns of it", SOON, || hosted.pomona(&["nodes"]).2.contains("revoked"));
    let (ok, out, errors) = hosted.pomona(&["leave", "--yes"]);
    assert!(ok && out.contains("has left"), "{out}{errors}");
}
