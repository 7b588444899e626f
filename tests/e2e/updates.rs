//! A pull of a changed model updates it across the cluster, and no request fails meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pomona_common::ModelTask;
use pomona_rig::sensors;
use pomona_tests::model_folder::{self, favourite};
use pomona_tests::{Machine, SOON, StopOnDrop, encoder_folder, eventually, hold_request, post_to};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";

fn chat(model: &str, max_tokens: u32) -> Value {
    let messages = json!([{ "role": "user", "content": "Hi" }]);
    json!({ "model": model, "messages": messages, "max_tokens": max_tokens, "temperature": 0 })
}

fn pull_source(machine: &Machine) -> (bool, String) {
    let source = machine.path("source");
    let (ok, _, errors) = machine.pomona(&["pull", source.to_str().unwrap(), "--name", "m"]);
    (ok, errors)
}

fn pull(machine: &Machine, version: usize) -> (bool, String) {
    model_folder::write(&machine.path("source"), version);
    pull_source(machine)
}

#[track_caller]
fn update(machine: &Machine, version: usize) {
    let (ok, errors) = pull(machine, version);
    assert!(ok, "{errors}\n{}", machine.log());
}

/// The version that answers at a port, by the length of its chat template.
pub(crate) fn version_at(port: u16, model: &str) -> Option<u64> {
    std::net::TcpStream::connect(("127.0.0.1", port)).ok()?;
    let (_, body) = post_to(port, CHAT, &chat(model, 1));
    Some(body["usage"]["prompt_tokens"].as_u64()? - 2)
}

fn digests(machine: &Machine) -> Value {
    machine.json(&["model", "list"])[0]["digests"].clone()
}

/// Runs `work` while every port is asked again and again, and returns the answers, which all have to succeed.
fn under_requests(ports: &[u16], work: impl FnOnce()) -> Vec<String> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let mut answers = Vec::new();
            while !is_done.load(Ordering::Relaxed) {
                for port in ports {
                    let (status, body) = post_to(*port, CHAT, &chat("m", 8));
                    assert_eq!(status, 200, "{body}");
                    answers.push(body["choices"][0]["message"]["content"].as_str().unwrap().to_owned());
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            answers
        });
        let stop = StopOnDrop(&is_done);
        work();
        drop(stop);
        asking.join().unwrap()
    })
}

#[test]
fn an_update_keeps_policy_aliases_and_running_answers_and_reaches_a_machine_that_was_away() {
    let (mut studio, mut air) = (Machine::empty(), Machine::empty());
    update(&studio, 0);
    studio.start_up("echo:20");
    eventually("it answers", SOON, || version_at(studio.coordinator, "m") == Some(0));
    air.join(&studio, &["token", "create", "--name", "air"]);
    update(&air, 0);
    air.start_node("echo:20");
    assert!(studio.pomona(&["model", "alias", "gpt-*", "m"]).0);
    assert!(studio.pomona(&["model", "place", "m", "--keep", "always"]).0);
    eventually("the laptop knows the team", SOON, || version_at(air.node, "gpt-5") == Some(0));
    let (policy, before) = (studio.json(&["plan", "explain", "m"])["policy"].clone(), digests(&air));

    let (ok, errors) = pull(&air, 1);
    assert!(!ok && errors.contains("nothing was changed"), "{errors}");
    assert_eq!(digests(&air), before);

    let ports = [studio.coordinator, studio.node, air.node];
    // At 20 ms a token it outlasts the test.
    let running = hold_request(studio.coordinator, chat("m", 8000));
    under_requests(&ports, || {
        update(&studio, 1);
        eventually("all have it", SOON, || ports.iter().all(|port| version_at(*port, "gpt-5") == Some(1)));
    });
    assert_eq!(studio.json(&["plan", "explain", "m"])["policy"], policy);
    assert_eq!(crate::pulls::audited(&studio, "model.update").len(), 1);
    let is_running = || {
        studio
            .json(&["nodes"])
            .as_array()
            .unwrap()
            .iter()
            .any(|node| node["report"]["engine"]["models"]["m"]["running"] == 1)
    };
    // Longer than an idle old version stays loaded.
    std::thread::sleep(Duration::from_secs(6));
    eventually("the old version still answers", SOON, is_running);
    drop(running);

    air.stop();
    update(&studio, 3);
    studio.stop();
    update(&studio, 4);
    studio.start_up("echo:20");
    air.start_node("echo:20");
    eventually("the offline pull reaches both", SOON, || {
        ports.iter().all(|port| version_at(*port, "m") == Some(4)) && digests(&air) == digests(&studio)
    });
}

#[test]
fn a_new_model_answers_when_its_pull_returns() {
    let mut studio = Machine::empty();
    update(&studio, 0);
    studio.start_up("echo");
    eventually("it answers", SOON, || version_at(studio.coordinator, "m") == Some(0));
    assert!(studio.pomona(&["model", "alias", "new-*", "m"]).0);
    let source = studio.path("source");
    model_folder::write(&source, 1);
    let began = Instant::now();
    studio.json(&["pull", source.to_str().unwrap(), "--name", "new-1"]);
    // On a stalled machine the pull gives up its wait.
    if began.elapsed() >= Duration::from_secs(10) {
        eventually("it answers late", SOON, || version_at(studio.coordinator, "new-1") == Some(1));
    }
    for port in [studio.coordinator, studio.node] {
        assert_eq!(version_at(port, "new-1"), Some(1), "{}", studio.log());
    }
}

#[test]
fn a_rented_machine_cannot_pull_under_the_name_of_a_team_model_that_it_lacks() {
    let mut studio = Machine::empty();
    update(&studio, 0);
    studio.start_up("echo");
    eventually("it answers", SOON, || version_at(studio.coordinator, "m") == Some(0));
    // In demand, it would be copied to the rented machine.
    let own_machines = ["model", "place", "m", "--pool", "laptop", "--pool", "rack"];
    assert!(studio.pomona(&own_machines).0);
    let before = digests(&studio);
    let mut rented = Machine::empty();
    rented.join(&studio, &["token", "create", "--role", "rented"]);
    rented.start_node("echo");
    eventually("it has saved the team's models", SOON, || {
        let saved = std::fs::read_to_string(rented.path("node/told.json")).unwrap_or_default();
        let saved: Value = serde_json::from_str(&saved).unwrap_or_default();
        saved["catalogue"][0]["name"] == "m"
    });
    assert_eq!(rented.json(&["status"])["models"], json!([]));

    let (ok, errors) = pull(&rented, 1);
    assert!(!ok && errors.contains("only an operator updates"), "{errors}");
    assert!(!rented.path("node/models/m").exists());
    assert_eq!(rented.json(&["model", "list"]), json!([]));
    assert_eq!(digests(&studio), before);
    assert_eq!(version_at(studio.coordinator, "m"), Some(0));
}

#[test]
fn a_real_engine_changes_weights_with_and_without_memory_for_both_and_keeps_them_if_the_new_ones_fail() {
    let mut mini = Machine::empty();
    mini.script_sensors(&json!({}));
    // The engine refuses this setting for an embedding model, but only when it loads one.
    mini.configure("[models.m]\nkv_bits = 8\n");
    update(&mini, 0);
    mini.start_up("mlx");
    eventually("it answers", SOON, || version_at(mini.coordinator, "m") == Some(0));
    let ports = [mini.coordinator, mini.node];
    let answer_of = |version| favourite(version).to_string().repeat(8);
    let answer = || post_to(mini.node, CHAT, &chat("m", 8)).1["choices"][0]["message"]["content"].clone();

    for (old, new, available) in [(0, 1, 8_u64 << 30), (1, 3, 1)] {
        sensors::write(&mini.path("readings.json"), &json!({ "memory_available_bytes": available }));
        eventually("the reading arrives", SOON, || {
            mini.json(&["nodes"])[0]["report"]["machine"]["memory_available"]
                .to_string()
                .contains(&available.to_string())
        });
        let answers = under_requests(&ports, || {
            std::fs::remove_dir_all(mini.path("source")).unwrap();
            encoder_folder::write(&mini.path("source"), ModelTask::Embedding);
            let (ok, errors) = pull_source(&mini);
            assert!(
                !ok && errors.contains("old version keeps serving") && errors.contains("kv_bits"),
                "{errors}"
            );
            assert_eq!(answer(), answer_of(old));
            std::fs::remove_dir_all(mini.path("source")).unwrap();
            // This one loads, and computes NaN.
            model_folder::write(&mini.path("source"), new);
            let weights = mini.path("source/model.safetensors");
            let bytes = std::fs::read(&weights).unwrap();
            std::fs::write(weights, [&bytes[..bytes.len() - 4], &f32::NAN.to_le_bytes()].concat()).unwrap();
            let (ok, errors) = pull_source(&mini);
            assert!(!ok && errors.contains("its first request failed"), "{errors}");
            assert_eq!(answer(), answer_of(old));
            update(&mini, new);
            assert_eq!(answer(), answer_of(new));
        });
        assert!(answers.iter().all(|text| *text == answer_of(old) || *text == answer_of(new)), "{answers:?}");
    }
    let log = mini.log();
    assert!(log.contains("is_alone=true") && log.contains("is_alone=false"), "{log}");
}

#[test]
fn a_broken_template_replaces_no_version_that_can_chat_and_a_first_pull_warns() {
    let mut studio = Machine::empty();
    let pull_with = |studio: &Machine, template: &str| {
        model_folder::write(&studio.path("source"), 0);
        std::fs::write(studio.path("source/chat_template.jinja"), template).unwrap();
        pull_source(studio)
    };
    let typo = "{% for m in messages %}{{ m.content }}{% end for %}";

    // Neither version can chat, so the second is no worse.
    for template in [typo.to_owned(), format!("v{typo}")] {
        let (ok, errors) = pull_with(&studio, &template);
        assert!(ok && errors.contains("chats with m will fail"), "{errors}");
    }
    let (ok, errors) = pull(&studio, 1);
    assert!(ok && !errors.contains("template"), "{errors}");
    studio.start_up("echo");
    eventually("it answers", SOON, || version_at(studio.coordinator, "m") == Some(1));

    for template in [typo, "{{ messages[0].contnt }}", "{{ messages | no_such_filter }}", ""] {
        let (ok, errors) = pull_with(&studio, template);
        assert!(!ok && errors.contains("only its old version can chat"), "{template}: {errors}");
        assert_eq!(version_at(studio.coordinator, "m"), Some(1));
    }
}
