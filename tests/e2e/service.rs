//! Installing services, with stand-ins for the system's commands, and the doctor.

use std::fs;
use std::path::Path;
use std::process::Command;

use pomona_tests::macos::Mac;
use pomona_tests::{Machine, SOON, eventually};
use serde_json::Value;

/// A program that writes its name and arguments to a record, then does this.
pub(crate) fn stand_in(folder: &Path, name: &str, then: &str) {
    let path = folder.join(name);
    let record = folder.join("record");
    let script = format!("#!/bin/sh\necho {name} \"$@\" >> {}\n{then}\n", record.display());
    let draft = folder.join("draft");
    fs::write(&draft, script).unwrap();
    // By another process: what is open for writing here is inherited by whatever a test beside this
    // one starts, and "busy" until that is gone.
    let written = Command::new("install").args(["-m", "755"]).args([&draft, &path]).status().unwrap();
    assert!(written.success(), "install: {written}");
}

#[test]
fn service_install_captures_the_current_settings() {
    let machine = Machine::empty();
    let system = tempfile::tempdir().unwrap();
    let folder = system.path();
    stand_in(folder, "sudo", "exec \"$@\"");
    stand_in(folder, "systemctl", "");
    stand_in(folder, "launchctl", "");
    // install -m 644 DRAFT TARGET
    stand_in(folder, "install", &format!("cp \"$3\" {}/installed", folder.display()));
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    stand_in(folder, "rm", "");
    let run = |arguments: &[&str]| {
        let mut command = machine.command(arguments);
        command.env_remove("SUDO_USER").env("MLX_MAX_OPS_PER_BUFFER", "400");
        let output = command.env("PATH", &path).env("POMONA_NODE_NAME", "50 % \"mini\"").output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout)
    };
    let shown = run(&["node", "install-service", "--print"]);
    assert!(!folder.join("record").exists(), "showing changes nothing");
    run(&["node", "install-service"]);
    let installed = fs::read_to_string(folder.join("installed")).unwrap();
    assert!(shown.contains(&installed), "{shown}\n{installed}");
    let state = machine.state.path().to_str().unwrap();
    assert!(installed.contains(state), "{installed}");
    assert!(installed.contains("MLX_MAX_OPS_PER_BUFFER"), "{installed}");
    let record = fs::read_to_string(folder.join("record")).unwrap();
    if cfg!(target_os = "linux") {
        assert!(installed.contains(r#"Environment="POMONA_NODE_NAME=50 %% \"mini\"""#), "{installed}");
        assert!(record.contains("install -m 644"), "{record}");
        assert!(record.contains("systemctl restart pomona-node.service"), "{record}");
    }
}

#[test]
fn a_service_replaces_only_that_of_its_own_state_folder() {
    let mac = Mac::new();
    stand_in(&mac.path("usr/bin"), "launchctl", "");
    let [own, other] = [(); 2].map(|()| {
        let mut machine = Machine::empty();
        mac.attach(&mut machine);
        machine
    });
    let run = |machine: &Machine, verb: &str| {
        machine.command(&["node", verb]).env_remove("SUDO_USER").output().unwrap()
    };
    let file = || fs::read_to_string(mac.path("Library/LaunchDaemons/dev.pomona.node.plist")).unwrap();

    for _ in 0..2 {
        let installed = run(&own, "install-service");
        assert!(installed.status.success(), "{installed:?}");
    }
    let before = file();

    let refused = run(&other, "install-service");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("another state folder"), "{refused:?}");
    assert!(!refused.status.success() && file() == before);
}

#[test]
fn join_command_starts_the_service_and_can_be_retried() {
    let cluster = pomona_tests::Cluster::start("echo");
    let token = crate::join::token(&cluster, &["--role", "rack"]);
    let (machine, system) = (Machine::empty(), tempfile::tempdir().unwrap());
    let folder = system.path();
    stand_in(folder, "sudo", "exec \"$@\"");
    let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
    let join = || {
        let mut join = machine.command(&["join", &token, "--coordinator", &cluster.quic(), "--service"]);
        join.env("PATH", &path).env("POMONA_ENGINE", "echo").env_remove("SUDO_USER");
        let output = join.output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let node = pomona_tests::programs().join("pomona");
    let start = format!(
        "case $1 in restart|bootstrap) '{}' node >/dev/null 2>&1 </dev/null & ;; esac",
        node.display()
    );
    for manager in ["systemctl", "launchctl"] {
        stand_in(folder, manager, &start);
    }
    stand_in(folder, "install", "exit 1");
    let (ok, errors) = join();
    assert!(!ok && errors.contains("joined, but not started"), "{errors}");
    let id = machine.node_id();

    stand_in(folder, "install", "");
    let (ok, errors) = join();
    let mut up = machine.command(&["up", "--service"]);
    let restarted =
        up.env("PATH", &path).env("POMONA_ENGINE", "echo").env_remove("SUDO_USER").output().unwrap();
    // Stopped before any assertion: the test does not own that process.
    let (_, stopped, _) = machine.pomona(&["down"]);
    assert!(ok && errors.contains("runs as a service"), "{errors}");
    assert!(String::from_utf8_lossy(&restarted.stdout).contains("The team: closed"), "{restarted:?}");
    assert!(stopped.contains("has stopped"), "{stopped}");
    assert_eq!(machine.node_id(), id);
}

#[test]
fn up_service_replaces_a_foreground_process_and_can_be_repeated() {
    let (mut machine, system) = (Machine::empty(), tempfile::tempdir().unwrap());
    let folder = system.path();
    machine.set("PATH", format!("{}:{}", folder.display(), std::env::var("PATH").unwrap()));
    let program = pomona_tests::programs().join("pomona");
    let start = format!(
        "case \"$*\" in restart*coordinator*|bootstrap*coordinator*) part=coordinator ;; \
         restart*|bootstrap*) part=node ;; *) exit 0 ;; esac\n'{}' $part >/dev/null 2>&1 </dev/null &",
        program.display()
    );
    stand_in(folder, "sudo", "exec \"$@\"");
    stand_in(folder, "systemctl", &start);
    stand_in(folder, "launchctl", &start);
    stand_in(folder, "install", "exit 1");
    machine.start_up("echo");
    let up = |machine: &Machine| {
        let mut command = machine.command(&["up", "--service"]);
        command.env("POMONA_ENGINE", "echo").env_remove("SUDO_USER");
        let output = command.output().unwrap();
        let ports = [machine.coordinator, machine.node];
        (output, ports.map(|port| pomona_tests::get_from(port, "/healthz").0))
    };
    let (refused, statuses) = up(&machine);
    assert!(!refused.status.success() && statuses == [200, 200], "{refused:?}");

    stand_in(folder, "install", "");
    let id = machine.node_id();
    let outcomes = [up(&machine), up(&machine)];
    // Stopped before any assertion: the test does not own those processes.
    machine.pomona(&["down"]);
    for (output, statuses) in outcomes {
        assert!(output.status.success() && statuses == [200, 200], "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("This Mac:"));
    }
    eventually("the foreground process has ended", SOON, || machine.has_ended_well());
    assert_eq!(machine.node_id(), id);
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_accepts_the_unit() {
    let machine = Machine::empty();
    let mut print = machine.command(&["node", "install-service", "--print"]);
    let printed = print.env("POMONA_NODE_NAME", "50 % \"mini\"").output().unwrap();
    let shown = String::from_utf8(printed.stdout).unwrap();
    let start = shown.find("[Unit]").expect("a unit");
    let end = shown.find("WantedBy=").expect("an [Install] section");
    let last_line = shown[end..].lines().next().unwrap();
    let file = machine.state.path().join("pomona-node.service");
    fs::write(&file, format!("{}{last_line}\n", &shown[start..end])).unwrap();
    let verified = Command::new("systemd-analyze").arg("verify").arg(&file).output();
    let printed = String::from_utf8(verified.unwrap().stderr).unwrap();
    assert!(!printed.contains("pomona-node.service:"), "{printed}");
}

#[test]
fn a_service_rotates_its_log_even_if_it_cannot_start() {
    let machine = Machine::empty();
    let state = machine.state.path();
    let path = state.join("node.log");
    // As launchd opens it.
    let log = fs::File::options().append(true).create(true).open(&path).unwrap();
    log.set_len(17 << 20).unwrap();
    let missing = state.join("missing.toml");
    let mut service = machine.command(&["--config", missing.to_str().unwrap(), "node"]);
    assert!(!service.stderr(log).status().unwrap().success());
    assert_eq!(fs::metadata(state.join("node.log.1")).unwrap().len(), 16 << 20);
    let logged = fs::read_to_string(path).unwrap();
    assert!(logged.len() < 4096 && logged.contains("missing.toml"));
}

fn diagnosis(machine: &Machine) -> Vec<(String, String)> {
    let (_, out, errors) = machine.pomona(&["--json", "doctor"]);
    let found: Value = serde_json::from_str(&out).unwrap_or_else(|_| panic!("{out} {errors}"));
    let text = |one: &Value, field: &str| one[field].as_str().unwrap_or_default().to_owned();
    let found = found.as_array().cloned().unwrap_or_default();
    found.iter().map(|one| (text(one, "what"), text(one, "level"))).collect()
}

fn doctor_reports(machine: &Machine, what: &str, level: &str) -> bool {
    diagnosis(machine).contains(&(what.to_owned(), level.to_owned()))
}

#[test]
fn doctor_distinguishes_healthy_and_disconnected_nodes() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut node = Machine::empty();
    assert!(doctor_reports(&node, "place in the cluster", "warning"), "it has joined nothing");
    node.join(&coordinator, &["token", "create"]);
    node.start_node("echo");
    eventually("its port answers", SOON, || doctor_reports(&node, "node's HTTP port", "ok"));
    assert!(doctor_reports(&node, "coordinators", "ok"), "{:?}", diagnosis(&node));
    assert!(doctor_reports(&node, "place in the cluster", "ok"));
    coordinator.kill();
    assert!(doctor_reports(&node, "coordinators", "broken"), "{:?}", diagnosis(&node));
    let (ok, out, errors) = node.pomona(&["doctor"]);
    assert!(!ok && out.contains("is unreachable") && errors.contains("failed"), "{out}{errors}");
}
