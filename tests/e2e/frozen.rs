//! Commands while the coordinator's process is stopped.

use std::time::{Duration, Instant};

use pomona_tests::{MODEL, Machine, SOON, eventually, is_full_run};

/// A full run has the machine to itself. Otherwise it is enough that a command ends.
const PROMISED: Duration = Duration::from_secs(10);

/// One call, several calls, a change, a slow route and a stream.
const ANYWHERE: [&[&str]; 7] = [
    &["--json", "status"],
    &["doctor"],
    &["plan", "show"],
    &["key", "create", "late"],
    &["node", "drain", "laptop"],
    &["report"],
    &["gates", "watch"],
];

#[test]
fn commands_time_out_and_name_a_frozen_coordinator() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut laptop = Machine::empty();
    laptop.join(&coordinator, &["token", "create", "--name", "laptop"]);
    laptop.start_node("echo");
    eventually("the node reaches it", SOON, || laptop.pomona(&["plan", "show"]).0);

    let chat: &[&str] = &["chat", "--model", MODEL, "Hi"];
    let machines = [&coordinator, &laptop].into_iter();
    let commands = machines.flat_map(|machine| ANYWHERE.map(|arguments| (machine, arguments)));
    coordinator.signal_alone("STOP");
    let outcomes: Vec<_> = std::thread::scope(|scope| {
        let start = |(machine, arguments)| scope.spawn(move || (arguments, run(machine, arguments)));
        let running: Vec<_> = commands.chain([(&coordinator, chat)]).map(start).collect();
        running.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    coordinator.signal_alone("CONT");

    for (arguments, (took, succeeded, output)) in outcomes {
        let said = format!("{arguments:?} after {took:?}: {output}");
        assert!(took < if is_full_run() { PROMISED } else { SOON }, "{said}");
        let names_cause = ["does not respond", "no coordinator responds", "frozen"]
            .iter()
            .any(|cause| output.contains(cause));
        assert!(names_cause && output.contains("coordinator"), "{said}");
        assert!(!succeeded, "{said}");
    }
    eventually("it resumes", SOON, || coordinator.pomona(&["key", "list"]).0);
    assert_eq!(coordinator.json(&["key", "list"]), serde_json::json!([]));

    coordinator.signal_alone("STOP");
    let (_, has_stopped, output) = run(&coordinator, &["down"]);
    assert!(has_stopped, "{output}");
    eventually("it has stopped", SOON, || coordinator.has_ended_well());
}

/// Returns a command's duration, success and output. Kills one that hangs.
fn run(machine: &Machine, arguments: &[&str]) -> (Duration, bool, String) {
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut command = machine.command(arguments);
    command.stdin(std::process::Stdio::null());
    command.stdout(log.as_file().try_clone().unwrap());
    command.stderr(log.as_file().try_clone().unwrap());
    let (began, mut child) = (Instant::now(), command.spawn().unwrap());
    while child.try_wait().unwrap().is_none() && began.elapsed() < SOON {
        std::thread::sleep(Duration::from_millis(50));
    }
    let took = began.elapsed();
    let _ = child.kill();
    let succeeded = child.wait().unwrap().success();
    (took, succeeded, std::fs::read_to_string(log.path()).unwrap())
}
