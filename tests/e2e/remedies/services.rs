//! Machines with services. A stand-in plays systemd, and its folder of units is private to a mount namespace.

use std::fs;

use pomona_tests::{Machine, programs};

use super::warning::View::{Doctor, Output};
use super::warning::{STATUS, machine, run};
use crate::service::stand_in;

/// Stops the services, which the test does not own, also after a panic.
struct WithServices {
    machine: Machine,
    _system: tempfile::TempDir,
}

impl WithServices {
    fn new() -> Self {
        let (mut machine, system) = (machine(), tempfile::tempdir().unwrap());
        let folder = system.path();
        let (shown, program) = (folder.display(), programs().join("pomona"));
        fs::create_dir(folder.join("units")).unwrap();
        let confined = format!(
            "unset SUDO_USER POMONA_TEST_ROOT\nexec unshare --mount sh -c 'mount --bind {shown}/units /etc/systemd/system && exec \"{}\" \"$@\"' pomona \"$@\"",
            program.display()
        );
        stand_in(folder, "pomona", &confined);
        let start = format!(
            "case \"$*\" in *start*coordinator*) part=coordinator ;; *start*node*) part=node ;; *) exit 0 ;; esac\n\
             {shown}/pomona $part >/dev/null 2>&1 </dev/null &"
        );
        stand_in(folder, "systemctl", &start);
        stand_in(folder, "claude", "");
        machine.set("PATH", format!("{shown}:{}", std::env::var("PATH").unwrap()));
        machine.install(folder.to_owned());
        Self { machine, _system: system }
    }
}

impl Drop for WithServices {
    fn drop(&mut self) {
        self.machine.pomona(&["down"]);
    }
}

#[test]
#[ignore = "needs a mount namespace"]
fn every_command_on_a_stopped_machine_advises_its_service() {
    let mut coordinator = WithServices::new();
    let desk = &mut coordinator.machine;
    desk.start_coordinator();
    STATUS.shows(desk, "coordinator 1 leads");
    let none = Doctor.shows(desk, "nothing starts with the machine");
    desk.stop();
    none.follow(desk);
    STATUS.shows(desk, "coordinator 1 leads");
    run(desk, "pomona down");
    Doctor.shows(desk, "it is stopped").follow(desk);
    STATUS.shows(desk, "coordinator 1 leads");

    STATUS.shows(desk, "runs no node").follow(desk);
    STATUS.shows(desk, "1 of 1 connected");
    desk.stop();
    Doctor.shows(desk, "only the coordinator runs").follow(desk);
    STATUS.shows(desk, "1 of 1 connected");

    let mut member = WithServices::new();
    let mini = &mut member.machine;
    mini.join(desk, &["token", "create"]);
    mini.start_node("echo");
    STATUS.shows(mini, "2 of 2 connected");
    Doctor.shows(mini, "nothing starts with the machine").follow(mini);
    run(mini, "pomona down");
    let stopped = Doctor.shows(mini, "Pomona is stopped");
    assert_eq!(stopped.command(), "pomona up --service");
    for arguments in [
        &["status"][..],
        &["nodes"],
        &["why"],
        &["page", "--print"],
        &["chat", "Hi"],
        &["launch", "claude"],
        &["batch", "list"],
    ] {
        Output(arguments).shows(mini, "`pomona up --service`");
    }
    stopped.follow(mini);
    STATUS.shows(mini, "2 of 2 connected");
}
