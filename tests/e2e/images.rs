//! Images on real processes with the real engine, on tiny models with random weights.

mod bad_files;
mod caches;
mod endpoints;
mod golden;
mod protocol;

use pomona_tests::images::top_logprobs;
use pomona_tests::{Machine, SOON, eventually, images};
use serde_json::Value;

use crate::sleep::seen;

/// Has recurrent layers and M-RoPE, so an image changes states and all later positions.
const QWEN: &str = "qwen3_5_mlx";
/// Has sliding windows, and its images cannot be split between steps.
const GEMMA: &str = "gemma4_mlx";

/// A machine that stores these models, and computes in f32.
fn machine(models: &[&str]) -> Machine {
    let mut machine = Machine::empty();
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    machine.set("POMONA_DISK_CACHE_MIN_FREE_MIB", "0");
    for model in models {
        images::pull(&machine, model);
    }
    machine
}

/// Starts `pomona up`, and waits for its models.
fn start(machine: &mut Machine, models: &[&str]) {
    machine.start_up("mlx");
    eventually("the models are loaded", SOON, || {
        let (_, nodes, _) = machine.pomona(&["--json", "nodes"]);
        let nodes: Value = serde_json::from_str(&nodes).unwrap_or_default();
        let is_listed = |model: &str| {
            let is_at = |port| images::is_listed_with_vision(port, model).is_some();
            is_at(machine.node) && is_at(machine.coordinator)
        };
        models.iter().all(|model| has_loaded(&nodes[0], model) && is_listed(model))
    });
}

/// Starts a node that is named after its role, and waits for [`QWEN`].
fn start_node(coordinator: &Machine, node: &mut Machine, role: &str) {
    node.join(coordinator, &["token", "create", "--role", role, "--name", role]);
    node.start_node("mlx");
    eventually("the node has loaded the model", SOON, || has_loaded(&seen(coordinator, role), QWEN));
}

fn has_loaded(node: &Value, model: &str) -> bool {
    node["report"]["engine"]["models"][model].is_object()
}
