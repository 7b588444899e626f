//! Models that are missing, unfinished, refused or out of reach.

use std::fs;

use pomona_common::ModelTask;
use pomona_tests::file_server::Hub;
use pomona_tests::{Machine, SOON, eventually, post_to};
use serde_json::json;

use super::warning::View::{Dashboard, Doctor};
use super::warning::{NODES, STATUS, machine, run};

const ON_HUB: &str = "team/small";

/// A cluster of one without a model.
fn beside(hub: &Hub, configuration: &str) -> Machine {
    let mut desk = machine();
    desk.set("HF_ENDPOINT", &hub.url);
    desk.set("no_proxy", "127.0.0.1");
    desk.configure(configuration);
    desk.start_up("echo");
    STATUS.shows(&desk, "1 of 1 connected");
    desk
}

#[test]
fn missing_models_are_pulled() {
    let hub = Hub::with_model(ON_HUB);
    let mut desk = beside(&hub, &format!("[models.large]\ndraft_model = '{ON_HUB}'\n"));
    let (fresh, empty) = (STATUS.shows(&desk, "no model yet"), NODES.shows(&desk, "no model yet"));
    let draft = Doctor.shows(&desk, "runs without its draft model");
    let pull = draft.command();
    for general in [&fresh, &empty] {
        assert_eq!(general.command().replace("OWNER/MODEL", ON_HUB), pull);
    }
    draft.follow(&mut desk);
    fresh.goes(&desk);
    empty.goes(&desk);

    run(&mut desk, &format!("pomona model alias coder {ON_HUB}"));
    run(&mut desk, &format!("pomona model remove {ON_HUB} --all"));
    Dashboard.shows(&desk, "no node stores it").follow(&mut desk);
}

#[test]
fn long_inputs_are_cut_and_a_waiting_version_is_deleted() {
    let mut desk = machine();
    crate::embeddings::pull(&desk, ModelTask::Embedding);
    desk.start_up("echo");
    STATUS.shows(&desk, "ready     yes");
    let long = json!({ "model": "embedding", "input": "z".repeat(100) });
    eventually("the input is refused", SOON, || post_to(desk.node, "/v1/embeddings", &long).0 == 400);
    Doctor.shows(&desk, "refused an input").follow(&mut desk);

    let next = "embedding".parse::<pomona_common::ModelName>().unwrap().next_version();
    let folder = desk.path("node/models").join(next.as_folder());
    desk.stop();
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("config.json"), "{}").unwrap();
    let waiting = Doctor.shows(&desk, "does not serve yet");
    run(&mut desk, &waiting.commands().pop().unwrap());
    waiting.goes(&desk);
}
