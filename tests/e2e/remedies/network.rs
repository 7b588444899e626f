//! Remedies that open ports or look at usual ones, in a network of the test's own.

use pomona_tests::Machine;
use pomona_tests::lan::Lan;

use super::warning::View::Doctor;
use super::warning::{STATUS, run};

#[test]
#[ignore = "needs network namespaces"]
fn a_coordinator_on_loopback_opens_to_machines_and_to_the_team() {
    let mut lan = Lan::new();
    let mut desk = Machine::on_lan(&lan.host("10.77.0.10"));
    desk.set("POMONA_QUIC", "127.0.0.1:7712");
    desk.set("POMONA_MDNS", "false");
    desk.start_coordinator();
    STATUS.shows(&desk, "coordinator 1 leads");
    Doctor.shows(&desk, "it listens on loopback").follow(&mut desk);
    STATUS.shows(&desk, "The team: closed").follow_all(&mut desk);

    // The setting belongs to the namespace.
    run(&mut desk, "sysctl net.core.somaxconn=128");
    Doctor.shows(&desk, "the system queues").follow(&mut desk);

    let mut mini = Machine::on_lan(&lan.host("10.77.0.11"));
    mini.set("POMONA_ENGINE", "echo");
    mini.set("POMONA_MDNS", "false");
    let token = desk.json(&["token", "create"]);
    mini.json(&["join", token["token"].as_str().unwrap(), "--coordinator", "10.77.0.10:7712"]);
    run(&mut desk, "pomona listen --off");
    let unreached = Doctor.shows(&mini, "10.77.0.10:7712 is unreachable");
    run(&mut desk, &unreached.command());
    unreached.goes(&mini);
}

#[test]
#[ignore = "needs network namespaces"]
fn a_missing_engine_is_switched_off_and_another_server_is_adopted() {
    let mut lan = Lan::new();
    let host = lan.host("10.77.0.10");
    let mut server = Machine::on_lan(&host);
    server.set("POMONA_NODE_HTTP", "127.0.0.1:8080");
    server.set("POMONA_MDNS", "false");
    server.pull_model();
    server.start_node("echo");
    let mut desk = Machine::on_lan(&host);
    let other = Doctor.shows(&desk, "two programs on one GPU");
    run(&mut desk, &other.command());
    other.goes(&desk);

    desk.set("POMONA_ENGINE_PROGRAM", desk.path("absent").to_str().unwrap());
    let missing = Doctor.shows(&desk, "is not beside this program");
    let value = missing.variable().strip_prefix("POMONA_ENGINE=").unwrap();
    desk.set("POMONA_ENGINE", value);
    missing.goes(&desk);
}
