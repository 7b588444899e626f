//! The monthly report against the usage records of all endpoints.

use std::collections::BTreeSet;

use pomona_tests::batches::{Client, input};
use pomona_tests::{Machine, SOON, agent, eventually, greedy, post_to, root};
use serde_json::{Value, json};

use crate::coordinators::{founder, leads, three};
use crate::offload::{is_loaded, node};

const WEEK_S: u64 = 7 * 86_400;

fn ask(port: u16, key: &str, tokens: u32) {
    eventually("it answers", SOON, || {
        let request = agent().post(format!("http://127.0.0.1:{port}/v1/chat/completions"));
        let answer = request.header("x-api-key", key).send_json(greedy("Hi", tokens));
        answer.is_ok_and(|answer| answer.status() == 200)
    });
}

fn records(machine: &Machine) -> Vec<Value> {
    let lines = ["coordinator/usage", "node/usage"]
        .map(|folder| pomona_journal::lines(&machine.path(folder)).unwrap());
    lines.concat().iter().map(|line| line.parse().unwrap()).collect()
}

fn sum<'a>(rows: impl Iterator<Item = &'a Value>) -> [u64; 2] {
    rows.fold([0, 0], |[prompt, completion], row| {
        [
            prompt + row["prompt_tokens"].as_u64().unwrap(),
            completion + row["completion_tokens"].as_u64().unwrap(),
        ]
    })
}

/// The week may reach into the next month.
fn reports(at: &Machine, records: &[Value]) -> Vec<Value> {
    let months: BTreeSet<_> = records
        .iter()
        .map(|record| pomona_ledger::Month::of(record["at_ms"].as_u64().unwrap() / 1000))
        .collect();
    let prices = root().join("docs/prices.csv");
    let report = |month: pomona_ledger::Month| {
        at.json(&["report", "--month", &month.to_string(), "--prices", prices.to_str().unwrap()])
    };
    months.into_iter().map(report).collect()
}

fn rows<'a>(documents: &'a [Value], table: &'a str) -> impl Iterator<Item = &'a Value> {
    documents.iter().flat_map(move |document| document[table].as_array().unwrap())
}

#[test]
fn report_counts_every_token_after_leader_loss_and_a_week_offline() {
    let mut coordinators = three();
    eventually("one leads", SOON, || coordinators.iter().any(leads));
    coordinators.sort_by_cached_key(|machine| !leads(machine));
    let [mut leader, mut second, mut third] = coordinators;
    let mut rented = node(&leader, "mini-9", "rented", "echo:1", None);
    let mut laptop = Machine::with_clocks();
    laptop.pull_model();
    laptop.join(&leader, &["token", "create", "--name", "laptop-4"]);
    laptop.start_node("echo:1");
    eventually("both answer", SOON, || is_loaded(&third, "mini-9") && is_loaded(&third, "laptop-4"));
    // The first key closes the rented Mac's port.
    ask(rented.node, "none", 5);
    let key = leader.json(&["key", "create", "nightly"])["key"].take();
    let key = key.as_str().unwrap();
    for port in [leader.coordinator, second.coordinator, laptop.node] {
        ask(port, key, 5);
    }
    eventually("all four are gathered", SOON, || {
        leader.json(&["report"]);
        second.json(&["report"])["total"][0]["requests"] == 4
    });
    rented.kill();
    leader.json(&["node", "revoke", "mini-9"]);
    ask(leader.coordinator, key, 7);
    eventually("it is written", SOON, || records(&leader).len() == 2);
    leader.kill();
    ask(third.coordinator, key, 11);
    eventually("the report names what it lacks", SOON, || {
        second.pomona(&["report"]).1.contains("records may be missing, since coordinator")
    });

    second.stop();
    third.stop();
    for day in 1..=7 {
        laptop.sleep(day * WEEK_S / 7);
        ask(laptop.node, key, 13);
    }
    laptop.stop();
    // The other machines' clocks have not moved.
    laptop.sleep(0);
    laptop.start_node("echo:1");
    for coordinator in [&mut leader, &mut second, &mut third] {
        coordinator.start_coordinator();
    }
    eventually("the key is revoked", SOON, || second.pomona(&["key", "revoke", "nightly"]).0);

    let records = [&leader, &second, &third, &laptop, &rented].map(records).concat();
    assert!(records.len() >= 13);
    for coordinator in [&leader, &second, &third] {
        assert_reports_all(coordinator, &records);
    }
}

fn assert_reports_all(coordinator: &Machine, records: &[Value]) {
    eventually("it runs", SOON, || coordinator.pomona(&["status"]).0);
    eventually("it reaches all", SOON, || coordinator.json(&["report"])["incomplete"] == json!([]));
    let reports = reports(coordinator, records);
    for table in ["total", "keys", "models", "machines", "classes"] {
        assert_eq!(sum(rows(&reports, table)), sum(rows(records, "answers")), "{table}");
    }
    assert!(rows(&reports, "keys").any(|row| row["name"] == "nightly"));
}

#[test]
fn outage_counts_as_a_missed_slo_minute() {
    let coordinator = founder();
    let mut mini = node(&coordinator, "mini", "rack", "echo", None);
    eventually("it is loaded", SOON, || is_loaded(&coordinator, "mini"));
    mini.stop();
    assert_eq!(post_to(coordinator.coordinator, "/v1/chat/completions", &greedy("Hi", 1)).0, 503);
    eventually("it is written", SOON, || records(&coordinator).len() == 1);
    let summary = &reports(&coordinator, &records(&coordinator))[0]["summary"];
    assert_eq!(
        summary,
        "Requests: 0, tokens: 0, missed minutes: 1; records may be missing, since mini is not connected."
    );
}

#[test]
fn requests_without_a_key_are_booked_to_the_macs_that_sent_them() {
    let coordinator = founder();
    let _rack = node(&coordinator, "mini", "rack", "echo", None);
    let laptops = ["ada", "bob"].map(|name| {
        let mut laptop = Machine::empty();
        laptop.join(&coordinator, &["token", "create", "--name", name]);
        laptop.start_node("echo");
        laptop
    });
    eventually("it is loaded", SOON, || is_loaded(&coordinator, "mini"));
    let [ada, bob] = &laptops;
    for (port, tokens) in [(ada.node, 1), (bob.node, 2), (coordinator.coordinator, 4)] {
        ask(port, "none", tokens);
    }
    let client = Client { port: bob.node, key: "none" };
    client.wait_ready();
    client.complete_output(&client.submit(&input([greedy("Hi", 8)])), 1);
    coordinator.json(&["node", "rename", "bob", "007"]);

    let written = || [&coordinator, ada, bob].map(records).concat();
    eventually("they are written", SOON, || sum(rows(&written(), "answers"))[1] == 7);
    let reports = reports(&coordinator, &written());
    let tokens = |table, name: &str| sum(rows(&reports, table).filter(|row| row["name"] == name));
    assert_eq!([tokens("senders", "ada")[1], tokens("senders", "007")[1]], [1, 10], "{reports:?}");
    assert_eq!(tokens("senders", "(unknown)"), [0, 0]);
    assert_eq!(sum(rows(&reports, "senders")), tokens("keys", "(no key)"));
    assert_eq!(tokens("keys", "(no key)")[1], 15);
}
