//! A laptop's owner has agents paced by the power budget.

use std::time::{Duration, Instant};

use pomona_rig::sensors;
use pomona_tests::{Machine, SOON, eventually, greedy, hold_request, post_to};
use serde_json::Value;

use super::{answered_by, is_loaded, node};
use crate::sleep::seen;

/// Where the pacer aims with a budget of 20 W, so that the pace stays as it is.
const SETTLED_WATTS: f64 = 16.4;

#[test]
fn a_paced_agent_is_explained_leaves_for_a_rack_and_is_paced_away_from_the_cluster() {
    let mut coordinator = crate::coordinators::founder();
    let script = coordinator.path("readings.json");
    let power = |watts: f64| sensors::write_watts(&script, watts);
    power(SETTLED_WATTS);
    let mut laptop = Machine::empty();
    laptop.pull_model();
    laptop.join(&coordinator, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop.configure(&format!("[probe]\nscript = {script:?}\n[node]\npace_agents = true\n"));
    laptop.start_node("echo:20");
    eventually("it answers", SOON, || is_loaded(&coordinator, "laptop"));
    let (ok, _, errors) = coordinator.pomona(&["node", "comfort", "laptop", "--watts", "20"]);
    assert!(ok, "{errors}");
    let is_paced = |laptop: &Machine| laptop.pomona(&["why"]).1.contains("they get 20 % of the time");

    let agent = hold_request(laptop.node, greedy("Refactor this", 4500));
    power(30.0);
    eventually("`why` says that it is paced", SOON, || is_paced(&laptop));
    power(SETTLED_WATTS);
    let asked = Instant::now();
    answered_by(&laptop, &greedy("Step", 20));
    assert!(asked.elapsed() > Duration::from_secs(1), "20 steps of 20 ms take 2 s at this pace");

    // Within its budget only by pacing, the laptop still keeps no more than two agents from the rack.
    let rack = node(&coordinator, "mini-7", "rack", "echo:1", None);
    eventually("the rack answers", SOON, || is_loaded(&coordinator, "mini-7"));
    eventually("it counts as hot", SOON, || laptop.json(&["why"])["unmarked"]["limited"] == true);
    let helper = hold_request(laptop.node, greedy("Search the code", 4500));
    assert_eq!(answered_by(&laptop, &greedy("Step", 2)), seen(&coordinator, "mini-7")["id"]);
    drop((agent, helper, rack));

    coordinator.stop();
    laptop.stop();
    power(30.0);
    laptop.start_node("echo:20");
    eventually("it runs", SOON, || laptop.pomona(&["why"]).1.contains("is idle"));
    let _agent = hold_request(laptop.node, greedy("Refactor this", 4500));
    eventually("it still knows its budget", SOON, || is_paced(&laptop));
}

#[test]
fn paced_agents_are_booked_with_no_more_than_the_machine_drew() {
    const WATTS: f64 = 30.0;
    const AGENTS: usize = 3;
    let coordinator = crate::coordinators::founder();
    let script = coordinator.path("readings.json");
    sensors::write_watts(&script, WATTS);
    let mut laptop = Machine::empty();
    laptop.pull_model();
    laptop.join(&coordinator, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop.configure(&format!("[probe]\nscript = {script:?}\n[node]\npace_agents = true\n"));
    laptop.start_node("echo:20");
    eventually("it answers", SOON, || is_loaded(&coordinator, "laptop"));
    let (ok, _, errors) = coordinator.pomona(&["node", "comfort", "laptop", "--watts", "20"]);
    assert!(ok, "{errors}");

    let (port, began) = (laptop.node, Instant::now());
    std::thread::scope(|scope| {
        for _ in 0..AGENTS {
            scope.spawn(|| assert_eq!(post_to(port, "/v1/chat/completions", &greedy("Step", 60)).0, 200));
        }
    });
    let drawn = WATTS * began.elapsed().as_secs_f64();

    let mut booked = Vec::new();
    eventually("each answer has its joules", SOON, || {
        let lines = pomona_journal::lines(&laptop.path("node/usage")).unwrap();
        let records = lines.iter().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        booked = records.filter_map(|record| record["answers"][0]["joules"].as_f64()).collect();
        booked.len() == AGENTS
    });
    assert!(booked.iter().sum::<f64>() <= drawn, "{booked:?} of {drawn} J");
}
