//! A released planner has replaced a model for a job. The cluster is updated during the job, and that model returns.

use std::path::Path;

use pomona_tests::batches::{Client, has_ended, input, succeeded};
use pomona_tests::{Machine, eventually, greedy, model_folder, programs};
use serde_json::json;

use crate::former::{SOON, found, holders, join};

/// The last release whose planner reads the replaced models from a replica's reason.
pub(crate) const RELEASE: &str = "2648d6a3";
/// The first by name is loaded at the start.
const MODELS: [&str; 2] = ["a-chat", "b-bulk"];
/// Gives a model of 4.2 MiB.
const WIDTH: usize = 384;
const ROOM_MIB: u64 = 6;
const LINES: usize = 2000;
/// A line takes two seconds, whatever the machine's speed.
const SLOW_ENGINE: &str = "echo:500";

pub(crate) fn returns_after_the_update(released: &Path) {
    let [chat, bulk] = MODELS;
    let (mut coordinator, mut mini) = (Machine::empty(), with_room_for_one());
    coordinator.install(released.to_owned());
    mini.install(released.to_owned());
    for (version, model) in MODELS.into_iter().enumerate() {
        let folder = mini.path(model);
        model_folder::write_wide(&folder, version, WIDTH);
        mini.json(&["pull", folder.to_str().expect("a path"), "--name", model]);
    }
    found(std::slice::from_mut(&mut coordinator), |_| Vec::new());
    join(&coordinator, &mini, "rack", Some(&coordinator.quic()));
    mini.start_node(SLOW_ENGINE);
    eventually("the chat model is loaded", SOON, || holders(&coordinator, chat) == 1);

    let client = Client { port: coordinator.coordinator, key: "none" };
    client.wait_ready();
    let mut line = greedy("Hi", 4);
    line["model"] = bulk.into();
    let job = client.submit(&input(std::iter::repeat_n(line, LINES)));
    client.wait_for(&job, |job| succeeded(job) > 0);
    let (_, plan, _) = coordinator.pomona(&["plan", "show"]);
    assert!(plan.contains(&format!("in place of `{chat}`")), "{plan}");

    coordinator.stop();
    coordinator.install(programs());
    coordinator.start_coordinator();
    client.wait_ready();
    let before = succeeded(&client.batch(&job));
    assert!(!has_ended(&client.wait_for(&job, |job| succeeded(job) > before)));
    assert_eq!(holders(&coordinator, chat), 0, "the job keeps its only Mac");
    let (_, later_plan, _) = coordinator.pomona(&["plan", "show"]);
    assert_eq!(later_plan.lines().next(), plan.lines().next(), "the update changes no plan");

    mini.stop();
    mini.install(programs());
    mini.start_node("echo");
    client.complete_output(&job, LINES);
    eventually("the chat model returns", SOON, || holders(&coordinator, chat) == 1);
}

fn with_room_for_one() -> Machine {
    let mut machine = Machine::empty();
    // A released program would otherwise read the host's memory.
    machine.script_sensors(&json!({}));
    machine.leave_room_for_weights(ROOM_MIB);
    machine
}
