//! A scripted machine decides by its script, whatever machine runs the test.

use pomona_rig::sensors;
use pomona_tests::{Machine, SOON, eventually, get_from, model_folder, post_to};
use serde_json::{Value, json};

const MODEL: &str = "tiny";

/// A running machine with a tiny model, and these changes of the calm readings.
fn started(changes: &Value, engine: &str) -> Machine {
    let mut machine = Machine::empty();
    machine.script_sensors(changes);
    // A GPU's limit is the host's, and may be below the scripted memory.
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    let folder = machine.path(MODEL);
    model_folder::write(&folder, 1);
    machine.json(&["pull", folder.to_str().unwrap(), "--name", MODEL]);

    machine.start_up(engine);
    eventually("the model is loaded", SOON, || get_from(machine.coordinator, "/v1/ready").0 == 200);
    machine
}

fn own_node(machine: &Machine) -> Value {
    machine.json(&["nodes"])[0].take()
}

fn ask_as_batch(machine: &Machine) -> (u16, Value) {
    let body = json!({ "model": MODEL, "max_tokens": 2, "messages": [{ "role": "user", "content": "Hi" }] });
    post_to(machine.node, "/batch/v1/chat/completions", &body)
}

#[test]
fn a_laptops_budget_and_heat_come_from_its_script() {
    let mut laptop = started(&json!({ "has_battery": true }), "echo");
    assert_eq!(own_node(&laptop)["role"], "laptop");

    for (chip, budget_watts) in
        [("Apple M1 (Virtual)", 14.0), (sensors::LARGE_CHIP, 45.0), ("Apple M4", 14.0)]
    {
        laptop.script_sensors(&json!({ "has_battery": true, "chip": chip }));
        eventually("the budget is the chip's", SOON, || {
            let node = own_node(&laptop);
            node["report"]["machine"]["chip"] == chip && node["comfort_watts"] == budget_watts
        });
    }
    eventually("the cool laptop does batch work", SOON, || ask_as_batch(&laptop).0 == 200);

    laptop.script_sensors(&json!({ "has_battery": true, "thermal": "serious" }));
    eventually("the hot laptop sheds it", SOON, || laptop.pomona(&["why"]).1.contains("serious"));
}

#[test]
fn the_kv_budget_comes_from_the_scripted_memory() {
    let kv_budget = |memory_gib: u64| {
        let bytes = memory_gib << 30;
        let machine =
            started(&json!({ "memory_total_bytes": bytes, "memory_available_bytes": bytes }), "mlx");
        let mut budget = None;
        eventually("the engine reports its budget", SOON, || {
            let engine = own_node(&machine)["capacity"]["engine"].take();
            budget = engine["budget"]["kv"].as_u64().filter(|_| engine["contexts"][MODEL].is_u64());
            budget.is_some()
        });
        budget.unwrap()
    };

    let (small, large) = (kv_budget(6), kv_budget(8));

    assert!(small < large && large < 8 << 30, "{small} and {large}");
}
