//! Remedies that open ports or look at usual ones, in a network of the test's own.

use pomona_tests::lan::Lan;
use pomona_tests::{Machine, SOON, eventually};
use serde_json::Value;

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
fn an_endpoint_that_is_down_is_named_and_another_one_opens() {
    let mut lan = Lan::new();
    let mut macs = [10, 11, 12].map(|host| Machine::on_lan(&lan.host(&format!("10.77.0.{host}"))));
    for mac in &mut macs {
        mac.set("POMONA_MDNS", "false");
    }
    let [mut first, mut second, mut third] = macs;
    first.start_coordinator();
    STATUS.shows(&first, "coordinator 1 leads");
    for (mac, name) in [(&mut second, "mini-2"), (&mut third, "mini-3")] {
        let token = first.json(&["coordinator", "add", "--name", name])["token"].clone();
        mac.json(&["join", token.as_str().unwrap(), "--coordinator", "10.77.0.10:7712"]);
        mac.start_coordinator();
        STATUS.shows(mac, "follows coordinator 1");
    }
    first.json(&["key", "create", "colleague"]);
    run(&mut third, "pomona listen --http");
    let alone = Doctor.shows(&first, "only one of 3 coordinators serves the team");
    eventually("all three vote", SOON, || crate::coordinators::voters(&first) == [1, 2, 3]);

    third.kill();
    STATUS.shows(&first, "The team: down on mini-3 (https://10.77.0.12:7711/v1)");
    let down = Doctor.shows(&first, "https://10.77.0.12:7711/v1 on mini-3 is down");
    let (_, invitation) = first.admin("GET", "/admin/v1/keys/colleague/invitation", &Value::Null).unwrap();
    let text = invitation.to_string();
    assert!(text.contains("mini-3 is down, and left out") && !text.contains("10.77.0.12"), "{text}");
    first.stop();
    first.start_coordinator();
    let unknown = Doctor.shows(&first, "it is unknown whether mini-3 had one");
    third.start_coordinator();
    unknown.goes(&first);
    STATUS.shows(&first, "The team: https://10.77.0.12:7711/v1");
    third.kill();
    STATUS.shows(&first, "The team: down on mini-3");
    run(&mut second, &down.command());
    STATUS.shows(&first, "The team: https://10.77.0.11:7711/v1 (needs an API key); down on mini-3");

    third.start_coordinator();
    down.goes(&first);
    alone.goes(&first);
    assert_eq!(alone.command(), down.command());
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
