//! `status`, `nodes`, `ps` and `doctor` through the life of a model's only node.

use pomona_tests::{MODEL, Machine, SOON, eventually};

use crate::sleep::seen;

fn output(machine: &Machine, command: &str) -> String {
    machine.pomona(&[command]).1
}

fn joined(coordinator: &Machine, role: &str, name: &str) -> Machine {
    let machine = Machine::empty();
    machine.join(coordinator, &["token", "create", "--role", role, "--name", name]);
    machine
}

#[test]
fn status_is_not_ready_while_a_pinned_model_cannot_answer() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut studio = joined(&coordinator, "rack", "studio");
    assert_eq!(seen(&coordinator, "studio")["state"], "not_started");
    let mut mini = joined(&coordinator, "rack", "mini");
    studio.pull_model();
    mini.pull_model_as("other");
    studio.start_node("echo");
    mini.start_node("echo");
    eventually("both models are loaded", SOON, || coordinator.json(&["ps"]).as_array().unwrap().len() == 2);
    let replicas = coordinator.json(&["ps"]);
    assert!(replicas[1]["node"] == "studio" && replicas[1]["model"] == MODEL, "{replicas}");

    let mut rented = joined(&coordinator, "rented", "mini-9");
    rented.start_node("echo");
    eventually("the empty node is explained", SOON, || {
        output(&coordinator, "nodes").contains("is not placed on it")
    });
    eventually("the rented Mac shows its state", SOON, || {
        output(&rented, "status").contains("mini-9 is empty")
    });
    let own = rented.json(&["status"]).to_string();
    assert!(!own.contains("studio") && !own.contains(MODEL), "{own}");

    studio.stop();
    eventually("the node is lost", SOON, || seen(&coordinator, "studio")["state"] == "lost");
    assert!(output(&coordinator, "status").contains("ready     yes"), "the model is only stored");
    let (ok, _, errors) = coordinator.pomona(&["model", "place", MODEL, "--pin", "studio"]);
    assert!(ok, "{errors}");
    let cause = format!("{MODEL} (pinned) cannot answer");
    let status = output(&coordinator, "status");
    assert!(
        status.contains(&format!("ready     no: {cause}")) && status.contains("start studio"),
        "{status}"
    );
    assert!(coordinator.pomona(&["--json", "doctor"]).1.contains(&cause));

    studio.start_node("echo");
    eventually("it is ready again", SOON, || output(&coordinator, "status").contains("ready     yes"));
}
