//! `pomona stop` and `pomona rm`, as their users type them.

use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, hold_stream, post_to, try_stream};
use serde_json::json;

const ECHO: &str = "echo:20";

/// The nodes that have a model in memory.
fn loaded(at: &Machine) -> Vec<String> {
    let (_, listed, _) = at.pomona(&["--json", "ps"]);
    let listed: Vec<serde_json::Value> = serde_json::from_str(&listed).unwrap_or_default();
    listed.iter().map(|one| one["node"].as_str().unwrap().to_owned()).collect()
}

/// The answers that a node is reported to generate.
fn running(at: &Machine, node: &str) -> u64 {
    let listed = at.json(&["ps"]);
    let found = listed.as_array().unwrap().iter().find(|one| one["node"] == node);
    found.and_then(|one| one["running"].as_u64()).unwrap_or(0)
}

/// A running node that stores the model.
fn member(at: &Machine, role: &str, name: &str) -> Machine {
    let mut machine = Machine::empty();
    machine.pull_model();
    machine.join(at, &["token", "create", "--role", role, "--name", name]);
    machine.start_node(ECHO);
    machine
}

#[track_caller]
fn assert_answers(port: u16) {
    let (status, answer) = post_to(port, "/v1/chat/completions", &greedy("Hi", 2));
    assert_eq!(status, 200, "{answer}");
}

#[track_caller]
fn assert_fails(at: &Machine, arguments: &[&str], expected: &str) {
    let (ok, _, errors) = at.pomona(arguments);
    assert!(!ok && errors.contains(expected), "{arguments:?}: {errors}");
}

fn is_stopped_in_plan(at: &Machine) -> bool {
    at.pomona(&["plan", "explain", MODEL]).1.contains("stopped")
}

#[test]
fn stopped_model_stays_unloaded_over_a_restart_until_a_request() {
    let mut home = Machine::empty();
    home.pull_model();
    home.start_up(ECHO);
    eventually("it is loaded", SOON, || loaded(&home).len() == 1);
    let typo = MODEL.replace("instruct", "instrcut");
    assert_fails(&home, &["stop", &typo], &format!("did you mean `{MODEL}`?"));
    assert_fails(&home, &["stop", MODEL, "--node", "nowhere"], "no node is named `nowhere`");

    assert!(home.pomona(&["model", "place", MODEL, "--keep", "always"]).0);
    let policy = home.json(&["plan", "show"])["models"][0]["policy"].clone();
    assert_eq!(home.json(&["stop", MODEL])["model"], MODEL);
    eventually("it is unloaded", SOON, || loaded(&home).is_empty());
    assert_eq!(home.pomona(&["stop", MODEL]).1, format!("{MODEL} is not loaded.\n"));

    home.stop();
    home.start_up(ECHO);
    eventually("the node is back, without it", SOON, || is_stopped_in_plan(&home));
    assert!(loaded(&home).is_empty());
    assert_answers(home.node);
    assert_eq!(home.json(&["plan", "show"])["models"][0]["policy"], policy);

    // The command does not return before the answer ends, or its own wait.
    let answer = hold_stream(home.coordinator, "Count");
    eventually("the answer is reported", SOON, || home.json(&["ps"])[0]["running"] == 1);
    std::thread::scope(|scope| {
        scope.spawn(|| home.json(&["stop", MODEL]));
        eventually("the stop is recorded", SOON, || {
            home.pomona(&["audit"]).1.matches("model.stop").count() == 2
        });
        assert_eq!(loaded(&home).len(), 1);
        assert_answers(home.coordinator);
        drop(answer);
    });
    eventually("it is unloaded after the answer", SOON, || loaded(&home).is_empty());
    assert_eq!(home.json(&["status"])["not_ready"], json!([]));
    assert_answers(home.coordinator);
}

#[test]
fn busy_stopped_node_gets_no_request_that_another_can_answer() {
    let mut office = Machine::empty();
    office.start_coordinator();
    let mini = member(&office, "rack", "mini-1");
    let _laptop = member(&office, "laptop", "laptop");
    eventually("both have it", SOON, || loaded(&office).len() == 2);

    let first = hold_stream(mini.node, "Count");
    eventually("the answer is reported", SOON, || running(&office, "mini-1") == 1);
    // The command would wait for the answer.
    let path = format!("/admin/v1/nodes/mini-1/stops/{MODEL}");
    assert_eq!(office.admin("PUT", &path, &json!(null)).unwrap().0, 200);
    let _second = hold_stream(office.coordinator, "Count again");
    drop(first);
    eventually("it is unloaded", SOON, || loaded(&office) == ["laptop"]);

    assert!(office.pomona(&["model", "place", MODEL, "--keep", "always"]).0);
    eventually("placing ends the stop", SOON, || loaded(&office).len() == 2);
}

#[test]
fn laptop_away_from_its_coordinator_loads_a_stopped_model() {
    let mut office = Machine::empty();
    office.start_coordinator();
    let mut laptop = member(&office, "laptop", "laptop");
    eventually("it is loaded", SOON, || loaded(&laptop).len() == 1);
    laptop.json(&["stop", MODEL]);
    eventually("it is unloaded", SOON, || loaded(&office).is_empty());

    office.stop();
    let answers = |laptop: &Machine| {
        let mut body = greedy("Hi", 2);
        body["stream"] = true.into();
        try_stream(laptop.node, &body).is_ok_and(|answer| answer.error.is_none())
    };
    eventually("it answers alone", SOON, || answers(&laptop));
    laptop.stop();
    laptop.start_node(ECHO);
    eventually("it answers alone after a restart", SOON, || answers(&laptop));

    let answer = hold_stream(laptop.node, "Count");
    office.start_coordinator();
    eventually("it reports again", SOON, || loaded(&office).len() == 1);
    let reports = || office.json(&["nodes"])[0]["report"]["sequence"].as_u64().unwrap();
    let before = reports();
    eventually("its target has arrived", SOON, || reports() >= before + 2);
    assert_eq!(running(&office, "laptop"), 1, "the answer goes on");
    assert!(is_stopped_in_plan(&office), "it has not been asked for again");
    drop(answer);
    eventually("the plan counts again", SOON, || is_stopped_in_plan(&office) && loaded(&office).is_empty());
    assert_answers(laptop.node);
}

#[test]
fn owner_without_a_grant_stops_and_removes_only_the_laptops_copy() {
    let mut rack = Machine::empty();
    rack.pull_model();
    rack.start_up(ECHO);
    eventually("the rack has it", SOON, || loaded(&rack).len() == 1);
    let others = loaded(&rack);
    let laptop = member(&rack, "laptop", "laptop");
    eventually("both have it", SOON, || loaded(&laptop).len() == 2);

    assert_fails(&laptop, &["stop", MODEL, "--all"], "operator");
    assert_fails(&laptop, &["stop", MODEL, "--node", &others[0]], "operator");
    assert_eq!(laptop.json(&["stop", MODEL])["elsewhere"], json!(others));
    eventually("the laptop has unloaded it", SOON, || loaded(&rack) == others);
    assert_answers(rack.coordinator);
    assert!(is_stopped_in_plan(&rack), "the team's request leaves the stop");
    eventually("the owner's request brings it back", SOON, || {
        assert_answers(laptop.node);
        loaded(&rack).len() == 2
    });

    let is_stored = || laptop.pomona(&["model", "list"]).1.contains(MODEL);
    assert_fails(&laptop, &["rm", MODEL, "smollm2"], &format!("did you mean `{MODEL}`?"));
    assert!(is_stored(), "an unknown name deletes nothing");
    assert_eq!(laptop.json(&["rm", MODEL, MODEL]).as_array().unwrap().len(), 1);
    assert!(!is_stored());
    eventually("only the rack stores it", SOON, || {
        let (ok, _, errors) = laptop.pomona(&["rm", MODEL]);
        !ok && errors.contains(&format!("but on {}: add --node", others[0]))
    });
    // The coordinator judges a name that is not in the catalogue, which may be a first download.
    assert_fails(&rack, &["rm", MODEL, "smollm2", "--all"], "no model is named `smollm2`");
    assert!(rack.pomona(&["model", "list"]).1.contains(MODEL));
    let removed = rack.json(&["rm", MODEL, "--all"]);
    assert_eq!(removed[0]["model"], MODEL);
    assert!(!rack.pomona(&["model", "list"]).1.contains(MODEL));
}
