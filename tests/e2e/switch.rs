//! Two models, and memory for one.

mod classes;
mod jobs;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use pomona_tests::{
    MODEL, Machine, SOON, StopOnDrop, agent, eventually, get_from, hold_request, model_folder, post_to,
    try_stream,
};
use serde_json::{Value, json};

use crate::coordinators::{founder, three};

const ECHO: &str = "echo:10";
const MODELS: [&str; 2] = ["a", "b"];
/// The versions' weights differ, so a real engine's answer shows which version it has.
const VERSIONS: [usize; 2] = [1, 3];
/// Gives a model of 4.2 MiB.
const WIDTH: usize = 384;
const ROOM_MIB: u64 = 6;

/// A machine that stores both models, and whose KV budget leaves room for one.
fn with_room_for_one() -> Machine {
    let mut machine = Machine::empty();
    for (model, version) in MODELS.into_iter().zip(VERSIONS) {
        let folder = machine.path(model);
        model_folder::write_wide(&folder, version, WIDTH);
        machine.json(&["pull", folder.to_str().unwrap(), "--name", model]);
    }
    machine.leave_room_for_weights(ROOM_MIB);
    machine
}

fn desk() -> Machine {
    let mut desk = with_room_for_one();
    desk.start_up(ECHO);
    eventually("one is loaded", SOON, || is_ready(&desk));
    desk
}

fn laptop(office: &Machine) -> Machine {
    let mut laptop = with_room_for_one();
    laptop.join(office, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop.start_node(ECHO);
    eventually("one is loaded", SOON, || is_ready(office));
    laptop
}

/// Whether the plan has both models, and one of them is loaded.
fn is_ready(at: &Machine) -> bool {
    let plan = at.pomona(&["plan", "show"]).1;
    plan.contains("no place") && plan.contains(" loaded ")
}

fn loaded(port: u16) -> Vec<String> {
    let listed: Value = serde_json::from_str(&get_from(port, "/api/ps").1).unwrap();
    let models = listed["models"].as_array().unwrap().iter();
    let names = models.map(|model| model["name"].as_str().unwrap());
    names.map(|name| name.trim_end_matches(":latest").to_owned()).collect()
}

fn chat(model: &str, tokens: usize) -> Value {
    json!({
        "model": model, "max_tokens": tokens, "ignore_eos": true, "stream": true,
        "messages": [{ "role": "user", "content": "Hi" }],
    })
}

#[track_caller]
fn assert_answers(port: u16, model: &str, tokens: usize) {
    let answer = try_stream(port, &chat(model, tokens)).unwrap();
    assert_eq!((answer.error, answer.text.len()), (None, tokens), "{model}");
    assert!(model_folder::is_unbroken(&answer.text), "{}", answer.text);
}

#[track_caller]
fn assert_refused(port: u16, model: &str, part: &str) {
    let refusal = try_stream(port, &chat(model, 2)).unwrap_err();
    assert!(refusal.starts_with("503") && refusal.contains(part), "{refusal}");
}

fn unload(port: u16, model: &str) -> (u16, Value) {
    post_to(port, "/api/generate", &json!({ "model": model, "keep_alive": 0, "stream": false }))
}

#[test]
fn a_pull_to_a_mac_without_room_is_refused_and_a_pin_evicts() {
    let mut office = Machine::empty();
    let folder = office.path("c");
    model_folder::write_wide(&folder, 5, WIDTH);
    office.json(&["pull", folder.to_str().unwrap(), "--name", "c"]);
    office.start_up(ECHO);
    let mut mini = with_room_for_one();
    mini.join(&office, &["token", "create", "--role", "rack", "--name", "mini"]);
    mini.start_node(ECHO);
    let has_loaded =
        |model| crate::sleep::seen(&office, "mini")["report"]["engine"]["models"][model].is_object();
    eventually("one is loaded", SOON, || has_loaded("a"));

    let (ok, out, errors) = office.pomona(&["pull", "c", "--node", "mini"]);
    assert!(!ok && format!("{out}{errors}").contains("room for"), "{out}{errors}");
    assert!(has_loaded("a") && !mini.path("node/models/c").exists());

    office.json(&["model", "place", "c", "--pin", "mini"]);
    eventually("the pinned model has replaced the unused one", SOON, || has_loaded("c") && !has_loaded("a"));
}

#[test]
fn twenty_alternating_requests_are_all_answered() {
    let desk = desk();
    let ports = [desk.node, desk.node, desk.coordinator].into_iter().cycle();
    for (model, port) in MODELS.repeat(10).into_iter().zip(ports) {
        assert_answers(port, model, 2);
        assert_eq!(loaded(desk.node), [model]);
    }
    eventually("both count as available", SOON, || desk.json(&["status"])["not_ready"] == json!([]));
}

#[test]
fn a_real_engine_answers_alternating_requests_with_the_right_weights() {
    let mut desk = with_room_for_one();
    desk.start_up("mlx");
    eventually("one is loaded", SOON, || is_ready(&desk));
    for (model, version) in MODELS.into_iter().zip(VERSIONS).cycle().take(20) {
        let mut greedy = chat(model, 2);
        greedy["temperature"] = 0.into();
        let answer = try_stream(desk.node, &greedy).unwrap();
        assert_eq!(answer.text, model_folder::favourite(version).to_string().repeat(2), "{model}");
        assert_eq!(loaded(desk.node), [model]);
    }
}

#[test]
fn two_clients_that_keep_asking_take_turns() {
    let desk = desk();
    let loads = || desk.log().matches("model loaded").count();
    let is_over = AtomicBool::new(false);
    let answers = [AtomicUsize::new(0), AtomicUsize::new(0)];
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        // Two streams for each model overlap, so that neither is ever idle.
        for (index, tokens) in [(0, 30), (0, 47), (1, 30), (1, 47)] {
            let (desk, is_over, count) = (&desk, &is_over, &answers[index]);
            scope.spawn(move || {
                while !is_over.load(Ordering::Relaxed) {
                    assert_answers(desk.node, MODELS[index], tokens);
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        eventually("each has had a turn, and one a second", SOON, || {
            loads() >= 3 && answers.iter().all(|count| count.load(Ordering::Relaxed) >= 4)
        });
    });
    let log = desk.log();
    assert!(!log.contains("continues on another target"), "an answer was cut off: {log}");
}

#[test]
fn a_laptops_model_gives_way_to_its_owner_unless_it_is_pinned() {
    let office = founder();
    let laptop = laptop(&office);
    assert_answers(laptop.node, "a", 2);
    assert_refused(office.coordinator, "b", "laptop is a laptop");
    assert_answers(laptop.node, "b", 2);

    eventually("the switch is reported", SOON, || loaded(office.coordinator) == ["b"]);
    office.json(&["model", "place", "b", "--pin", "laptop"]);
    assert_refused(laptop.node, "a", "`b` is pinned or kept on laptop");
    let not_ready = office.json(&["status"])["not_ready"].to_string();
    assert!(not_ready.contains("a (in demand) cannot answer"), "{not_ready}");
    eventually("the laptop has saved the pin", SOON, || is_kept(&laptop, "b"));
    let (status, refusal) = unload(laptop.node, "b");
    assert!(status == 400 && refusal.to_string().contains("`pomona stop b`"), "{refusal}");
    drop(office);
    eventually("the pin holds without a coordinator", SOON, || {
        try_stream(laptop.node, &chat("a", 2)).unwrap_err().contains("does not fit")
    });
    assert_eq!(loaded(laptop.node), ["b"]);
}

fn is_kept(node: &Machine, model: &str) -> bool {
    let saved = std::fs::read(node.path("node/told.json")).unwrap_or_default();
    serde_json::from_slice::<Value>(&saved).is_ok_and(|saved| saved["kept"] == json!([model]))
}

#[test]
fn keep_alive_zero_unloads_for_direct_clients_once_the_answers_have_ended() {
    let desk = desk();
    for port in [desk.node, desk.coordinator] {
        assert_answers(port, "a", 2);
        eventually("it is listed", SOON, || loaded(port) == ["a"]);
        for header in ["x-forwarded-for", "forwarded", "via", "x-real-ip"] {
            let request = agent().post(format!("http://127.0.0.1:{port}/api/chat"));
            let body = json!({ "model": "a", "keep_alive": "0s" });
            let response = request.header(header, "127.0.0.1").send_json(body).unwrap();
            assert_eq!(response.status(), 200, "{header}");
            assert_eq!(loaded(desk.node), ["a"], "{header}");
        }
        assert!(!desk.pomona(&["plan", "explain", "a"]).1.contains("stopped"));
        let (status, answer) = unload(port, "a");
        assert_eq!((status, &answer["done_reason"]), (200, &json!("unload")));
        eventually("it is unloaded", SOON, || !loaded(desk.node).contains(&"a".to_owned()));
        eventually("the other one takes its place", SOON, || loaded(port) == ["b"]);
    }

    let answer = hold_request(desk.node, chat("b", 8000));
    assert_eq!(unload(desk.node, "b").0, 200);
    assert_eq!(loaded(desk.node), ["b"]);
    assert!(!desk.log().contains("continues on another target"));
    drop(answer);
    eventually("it is unloaded after the answer", SOON, || loaded(desk.node).is_empty());
}

#[test]
fn keep_alive_zero_unloads_on_a_node_outside_any_cluster() {
    let mut machine = Machine::empty();
    machine.pull_model();
    machine.start_node("echo:1");
    eventually("it answers", SOON, || try_stream(machine.node, &chat(MODEL, 2)).is_ok());
    let (status, answer) = unload(machine.node, MODEL);
    assert_eq!(status, 200, "{answer}");
    eventually("it is unloaded", SOON, || loaded(machine.node).is_empty());
    assert_answers(machine.node, MODEL, 2);
}

#[test]
fn own_requests_need_no_majority() {
    let [first, mut second, mut third] = three();
    let laptop = laptop(&first);
    assert_answers(laptop.node, "a", 2);
    laptop.json(&["stop", "a"]);
    eventually("the other one takes its place", SOON, || loaded(laptop.node) == ["b"]);
    second.kill();
    third.kill();

    for model in ["a", "b", "a"] {
        assert_answers(laptop.node, model, 2);
        assert_eq!(loaded(laptop.node), [model]);
    }
    assert_eq!(unload(laptop.node, "a").0, 200);
    eventually("it is unloaded", SOON, || loaded(laptop.node).is_empty());

    second.start_coordinator();
    eventually("a commit succeeds", SOON, || first.pomona(&["knobs", "set", "batch.window_ms=60"]).0);
    eventually("the plan counts again", SOON, || loaded(laptop.node) == ["b"]);
}
