//! A job outlives its leader and a machine that holds its input.

use std::fs;

use pomona_tests::batches::{
    Client, assert_billed_once, blobs, create_key, files_in, has_ended, input, succeeded,
};
use pomona_tests::{Machine, SOON, eventually, greedy};

use crate::coordinators::{leads, three};
use crate::offload::{is_loaded, node};

const PROMPT: &str = "Confidential-prompt";
const KEY_NAME: &str = "night-shift";
/// Eight times the lines that are in flight on two nodes. Each takes a second, whatever the machine's speed.
const LINES: usize = 768;
const ENGINE: &str = "echo:100";
const TOKENS: u32 = 10;

#[test]
fn job_survives_its_leader_and_a_holder_and_is_billed_once() {
    let mut coordinators = three();
    let rack = node(&coordinators[0], "mini", "rack", ENGINE, None);
    let rented = node(&coordinators[0], "hired", "rented", ENGINE, None);
    eventually("both have the model", SOON, || {
        let has_both = |at: &Machine| is_loaded(at, "mini") && is_loaded(at, "hired");
        coordinators.iter().all(has_both)
    });
    assert_refused(rented.node, (403, "rented_endpoint"));
    let key = &create_key(&coordinators[0], KEY_NAME, &[]);
    let client = Client { port: rack.node, key };
    client.wait_ready();

    let file = input((0..LINES).map(|index| greedy(&format!("{PROMPT} {index}"), TOKENS)));
    let holds_input = |machine: &Machine| blobs(machine).values().any(|bytes| *bytes == file.len() as u64);
    let id = client.submit(&file);
    let holders = coordinators.iter().chain([&rack]).filter(|machine| holds_input(machine));
    assert!(holders.count() >= 2, "acknowledged with one copy");

    let before = succeeded(&client.wait_for(&id, |batch| succeeded(batch) > 0));
    let first = leader(&coordinators);
    coordinators[first].kill();
    let is_resumed = |batch: &serde_json::Value| succeeded(batch) > before;
    leader(&coordinators);
    assert!(!has_ended(&client.batch(&id)), "the job ended before the kill");
    coordinators[first].start_coordinator();
    client.wait_for(&id, is_resumed);

    eventually("the first is back", SOON, || is_loaded_again(&coordinators[first]));
    let second = (0..3).find(|index| *index != first && holds_input(&coordinators[*index]));
    let second = second.expect("a second holder");
    coordinators[second].kill();
    leader(&coordinators);
    let survivor = Client { port: coordinators[first].coordinator, key };
    let output = survivor.complete_output(&id, LINES);

    coordinators[second].start_coordinator();
    eventually("the second is back", SOON, || is_loaded_again(&coordinators[second]));
    for coordinator in &coordinators {
        assert_billed_once(coordinator, KEY_NAME, &output);
        assert_stores_no_content(coordinator);
    }
    let machines = survivor.batch(&id)["pomona"]["machines"].to_string();
    assert!(machines.contains("mini") && machines.contains("hired"), "{machines}");
    assert_refused(rented.node, (401, "missing_api_key"));
    assert!(blobs(&rented).is_empty(), "{:?}", blobs(&rented));
    coordinators.iter_mut().for_each(Machine::kill);
    assert_refused(rack.node, (503, "no_coordinator"));
}

fn assert_stores_no_content(coordinator: &Machine) {
    assert!(stores(coordinator, "coordinator", KEY_NAME), "the search misses the state");
    for content in [PROMPT, "request-199"] {
        assert!(!stores(coordinator, "coordinator", content) && !coordinator.log().contains(content));
    }
}

fn assert_refused(port: u16, expected: (u16, &str)) {
    let (status, answer) = Client { port, key: "none" }.try_upload(b"{}");
    assert_eq!((status, answer["error"]["code"].as_str().unwrap_or_default()), expected, "{answer}");
}

fn is_loaded_again(coordinator: &Machine) -> bool {
    coordinator.pomona(&["status"]).0 && is_loaded(coordinator, "mini")
}

fn leader(coordinators: &[Machine]) -> usize {
    let mut found = None;
    eventually("one leads", SOON, || {
        found = coordinators.iter().position(leads);
        found.is_some()
    });
    found.unwrap()
}

fn stores(machine: &Machine, folder: &str, text: &str) -> bool {
    let has_text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(text);
    files_in(machine, folder).keys().flat_map(fs::read).any(has_text)
}
