//! The page in headless Chromium, on real processes. `dashboard/main.py` drives it.

use std::collections::BTreeMap;

use pomona_rig::sensors;
use pomona_tests::file_server::Hub;
use pomona_tests::{Machine, ModelWeights, SOON, eventually, images, installed, programs, root};
use serde_json::json;

use crate::families;
use crate::offload::is_loaded;

#[test]
#[ignore = "needs Chromium"]
fn page_shows_cluster_state_and_rejects_unauthorised_access() {
    let [browser, packages] = ["POMONA_TEST_BROWSER", "POMONA_TEST_PLAYWRIGHT"].map(installed);
    let hub = Hub::with_model("team/pulled");
    hub.add_markup();
    let coordinator = start_coordinator(&hub);
    let [laptop, _rack] = [("laptop-4", "laptop", 14), ("mini-7", "rack", 31)]
        .map(|(name, role, watts)| echo_node(&coordinator, &hub, name, role, watts));
    let [newcomer, first] = [(); 2].map(|()| {
        let mut machine = with_hub(&hub);
        machine.set("POMONA_ENGINE", "none");
        machine
    });
    let empty = start_coordinator(&hub);
    let scripted = scripted_node();
    let vision = vision_node();
    let setup = json!({
        "browser": browser,
        "pomona": programs().join("pomona"),
        "readings": coordinator.path("laptop-4"),
        "coordinator": variables(&coordinator),
        "laptop": variables(&laptop),
        "newcomer": variables(&newcomer),
        "empty": variables(&empty),
        "first": variables(&first),
        "scripted": variables(&scripted),
        "vision": variables(&vision),
    });
    let mut driver = pomona_tests::python(&packages);
    driver
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .arg(root().join("tests/e2e/dashboard/main.py"))
        .arg(setup.to_string());
    assert!(driver.status().unwrap().success());
}

fn with_hub(hub: &Hub) -> Machine {
    let mut machine = Machine::empty();
    machine.set("HF_ENDPOINT", &hub.url);
    machine.set("no_proxy", "127.0.0.1");
    machine
}

fn start_coordinator(hub: &Hub) -> Machine {
    let mut coordinator = with_hub(hub);
    coordinator.start_coordinator();
    eventually("it leads", SOON, || crate::coordinators::leads(&coordinator));
    coordinator
}

/// The node's readings come from a file of its name on the coordinator's machine.
fn echo_node(coordinator: &Machine, hub: &Hub, name: &str, role: &str, watts: u16) -> Machine {
    let script = coordinator.path(name);
    sensors::write_watts(&script, watts);
    let mut machine = with_hub(hub);
    // The page's steps count tokens, and its pictures show the model's size.
    machine.pull_model_with(ModelWeights::Real);
    machine.join(coordinator, &["token", "create", "--role", role, "--name", name]);
    machine.configure(&format!("[probe]\nscript = {script:?}\n"));
    machine.start_node("echo:20");
    eventually("it answers", SOON, || is_loaded(coordinator, name));
    machine
}

/// Answers with the Markdown of `chat_script.json`.
fn scripted_node() -> Machine {
    let mut machine = families::with_models(&["qwen3"]);
    let script = root().join("tests/e2e/dashboard/chat_script.json");
    let engine = programs().join("scripted-engine");
    machine.set("POMONA_NODE_NAME", "mini-1");
    machine.set("POMONA_TEST_SCRIPT", script.to_string_lossy());
    machine.set("POMONA_ENGINE_PROGRAM", engine.to_string_lossy());
    families::serve(&mut machine, "mlx", &["qwen3"]);
    machine
}

/// Runs a tiny vision model on the real engine.
fn vision_node() -> Machine {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    images::pull(&machine, "qwen3_5_mlx");
    families::serve(&mut machine, "mlx", &["qwen3_5_mlx"]);
    machine
}

fn variables(machine: &Machine) -> BTreeMap<String, String> {
    let command = machine.command(&[]);
    let set =
        command.get_envs().filter_map(|(name, value)| Some((name.to_str()?.into(), value?.to_str()?.into())));
    set.collect()
}
