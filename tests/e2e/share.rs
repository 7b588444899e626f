//! `node.share`: an owner declines other people's requests.

use pomona_rig::http::agent;
use pomona_rig::sensors;
use pomona_tests::batches::{Client, input};
use pomona_tests::{MODEL, Machine, SOON, eventually, get_from, greedy, hold_stream, model_folder, post_to};
use serde_json::{Value, json};

use crate::command::on_terminal;

const ECHO: &str = "echo:20";
const CHAT: &str = "/v1/chat/completions";

fn new_laptop() -> Machine {
    let mut laptop = Machine::empty();
    laptop.set("POMONA_PROBE_SCRIPT", laptop.path("readings.json").to_string_lossy());
    laptop.set("POMONA_PROBE_INTERVAL_MS", "200");
    set_battery(&laptop, false);
    laptop
}

fn set_battery(laptop: &Machine, on_battery: bool) {
    let readings = json!({ "has_battery": true, "on_battery": on_battery, "battery_percent": 80 });
    sensors::write(&laptop.path("readings.json"), &readings);
}

fn office() -> Machine {
    let mut office = Machine::empty();
    office.start_coordinator();
    office
}

fn share(machine: &Machine) -> Value {
    let (_, printed, _) = machine.pomona(&["--json", "why"]);
    serde_json::from_str::<Value>(&printed).unwrap_or_default()["share"].take()
}

fn answers(port: u16, path: &str) -> bool {
    post_to(port, path, &greedy("Hi", 2)).0 == 200
}

#[test]
fn unplugged_laptop_keeps_its_engine_and_its_model_to_its_owner() {
    let (office, mut laptop, mut mini) = (office(), new_laptop(), Machine::empty());
    laptop.pull_model();
    laptop.join(&office, &["token", "create", "--role", "laptop", "--name", "ada"]);
    assert!(laptop.pomona(&["config", "set", "node.share", "sometimes"]).2.contains("never"));
    laptop.json(&["config", "set", "node.share", "mains"]);
    laptop.start_node(ECHO);
    eventually("a colleague is answered", SOON, || answers(office.coordinator, CHAT));
    let _streams = [hold_stream(office.coordinator, "Count"), hold_stream(laptop.node, "Count too")];
    eventually("only the colleague's is counted", SOON, || share(&laptop)["others"] == 1);
    assert!(laptop.pomona(&["why"]).1.contains("Other people's requests here: 1."));

    set_battery(&laptop, true);
    let declining = json!({ "setting": "mains", "declines": true, "others": 0 });
    eventually("the colleague's has left", SOON, || share(&laptop) == declining);
    eventually("the refusal names the machine", SOON, || {
        let (status, refusal) = post_to(office.coordinator, CHAT, &greedy("Hi", 2));
        assert_eq!(status, 503, "{refusal}");
        refusal.to_string().contains("is unavailable: the owner of ada declined")
    });
    assert!(answers(laptop.node, CHAT));
    eventually("the owner's stream goes on", SOON, || office.json(&["ps"])[0]["running"] == 1);

    mini.join(&office, &["token", "create", "--role", "rack", "--name", "mini"]);
    mini.start_node(ECHO);
    eventually("the copy is declined", SOON, || {
        office.pomona(&["plan", "explain", MODEL]).1.contains("declined copies")
    });
    assert_eq!(laptop.json(&["config", "set", "node.share", "always"])["restart"], false);
    eventually("the mini gets it", SOON, || office.json(&["ps"]).as_array().unwrap().len() == 2);
}

#[test]
fn a_running_answer_continues_elsewhere_when_its_owner_declines() {
    let (office, mut laptop, mut mini) = (office(), new_laptop(), Machine::empty());
    laptop.pull_model();
    laptop.join(&office, &["token", "create", "--role", "laptop"]);
    laptop.start_node(ECHO);
    eventually("a colleague is answered", SOON, || answers(office.coordinator, CHAT));
    let mut stream = hold_stream(office.coordinator, "Count");
    mini.pull_model();
    mini.join(&office, &["token", "create", "--role", "rack"]);
    mini.start_node(ECHO);
    eventually("the mini has loaded it", SOON, || office.json(&["ps"]).as_array().unwrap().len() == 2);

    laptop.json(&["config", "set", "node.share", "never"]);
    eventually("the answer has moved", SOON, || {
        assert!(std::io::BufRead::read_line(&mut stream, &mut String::new()).unwrap() > 0);
        share(&mini)["others"] == 1 && share(&laptop)["others"] == 0
    });
}

#[test]
fn a_lone_mac_that_never_shares_runs_all_work_of_its_owner() {
    let mut home = Machine::empty();
    home.pull_model();
    home.set("POMONA_SHARE", "never");
    home.start_up(ECHO);
    eventually("it is loaded", SOON, || home.pomona(&["ps"]).1.contains(MODEL));
    for port in [home.node, home.coordinator] {
        eventually("the owner is answered", SOON, || answers(port, CHAT));
        assert!(answers(port, &format!("/batch{CHAT}")));
        let client = Client { port, key: "none" };
        client.wait_ready();
        client.complete_output(&client.submit(&input([greedy("Hi", 2)])), 1);

        let request = agent().post(format!("http://127.0.0.1:{port}{CHAT}")).header("via", "1.1 proxy");
        let refusal = request.send_json(greedy("Hi", 2)).unwrap().body_mut().read_to_string().unwrap();
        assert!(refusal.contains("declined other people's requests"), "{refusal}");
    }
}

#[test]
fn join_offers_mains_only_to_a_laptop_on_a_terminal() {
    let (office, asked, unasked) = (office(), new_laptop(), new_laptop());
    let join = || {
        let token = office.json(&["token", "create", "--role", "laptop"])["token"].take();
        format!("join {} --coordinator {}", token.as_str().unwrap(), office.quic())
    };
    let output = unasked.command(&join().split(' ').collect::<Vec<_>>()).output().unwrap();
    assert!(output.status.success() && !unasked.path("config.toml").exists(), "{output:?}");

    let shown = on_terminal(&asked, &join(), "y\n");
    assert!(shown.contains("plugged in?") && shown.contains("node.share = mains"), "{shown}");
}

/// A machine that stores a tiny model under the default model's name.
fn with_tiny_model(machine: Machine) -> Machine {
    let folder = machine.path("tiny");
    model_folder::write(&folder, 1);
    machine.json(&["pull", folder.to_str().unwrap(), "--name", MODEL]);
    machine
}

fn declining_laptop(office: &Machine) -> Machine {
    let mut laptop = with_tiny_model(new_laptop());
    laptop.join(office, &["token", "create", "--role", "laptop", "--name", "ada"]);
    laptop.json(&["config", "set", "node.share", "never"]);
    laptop.start_node(ECHO);
    eventually("it listens", SOON, || get_from(laptop.node, "/v1/ready").0 == 200);
    eventually("its owner is answered", SOON, || answers(laptop.node, CHAT));
    laptop
}

#[test]
fn a_declined_model_is_offered_only_to_its_owner() {
    let mut office = Machine::empty();
    office.start_up(ECHO);
    let laptop = declining_laptop(&office);

    for port in [office.coordinator, office.node] {
        eventually("the cause is named", SOON, || {
            let (status, ready) = get_from(port, "/v1/ready");
            status == 503 && ready.contains("node.share")
        });
        assert!(get_from(port, "/v1/models").1.contains(r#""declined":true"#));
    }
    assert_eq!(get_from(laptop.node, "/v1/ready").0, 200);
    assert!(!get_from(laptop.node, "/v1/models").1.contains("declined"));
    assert_ne!(office.json(&["status"])["not_ready"], json!([]));
    assert_eq!(laptop.json(&["status"])["not_ready"], json!([]));

    for command in ["nodes", "status"] {
        assert!(office.pomona(&[command]).1.contains("ada: its owner declines"), "{command}");
    }
    let invitation = on_terminal(&office, "key create anna", "");
    assert!(!invitation.contains("ANTHROPIC_MODEL"), "{invitation}");
}

#[test]
fn a_node_is_ready_only_once_the_teams_stored_model_is_loaded() {
    let (office, mut mini, mut laptop) = (office(), with_tiny_model(Machine::empty()), new_laptop());
    mini.join(&office, &["token", "create", "--role", "rack"]);
    mini.start_node("none");
    laptop.join(&office, &["token", "create", "--role", "laptop"]);
    laptop.start_node("none");

    eventually("the model is listed", SOON, || get_from(laptop.node, "/v1/models").1.contains(MODEL));
    eventually("it is not ready", SOON, || get_from(laptop.node, "/v1/ready").0 == 503);

    mini.stop();
    mini.start_node(ECHO);
    eventually("it is ready", SOON, || get_from(laptop.node, "/v1/ready").0 == 200);
}

#[test]
fn a_declined_alias_answers_once_another_machine_pulls_its_model() {
    let mut office = Machine::empty();
    office.start_up(ECHO);
    let _laptop = declining_laptop(&office);
    office.json(&["model", "alias", "default", MODEL]);
    let is_warned = |office: &Machine| office.pomona(&["status"]).1.contains("pull it on another machine");
    eventually("the remedy is shown", SOON, || is_warned(&office));

    let office = with_tiny_model(office);
    eventually("the team is answered", SOON, || !is_warned(&office) && answers(office.coordinator, CHAT));
}

#[test]
fn a_rented_mac_leaves_only_once_the_team_has_a_usable_copy() {
    let (office, mut rented, mut mini) = (office(), with_tiny_model(Machine::empty()), Machine::empty());
    rented.join(&office, &["token", "create", "--role", "rented", "--lease-hours", "720"]);
    rented.start_node(ECHO);
    let _laptop = declining_laptop(&office);
    eventually("both have loaded it", SOON, || office.json(&["ps"]).as_array().unwrap().len() == 2);

    let (has_left, _, errors) = rented.pomona(&["leave", "--yes"]);
    assert!(!has_left && errors.contains("node.share always"), "{errors}");
    assert!(rented.pomona(&["model", "list"]).1.contains(MODEL));

    mini.join(&office, &["token", "create", "--role", "rack"]);
    mini.start_node(ECHO);
    // `leave` gives a blocked copy only seconds, which a busy machine needs for the mini's start.
    eventually("the mini reports", SOON, || {
        let is_the_mini = |node: &Value| node["role"] == "rack" && !node["report"]["engine"].is_null();
        office.json(&["nodes"]).as_array().unwrap().iter().any(is_the_mini)
    });
    let (has_left, _, errors) = rented.pomona(&["leave", "--yes"]);
    assert!(has_left, "{errors}");
    eventually("the team is answered", SOON, || answers(office.coordinator, CHAT));
}

#[test]
fn an_owners_job_runs_while_another_coordinator_leads() {
    let (leader, mut studio) = (office(), with_tiny_model(Machine::empty()));
    studio.join(&leader, &["coordinator", "add"]);
    studio.set("POMONA_SHARE", "never");
    studio.start_up(ECHO);
    eventually("it is ready for its owner", SOON, || get_from(studio.node, "/v1/ready").0 == 200);

    let client = Client { port: studio.node, key: "none" };
    client.wait_ready();
    client.complete_output(&client.submit(&input([greedy("Hi", 2)])), 1);
    assert_eq!(leader.json(&["status"])["raft"]["leads"], true);
}
