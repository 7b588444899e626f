//! Which Macs stay awake, and the name that they take, against stand-ins for `caffeinate` and `scutil`.

use std::process::Command;

use pomona_link::https::local_name;
use pomona_rig::sensors;
use pomona_tests::macos::Wakefulness::{Awake, AwakeWhileOpen, Sleeps};
use pomona_tests::macos::{Mac, Wakefulness};
use pomona_tests::{Machine, SOON, eventually, root};
use serde_json::Value;

use crate::sleep::seen;

const TINY_MODEL: &str = "node/engine/tests/vision/qwen3_5";

/// The machine stops before its stand-ins go.
struct Host {
    machine: Machine,
    mac: Mac,
    name: &'static str,
}

impl Host {
    fn new(name: &'static str) -> Self {
        let (mut machine, mac) = (Machine::empty(), Mac::new());
        mac.set("local_host_name", name);
        mac.attach(&mut machine);
        Self { machine, mac, name }
    }

    fn found(&mut self) {
        self.machine.start_up("none");
    }

    fn join(&mut self, desk: &Host, role: &str, engine: &str) {
        self.machine.join(&desk.machine, &["token", "create", "--role", role]);
        self.machine.start_node(engine);
    }

    fn pull(&self) -> String {
        let model = root().join(TINY_MODEL);
        let (ok, _, errors) = self.machine.pomona(&["pull", "--name", "tiny", model.to_str().unwrap()]);
        assert!(ok, "{errors}");
        errors
    }

    fn becomes(&self, state: Wakefulness) {
        eventually(&format!("{} is {state:?}", self.name), SOON, || self.mac.wakefulness() == state);
    }

    /// The node's third report comes after it has decided several times.
    fn may_sleep(&self, desk: &Host) {
        eventually("it reports", SOON, || {
            seen(&desk.machine, self.name)["report"]["sequence"].as_u64() >= Some(3)
        });
        assert_eq!(self.mac.wakefulness(), Sleeps, "{}", self.name);
    }

    fn finding(&self, what: &str) -> Value {
        let findings: Value = serde_json::from_str(&self.machine.pomona(&["--json", "doctor"]).1).unwrap();
        findings.as_array().unwrap().iter().find(|one| one["what"] == what).cloned().unwrap_or_default()
    }

    /// Runs the command of `doctor`'s advice on sleep.
    fn follow_advice(&self, at: &Host) {
        let finding = self.finding("sleep");
        assert_eq!(finding["level"], "warning", "{finding}");
        let command = finding["advice"].as_str().unwrap().split('`').nth(1).unwrap();
        let (ok, errors) = match command.strip_prefix("pomona ") {
            Some(arguments) => {
                let (ok, _, errors) = at.machine.pomona(&arguments.split(' ').collect::<Vec<_>>());
                (ok, errors)
            }
            None => at.mac.run(command),
        };
        assert!(ok, "{command}: {errors}");
    }
}

#[test]
fn servers_stay_awake_once_they_are_shared_and_after_a_restart() {
    let [mut desk, mut mini, mut laptop] = ["desk", "mini", "laptop"].map(Host::new);
    desk.found();
    desk.may_sleep(&desk);
    assert_eq!(desk.finding("sleep")["level"], "ok");

    desk.machine.json(&["token", "create"]);
    desk.becomes(Awake);
    mini.join(&desk, "rack", "echo");
    laptop.mac.set("battery", "80");
    laptop.join(&desk, "laptop", "none");
    mini.becomes(Awake);
    assert_eq!(mini.finding("sleep")["level"], "ok");
    laptop.may_sleep(&desk);

    // Only serving the copy keeps a laptop without an engine awake after its pull.
    laptop.pull();
    let place = ["model", "place", "tiny", "--replicas", "1"];
    eventually("the model is placed", SOON, || desk.machine.pomona(&place).0);
    eventually("the mini has a copy", SOON, || {
        mini.machine.json(&["model", "list"]).as_array().is_some_and(|models| !models.is_empty())
    });
    laptop.becomes(AwakeWhileOpen);

    for host in [&mut mini, &mut desk] {
        host.machine.kill();
        host.becomes(Sleeps);
        let finding = host.finding("sleep");
        assert!(!finding.to_string().contains("Pomona keeps"), "{finding}");
    }
    mini.machine.start_node("none");
    mini.becomes(Awake);
    desk.machine.start_coordinator();
    desk.becomes(Awake);
}

#[test]
fn a_laptop_that_coordinates_stays_awake_only_on_mains_and_open() {
    let mut laptop = Host::new("laptop");
    laptop.mac.set("battery", "80");
    laptop.machine.script_sensors(&sensors::readings_beside_stand_ins(&serde_json::json!({})));
    laptop.found();
    let mut mini = Host::new("mini");
    mini.join(&laptop, "rack", "none");
    laptop.becomes(AwakeWhileOpen);
    assert_eq!(
        laptop.finding("sleep")["found"],
        "Pomona keeps this machine awake on mains, while its lid is open"
    );

    laptop.mac.set("supply", "Battery Power");
    laptop.becomes(Sleeps);
    let finding = laptop.finding("sleep");
    assert!(finding["level"] == "warning" && finding.to_string().contains("plug it in"), "{finding}");

    laptop.mac.set("supply", "AC Power");
    laptop.becomes(AwakeWhileOpen);
    assert_eq!(laptop.finding("sleep")["level"], "ok");
}

#[test]
fn a_desktop_that_sleeps_gets_its_role_and_its_setting() {
    let [mut desk, mut mini] = ["desk", "mini"].map(Host::new);
    desk.found();
    mini.machine.configure("[node]\nkeep_awake = false\n");
    mini.join(&desk, "laptop", "none");
    mini.may_sleep(&desk);
    mini.follow_advice(&desk);
    assert_eq!(seen(&desk.machine, "mini")["role"], "rack");
    mini.machine.stop();
    mini.machine.start_node("none");
    mini.may_sleep(&desk);

    mini.follow_advice(&mini);
    mini.machine.stop();
    mini.machine.start_node("none");
    mini.becomes(Awake);
}

#[test]
fn a_missing_or_failing_caffeinate_or_scutil_costs_one_warning() {
    // A real Mac's own programs would replace missing stand-ins.
    for is_missing in [!cfg!(target_os = "macos"), false] {
        let mut desk = Host::new("desk");
        for tool in ["caffeinate", "scutil"] {
            if is_missing { desk.mac.remove_tool(tool) } else { desk.mac.break_tool(tool) }
        }
        if is_missing {
            assert_eq!(desk.pull().matches("caffeinate failed").count(), 1);
        }
        desk.found();
        let mut other = Host::new("other");
        other.join(&desk, "laptop", "none");
        eventually("it warns", SOON, || desk.machine.log().contains("caffeinate failed"));
        desk.follow_advice(&desk);
        assert_eq!(desk.finding("sleep"), Value::Null);
        let log = desk.machine.log();
        assert_eq!(["caffeinate failed", "scutil"].map(|words| log.matches(words).count()), [1, 1], "{log}");
    }
}

#[test]
fn a_founders_certificate_gains_its_bonjour_name_and_keeps_the_host_name() {
    let system = String::from_utf8(Command::new("uname").arg("-n").output().unwrap().stdout).unwrap();
    let system = system.trim();
    let mut desk = Host::new("Anns-Desk");
    desk.machine.set("POMONA_TLS_ISSUER", "cluster");
    // Versions up to 0.4.0 did not ask.
    desk.mac.set("local_host_name", "");
    desk.found();
    eventually("its node is listed", SOON, || !seen(&desk.machine, system).is_null());
    let root = desk.machine.path("root.crt");
    std::fs::write(&root, desk.machine.pomona(&["tls", "root"]).1).unwrap();
    desk.machine.stop();

    desk.mac.set("local_host_name", desk.name);
    desk.found();
    eventually("its node keeps its name", SOON, || seen(&desk.machine, system)["connected"] == true);
    let verifies = |name: &str, port: u16| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "--resolve", &format!("{name}:{port}:127.0.0.1"), "--cacert"]);
        curl.arg(&root).arg(format!("https://{name}:{port}/healthz")).output().unwrap().status.success()
    };
    for port in [desk.machine.coordinator, desk.machine.node] {
        assert!(verifies("anns-desk.local", port));
        assert!(local_name(system).is_none_or(|name| verifies(&name, port)));
        assert!(!verifies("bobs-desk.local", port));
    }
    assert!(desk.finding("TLS certificate")["found"].as_str().unwrap().contains("anns-desk.local"));
}
