//! A node through its life in a cluster. Its name needs quotes in a shell.

use std::fs;

use pomona_tests::{MODEL, Machine, model_folder};

use super::warning::View::{Dashboard, Doctor};
use super::warning::{NODES, STATUS, join_by, machine, run};

const NAME: &str = "Ada's mini";

fn coordinator(configuration: &str) -> Machine {
    let mut desk = machine();
    desk.configure(configuration);
    desk.start_coordinator();
    STATUS.shows(&desk, "coordinator 1 leads");
    desk
}

fn joined(desk: &Machine, role: &str) -> Machine {
    let mini = machine();
    mini.join(desk, &["token", "create", "--role", role, "--name", NAME]);
    mini
}

fn serving(desk: &Machine, role: &str) -> Machine {
    let mut mini = joined(desk, role);
    mini.pull_model();
    mini.start_node("echo");
    STATUS.shows(desk, "ready     yes");
    mini
}

#[test]
fn a_new_node_is_approved_and_started() {
    let mut desk = coordinator("[security]\napprove = 'manual'\n");
    let mut mini = joined(&desk, "rack");
    let waiting = Doctor.shows(&mini, "awaits approval");
    Dashboard.shows(&desk, "awaits approval").follow(&mut desk);
    waiting.goes(&mini);

    let unstarted = Dashboard.shows(&desk, "never connected");
    run(&mut mini, &unstarted.command());
    unstarted.goes(&desk);

    let second = machine();
    second.join(&desk, &["token", "create"]);
    let waiting = Doctor.shows(&second, "awaits approval");
    run(&mut desk, &waiting.command());
    waiting.goes(&second);
}

#[test]
fn a_stopped_or_lost_node_starts_again() {
    let mut desk = coordinator("");
    let mut mini = serving(&desk, "rack");
    desk.json(&["model", "place", MODEL, "--pin", NAME]);
    run(&mut mini, "pomona down");
    let stopped = format!("{NAME} is stopped");
    let warnings = [Dashboard, STATUS, Doctor].map(|view| view.shows(&desk, &stopped));
    let held = STATUS.shows(&desk, "holds it and is not connected");
    NODES.shows(&desk, " stopped ");
    assert_eq!(crate::sleep::seen(&desk, NAME)["state"], "lost");
    run(&mut mini, &warnings[0].command());
    warnings.iter().for_each(|warning| warning.goes(&desk));
    held.goes(&desk);

    mini.kill();
    let lost = Dashboard.shows(&desk, &format!("{NAME} is lost"));
    assert_eq!(lost.command(), "pomona doctor");
    let here = Doctor.shows(&mini, "Pomona is stopped on this machine");
    assert!(!mini.pomona(&["doctor"]).0);
    assert_eq!(STATUS.shows(&mini, "does not run").command(), here.command());
    here.follow(&mut mini);
    lost.goes(&desk);

    desk.json(&["node", "cordon", NAME]);
    NODES.shows(&desk, "it gets no new models").follow(&mut desk);
}

#[test]
fn a_removed_or_damaged_node_joins_again_or_leaves() {
    let mut desk = coordinator("");
    let mut mini = serving(&desk, "rack");
    desk.json(&["node", "remove", NAME, "--yes"]);
    let removed = Doctor.shows(&mini, "was removed from the cluster");
    let refused = STATUS.shows(&mini, "no longer in the cluster");
    let (_, findings, _) = mini.pomona(&["doctor"]);
    assert!(!findings.contains("firewall") && !findings.contains("by itself"), "{findings}");
    assert_eq!(refused.command(), removed.command());
    join_by(&mut desk, &removed.command(), &mut mini);
    STATUS.shows(&mini, "1 of 1 connected");
    removed.goes(&mini);

    mini.stop();
    for file in fs::read_dir(mini.path("node/membership")).unwrap() {
        fs::write(file.unwrap().path(), "damaged").unwrap();
    }
    let damaged = Doctor.shows(&mini, "its membership is damaged");
    run(&mut mini, &damaged.commands()[0]);
    join_by(&mut desk, &damaged.commands()[1], &mut mini);
    STATUS.shows(&mini, "1 of 1 connected");
    damaged.goes(&mini);

    desk.json(&["node", "remove", mini.node_id().trim(), "--yes"]);
    let removed = Doctor.shows(&mini, "was removed from the cluster");
    run(&mut mini, &removed.commands()[1]);
    removed.goes(&mini);
}

#[test]
fn a_rented_node_gets_a_lease_and_a_model_and_gives_up_a_name() {
    let mut desk = coordinator("");
    let mut rented = joined(&desk, "rented");
    rented.start_node("echo");
    let mut studio = machine();
    studio.pull_model();
    studio.join(&desk, &["token", "create", "--role", "rack"]);
    studio.start_node("echo");
    STATUS.shows(&desk, "ready     yes");
    STATUS.shows(&desk, "2 of 2 connected");
    desk.json(&["node", "lease", NAME, "--hours", "1"]);
    Dashboard.shows(&desk, "the lease of").follow(&mut desk);

    desk.json(&["model", "place", MODEL, "--replicas", "1"]);
    NODES.shows(&desk, "needs no further replica").follow(&mut desk);

    desk.json(&["model", "alias", "coder", MODEL]);
    let folder = tempfile::tempdir().unwrap();
    model_folder::write(folder.path(), 0);
    rented.pomona(&["model", "pull", "--name", "coder", folder.path().to_str().unwrap()]);
    Doctor.shows(&rented, "stays on this machine").follow(&mut rented);
}
