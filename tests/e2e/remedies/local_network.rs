//! Services that macOS denies the local network, while commands are exempt.

use pomona_tests::lan::{Denial, Lan};
use pomona_tests::{Machine, programs};
use serde_json::Value;

use super::warning::View::{Dashboard, Doctor};
use super::warning::{STATUS, run};
use crate::service::stand_in;

const DENIED: &str = "macOS denies Pomona the local network 10.77.0.0/16";

/// A machine whose service manager starts denied processes.
struct Mac {
    machine: Machine,
    denial: Denial,
    system: tempfile::TempDir,
}

impl Mac {
    fn new(lan: &mut Lan, address: &str) -> Self {
        let (mut machine, denial) = (Machine::on_lan(&lan.host(address)), Denial::build());
        let system = tempfile::tempdir().unwrap();
        let variables = denial.variables().map(|(name, value)| format!("{name}='{value}'")).join(" ");
        let start = format!(
            "case \"$*\" in *start*coordinator*) part=coordinator ;; *start*node*) part=node ;; *) exit 0 ;; esac\n\
             {variables} '{}' $part >>'{}' 2>&1 </dev/null &",
            programs().join("pomona").display(),
            machine.path("log").display()
        );
        stand_in(system.path(), "systemctl", &start);
        stand_in(system.path(), "install", "");
        stand_in(system.path(), "defaults", "");
        machine.set("PATH", format!("{}:{}", system.path().display(), std::env::var("PATH").unwrap()));
        machine.set("POMONA_ENGINE", "echo");
        machine.set("POMONA_MDNS", "false");
        Self { machine, denial, system }
    }

    /// The standard error of a command that must succeed.
    fn errors(&self, arguments: &[&str]) -> String {
        let output = self.machine.command(arguments).env_remove("SUDO_USER").output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{errors}");
        let calls = std::fs::read_to_string(self.system.path().join("record")).unwrap();
        assert!(!calls.contains("defaults"), "no setting is changed unasked:\n{calls}");
        errors
    }

    fn assert_warns(&self, arguments: &[&str]) -> String {
        let errors = self.errors(arguments);
        assert!(errors.contains(DENIED) && errors.contains("exempts every program"), "{errors}");
        errors
    }

    fn exempt_and_restart(&self, remedy: &str) {
        self.denial.follow(remedy);
        let errors = self.errors(&["up", "--service"]);
        assert!(!errors.contains("denies"), "{errors}");
        assert_eq!(level(&self.machine).as_deref(), Some("ok"));
    }
}

impl Drop for Mac {
    fn drop(&mut self) {
        self.machine.pomona(&["down"]);
    }
}

/// The level of the doctor's finding about the local network.
fn level(machine: &Machine) -> Option<String> {
    let findings: Vec<Value> = serde_json::from_str(&machine.pomona(&["--json", "doctor"]).1).unwrap();
    let finding = findings.iter().find(|finding| finding["what"] == "local network")?;
    finding["level"].as_str().map(str::to_owned)
}

fn token(desk: &Machine) -> String {
    desk.json(&["token", "create"])["token"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs network namespaces"]
fn denied_services_are_named_and_work_after_apples_exemption() {
    let mut lan = Lan::new();
    let mut desk = Mac::new(&mut lan, "10.77.0.10");
    desk.machine.set("POMONA_QUIC", "127.0.0.1:7712");
    assert!(!desk.errors(&["up", "--service"]).contains("denies"), "a lone Mac needs no network");
    assert_eq!(level(&desk.machine), None);

    for command in [&["listen"][..], &["token", "create"], &["up", "--service"]] {
        desk.assert_warns(command);
    }
    assert_eq!(level(&desk.machine).as_deref(), Some("broken"));
    let shown = Dashboard.shows(&desk.machine, DENIED);
    assert_eq!(shown.remedy, Doctor.shows(&desk.machine, DENIED).remedy);
    desk.exempt_and_restart(&shown.remedy);
    shown.goes(&desk.machine);

    let mini = Mac::new(&mut lan, "10.77.0.11");
    let token = token(&desk.machine);
    mini.assert_warns(&["join", &token, "--coordinator", "10.77.0.10:7712", "--service", "--no-pull"]);
    let warning = mini.assert_warns(&["up", "--service"]);
    let (is_healthy, table, _) = mini.machine.pomona(&["doctor"]);
    assert!(!is_healthy && !table.contains("10.77.0.10"), "the coordinator is not at fault:\n{table}");
    let mut commands = warning.lines().filter(|line| line.contains("sudo defaults"));
    assert!(commands.all(|command| table.lines().any(|line| line == command)), "{table}");
    // A node's dashboard shows this error in place of the cluster.
    let (_, overview) = mini.machine.admin("GET", "/admin/v1/overview", &Value::Null).unwrap();
    assert!(overview["error"].as_str().unwrap().contains(DENIED), "{overview}");

    mini.exempt_and_restart(&warning);
    STATUS.shows(&mini.machine, "2 of 2 connected");
}

#[test]
#[ignore = "needs network namespaces"]
fn a_filtered_process_on_linux_is_named_for_as_long_as_it_runs() {
    let (mut lan, denial) = (Lan::new(), Denial::build());
    let mut desk = Machine::on_lan(&lan.host("10.77.0.10"));
    desk.set("POMONA_ENGINE", "echo");
    desk.set("POMONA_MDNS", "false");
    desk.set("LAN_DENIES_OWN", "yes");
    desk.set("LD_PRELOAD", denial.library().to_str().unwrap());
    desk.start_coordinator();
    desk.set("LD_PRELOAD", "");
    let shown = Doctor.shows(&desk, "No route to host");
    assert!(shown.remedy.contains("firewall") && !shown.remedy.contains("defaults"), "{}", shown.remedy);

    desk.kill();
    assert!(desk.path("network-check.json").exists());
    assert_eq!(level(&desk), None, "a killed process's result does not count");
    run(&mut desk, "pomona coordinator");
    assert_eq!(level(&desk), None);
}
