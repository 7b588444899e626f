//! A laptop frees the memory of a model that is not used, and clients notice only the wait. Minutes pass as scripted sleep.

use pomona_tests::batches::{CHAT, Client, create_key, input};
use pomona_tests::{Machine, SOON, agent, eventually, get_from, greedy, model_folder, post_to, send};
use serde_json::{Value, json};

use crate::sleep::{seen, wait_for_reports};

const MINUTE: u64 = 60;
const FREED: &str = "freeing the memory of an unused model";

pub(crate) fn pull(machine: &Machine, name: &str, version: usize) {
    let source = machine.path("source");
    model_folder::write(&source, version);
    let (ok, _, errors) = machine.pomona(&["pull", source.to_str().unwrap(), "--name", name]);
    assert!(ok, "{errors}\n{}", machine.log());
}

/// A rack Mac with the coordinator and a laptop, which have both loaded these models.
fn team(models: &[&str]) -> (Machine, Machine) {
    team_with(models, "echo", |_| {})
}

/// The same, with the laptop's engine, and a change of the laptop before its start.
pub(crate) fn team_with(
    models: &[&str],
    engine: &str,
    prepare: impl FnOnce(&mut Machine),
) -> (Machine, Machine) {
    let [mut mini, mut laptop] = [(); 2].map(|()| Machine::with_clocks());
    for machine in [&mini, &laptop] {
        models.iter().for_each(|model| pull(machine, model, 0));
    }
    mini.set("POMONA_NODE_NAME", "mini");
    mini.start_up("echo");
    laptop.script_sensors(&json!({ "has_battery": true }));
    laptop.join(&mini, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    prepare(&mut laptop);
    laptop.start_node(engine);

    eventually("both have loaded the models", SOON, || {
        mini.json(&["ps"]).as_array().unwrap().len() == 2 * models.len()
    });
    wait_for_reports(&mini, "laptop", 3);
    (mini, laptop)
}

/// The dormant models, as the laptop knows them with or without a coordinator.
pub(crate) fn dormant(laptop: &Machine) -> Value {
    let status: Value = serde_json::from_str(&laptop.pomona(&["--json", "status"]).1).unwrap_or_default();
    let mut nodes = status["nodes"].as_array().into_iter().flatten();
    nodes.find(|node| node["id"] == laptop.node_id()).map_or(Value::Null, |node| node["dormant"].clone())
}

/// Lets time pass until so many minutes after the start, and waits until the nodes have looked at their models.
pub(crate) fn pass_time(mini: &Machine, laptop: &Machine, minutes: u64) {
    [mini, laptop].into_iter().for_each(|machine| machine.sleep(minutes * MINUTE));
    wait_for_reports(mini, "laptop", 4);
}

/// The node that answers at a port.
pub(crate) fn answering(port: u16) -> Value {
    let mut body = greedy("Hi", 1);
    body["model"] = "m".into();
    let (status, answer) = post_to(port, "/v1/chat/completions", &body);
    assert_eq!(status, 200, "{answer}");
    answer["pomona"][0]["node"].clone()
}

#[test]
fn an_unused_model_frees_its_memory_and_the_next_request_loads_it() {
    let (mut mini, laptop) = team(&["m"]);
    let (listed, plan) = (get_from(laptop.node, "/v1/models"), mini.json(&["status"])["plan"].clone());

    pass_time(&mini, &laptop, 20);
    assert_eq!(answering(laptop.node), laptop.node_id());
    pass_time(&mini, &laptop, 40);
    assert!(!laptop.log().contains(FREED), "it was used 20 minutes ago");

    pass_time(&mini, &laptop, 51);
    eventually("it is dormant", SOON, || dormant(&laptop) == json!(["m"]));
    eventually("status says so", SOON, || mini.pomona(&["status"]).1.contains("dormant   m on laptop"));
    assert_eq!(seen(&mini, "laptop")["report"]["engine"]["models"]["m"]["weight_bytes"], 0);
    assert_eq!((get_from(laptop.node, "/v1/models"), get_from(laptop.node, "/v1/ready").0), (listed, 200));
    assert_eq!(answering(laptop.node), laptop.node_id());
    eventually("it is awake", SOON, || dormant(&laptop).is_null());
    assert_eq!(mini.json(&["status"])["plan"], plan);

    mini.stop();
    laptop.sleep(90 * MINUTE);
    eventually("it is dormant again", SOON, || laptop.log().matches(FREED).count() == 2);
    assert_eq!(answering(laptop.node), laptop.node_id(), "without a coordinator");
}

#[test]
fn under_pressure_a_model_is_freed_sooner_and_its_requests_prefer_the_rack() {
    let (mini, mut laptop) = team(&["m"]);
    laptop.script_sensors(&json!({ "has_battery": true, "pressure_percent": 95 }));
    pass_time(&mini, &laptop, 6);
    eventually("it is dormant", SOON, || dormant(&laptop) == json!(["m"]));
    assert_eq!(answering(laptop.node), mini.node_id());
    assert_eq!(dormant(&laptop), json!(["m"]));

    laptop.script_sensors(&json!({ "has_battery": true }));
    eventually("with free memory it answers again", SOON, || answering(laptop.node) == laptop.node_id());
}

#[test]
fn pins_keeps_and_rack_macs_stay_in_memory() {
    let (mini, mut laptop) = team(&["always", "m", "pinned", "timed"]);
    for (model, flag, value) in
        [("always", "--keep", "always"), ("pinned", "--pin", "laptop"), ("timed", "--keep", "86400")]
    {
        mini.json(&["model", "place", model, flag, value]);
    }
    eventually("the timed model awaits a request", SOON, || {
        mini.json(&["ps"]).as_array().unwrap().len() == 6
    });
    let request = json!({ "model": "timed", "prompt": "Hi", "max_tokens": 1 });
    assert_eq!(post_to(laptop.node, "/v1/completions", &request).0, 200);
    eventually("all are loaded", SOON, || mini.json(&["ps"]).as_array().unwrap().len() == 8);
    wait_for_reports(&mini, "laptop", 3);

    pass_time(&mini, &laptop, 40);
    eventually("the plain model is dormant", SOON, || dormant(&laptop) == json!(["m"]));
    assert_eq!((laptop.log().matches(FREED).count(), mini.log().matches(FREED).count()), (1, 0));

    mini.json(&["model", "place", "m", "--pin", "laptop"]);
    eventually("a new pin loads it", SOON, || seen(&mini, "laptop")["dormant"].is_null());

    laptop.stop();
    mini.json(&["model", "place", "m", "--pin", "none"]);
    laptop.set("POMONA_FREE_AFTER_MINUTES", "0");
    laptop.start_node("echo");
    eventually("all are loaded again", SOON, || mini.json(&["ps"]).as_array().unwrap().len() == 8);
    wait_for_reports(&mini, "laptop", 3);
    pass_time(&mini, &laptop, 200);
    assert!(dormant(&laptop).is_null(), "its owner has turned that off");
}

#[test]
fn a_dormant_model_is_updated_and_becomes_dormant_again() {
    let (mini, laptop) = team(&["m"]);
    pass_time(&mini, &laptop, 31);
    eventually("it is dormant", SOON, || dormant(&laptop) == json!(["m"]));

    pull(&mini, "m", 1);
    let digests = |machine: &Machine| machine.json(&["model", "list"])[0]["digests"].clone();
    eventually("the laptop has the new version", SOON, || digests(&laptop) == digests(&mini));
    eventually("it is dormant again", SOON, || {
        laptop.log().matches(FREED).count() >= 2 && dormant(&laptop) == json!(["m"])
    });
    assert_eq!(crate::updates::version_at(laptop.node, "m"), Some(1));
}

#[test]
fn a_job_wakes_a_model_without_room_only_where_no_other_mac_can_answer() {
    let (mini, mut laptop) = team(&["m"]);
    pass_time(&mini, &laptop, 31);
    eventually("it is dormant", SOON, || dormant(&laptop) == json!(["m"]));
    laptop.script_sensors(&json!({ "has_battery": true, "memory_available_bytes": 1 << 20 }));
    wait_for_reports(&mini, "laptop", 4);

    let client = Client { port: mini.coordinator, key: &create_key(&mini, "night", &[]) };
    client.wait_ready();
    let row = |index| json!({ "model": "m", "max_tokens": 4, "messages": [{ "role": "user", "content": format!("row {index}") }] });
    client.complete_output(&client.submit(&input((0..200).map(row))), 200);
    assert_eq!(dormant(&laptop), json!(["m"]));

    mini.json(&["fallback", "set", "batch=laptop,pause:10"]);
    client.complete_output(&client.submit(&input((0..5).map(row))), 5);
}

#[test]
fn a_dormant_models_memory_is_promised_to_no_other_until_it_is_stopped() {
    let (mini, mut laptop) = team_with(&["editor", "m"], "mlx", |_| {});
    let budget = || seen(&mini, "laptop")["capacity"]["engine"]["budget"]["kv"].as_u64();
    let before = budget().unwrap();

    pass_time(&mini, &laptop, 20);
    assert_eq!(answering(laptop.node), laptop.node_id());
    pass_time(&mini, &laptop, 40);
    eventually("it is dormant", SOON, || dormant(&laptop) == json!(["editor"]));
    wait_for_reports(&mini, "laptop", 3);
    assert_eq!(budget(), Some(before));

    let engine = laptop.engine_pid();
    send("KILL", engine);
    eventually("the next engine has loaded the other model", SOON, || {
        laptop.log().contains("engine ended")
            && seen(&mini, "laptop")["report"]["engine"]["models"]["m"].is_object()
    });
    wait_for_reports(&mini, "laptop", 3);
    assert_eq!(budget(), Some(before));

    laptop.json(&["stop", "editor"]);
    eventually("its memory is free", SOON, || budget() > Some(before));
    laptop.stop();
}

#[test]
fn a_laptop_with_an_old_version_answers_its_own_requests_and_keeps_the_rack() {
    let (mini, mut laptop) = team(&["m"]);
    laptop.script_sensors(&json!({ "has_battery": true, "on_battery": true }));
    wait_for_reports(&mini, "laptop", 3);
    pull(&mini, "m", 1);
    eventually("the rack has the new version", SOON, || {
        crate::updates::version_at(mini.node, "m") == Some(1)
    });

    // The node that answers, and the version by the length of its chat template.
    let ask = |(header, value): (&str, &str)| {
        let body = json!({ "model": "m", "max_tokens": 1, "n": 2, "messages": [{ "role": "user", "content": "Hi" }] });
        let request = agent().post(format!("http://127.0.0.1:{}{CHAT}", laptop.node)).header(header, value);
        let answer: Value = request.send_json(body).unwrap().body_mut().read_json().unwrap();
        let nodes = [0, 1].map(|choice| answer["pomona"][choice]["node"].as_str().map(str::to_owned));
        (nodes, answer["usage"]["prompt_tokens"].as_u64().map(|tokens| tokens - 2))
    };
    let (here, rack) = ([(); 2].map(|()| Some(laptop.node_id())), [(); 2].map(|()| Some(mini.node_id())));

    eventually("a request for the rack gets its version", SOON, || {
        ask(("x-pomona-pools", "rack")) == (rack.clone(), Some(1))
    });
    assert_eq!(ask(("x-pomona-class", "batch")), (rack, Some(1)));
    assert_eq!(ask(("x-pomona-class", "interactive")), (here.clone(), Some(0)));
    assert_eq!(ask(("x-app", "chat")), (here, Some(0)));
    assert!(!laptop.log().contains("copied the model"));
}

#[test]
fn a_count_keeps_the_editor_on_its_laptop_and_a_pool_names_whom_it_unloads() {
    let (mini, laptop) = team(&["m"]);
    let (_, _, notes) = mini.pomona(&["model", "place", "m", "--replicas", "1", "--pin", "mini"]);
    wait_for_reports(&mini, "laptop", 3);
    assert!(!notes.contains("laptop"), "{notes}");
    assert_eq!(answering(laptop.node), laptop.node_id());

    let (_, _, notes) = mini.pomona(&["model", "place", "m", "--pool", "rack"]);
    assert!(notes.contains("m is unloaded on laptop"), "{notes}");
    eventually("`why` has the reason", SOON, || {
        laptop.pomona(&["why"]).1.contains("not loaded here: the placement policy excludes laptop machines")
    });

    let remedy = notes.split('`').nth(1).unwrap();
    mini.json(&remedy.split(' ').skip(1).collect::<Vec<_>>());
    eventually("the remedy brings the editor back", SOON, || answering(laptop.node) == laptop.node_id());
}
