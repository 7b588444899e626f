//! A machine by itself: its state folder, its processes and its engine.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use pomona_tests::{SOON, eventually, free_port, greedy, hold_stream, post_to, send};

use super::warning::View::{Dashboard, Doctor};
use super::warning::{NODES, STATUS, machine, run};

#[test]
fn a_new_machine_gets_a_private_folder_a_port_and_a_cluster() {
    let mut desk = machine();
    let state = desk.path("Ada's state");
    fs::create_dir(&state).unwrap();
    fs::set_permissions(&state, fs::Permissions::from_mode(0o755)).unwrap();
    desk.set("POMONA_STATE", state.to_str().unwrap());
    Doctor.shows(&desk, "other users can read").follow(&mut desk);

    let _other_program = TcpListener::bind(("127.0.0.1", desk.node)).unwrap();
    let taken = Doctor.shows(&desk, "another program has");
    assert_eq!(taken.variable(), "POMONA_NODE_HTTP");
    desk.set("POMONA_NODE_HTTP", format!("127.0.0.1:{}", free_port()));
    taken.goes(&desk);

    let alone = Doctor.shows(&desk, "it serves itself only");
    let unjoined = STATUS.shows(&desk, "is in no cluster");
    assert_eq!(alone.commands()[1], unjoined.commands()[1]);
    run(&mut desk, &alone.commands()[1]);
    alone.goes(&desk);
    unjoined.goes(&desk);
}

#[test]
fn a_stopped_or_frozen_founder_starts_again() {
    let mut desk = machine();
    desk.start_up("echo");
    STATUS.shows(&desk, "1 of 1 connected");
    run(&mut desk, "pomona down");
    let stopped = Doctor.shows(&desk, "it is stopped");
    assert!(!desk.pomona(&["doctor"]).0);
    assert_eq!(STATUS.shows(&desk, "does not run").command(), stopped.command());
    stopped.follow(&mut desk);
    STATUS.shows(&desk, "1 of 1 connected");

    desk.signal_alone("STOP");
    Doctor.shows(&desk, "Pomona does not respond there").follow_all(&mut desk);
    STATUS.shows(&desk, "1 of 1 connected");
}

#[test]
fn a_founder_whose_node_was_removed_gets_a_new_one() {
    let mut desk = machine();
    desk.start_up("echo");
    STATUS.shows(&desk, "1 of 1 connected");
    let (_, advice, errors) = desk.pomona(&["node", "remove", desk.node_id().trim(), "--yes"]);
    assert!(advice.contains("`pomona doctor`") && !advice.contains("token"), "{advice}{errors}");

    let token = desk.json(&["token", "create"]);
    let (ok, _, errors) =
        desk.pomona(&["join", token["token"].as_str().unwrap(), "--coordinator", &desk.quic()]);
    assert!(!ok && errors.contains("needs no token") && !errors.contains("move the folder"), "{errors}");

    Doctor.shows(&desk, "it was removed").follow_all(&mut desk);
    STATUS.shows(&desk, "1 of 1 connected");
}

#[test]
fn a_crashing_engine_is_named_everywhere_until_it_answers() {
    let mut desk = machine();
    desk.pull_model();
    desk.start_up("echo:100");
    STATUS.shows(&desk, "ready     yes");
    // A crash during an answer keeps the verdict until one ends, however slow this machine is.
    let answer = hold_stream(desk.node, "Hi");
    for times in 1..=3 {
        send("KILL", desk.engine_pid());
        eventually("the kill is counted", SOON, || {
            desk.json(&["nodes"])[0]["report"]["engine_kills"] == times
        });
    }
    let views = [Dashboard, STATUS, NODES, Doctor];
    let warnings = views.map(|view| view.shows(&desk, "the engine keeps crashing (3 times in a row"));
    assert_eq!(warnings[0].command(), "pomona doctor");
    assert!(!desk.pomona(&["doctor"]).0);

    drop(answer);
    eventually("it answers", SOON, || post_to(desk.node, "/v1/chat/completions", &greedy("Hi", 2)).0 == 200);
    warnings.iter().for_each(|warning| warning.goes(&desk));

    let ticket = Dashboard.shows(&desk, "ticket 1 on");
    run(&mut desk, &ticket.commands().pop().unwrap());
    ticket.goes(&desk);
}
