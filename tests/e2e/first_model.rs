//! The first start of `pomona up`: its download from a hub, README's name for the model, and the closing message.

use pomona_cluster_config::STARTER_MODEL;
use pomona_tests::file_server::Hub;
use pomona_tests::{MODEL, Machine, SOON, eventually, free_port, post_to};
use serde_json::json;

/// Starts `pomona up` with its default first model, and returns what it has printed up to the closing message.
fn start(machine: &mut Machine, hub: &str) -> String {
    let before = machine.log().len();
    machine.set("HF_ENDPOINT", hub);
    machine.set("POMONA_FIRST_MODEL", "");
    machine.set("no_proxy", "127.0.0.1");
    machine.start_up("mlx");
    let serving = format!("This Mac: http://127.0.0.1:{}/v1", machine.node);
    eventually("the start has ended", SOON, || machine.log()[before..].contains(&serving));
    machine.log()[before..].to_owned()
}

fn assert_answers_as(machine: &Machine, stored_name: &str) {
    let request =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Hello" }], "max_tokens": 1 });
    eventually("README's name is answered", SOON, || {
        let (status, answer) = post_to(machine.coordinator, "/v1/chat/completions", &request);
        status == 200 && answer["model"] == stored_name
    });
}

#[test]
fn the_first_model_arrives_after_an_unreachable_hub_and_a_cut_download() {
    let hub = Hub::with_model(STARTER_MODEL);
    let mut machine = Machine::empty();
    for (url, problem) in [
        (format!("http://127.0.0.1:{}", free_port()), "cannot reach"),
        (format!("{}/cut", hub.url), "was interrupted"),
    ] {
        let log = start(&mut machine, &url);
        let way_out = format!("`pomona model pull {STARTER_MODEL}`");
        let is_explained = |line: &str| line.contains(problem) && line.contains(&way_out);
        assert!(log.lines().any(is_explained) && log.contains("no model yet"), "{log}");
        machine.stop();
    }
    let log = start(&mut machine, &hub.url);
    assert!(log.contains(&format!("downloading {STARTER_MODEL}")), "{log}");
    assert_answers_as(&machine, STARTER_MODEL);
}

#[test]
fn the_first_model_of_an_earlier_version_is_kept() {
    let hub = Hub::with_model(STARTER_MODEL);
    let earlier = "mlx-community/SmolLM2-135M-Instruct";
    let mut machine = Machine::empty();
    machine.pull_model_as(earlier);
    start(&mut machine, &hub.url);
    assert_answers_as(&machine, earlier);
    assert_eq!(machine.json(&["model", "list"]).as_array().unwrap().len(), 1);
}
