//! Copies to a rented Mac over an office's uplink of 20 Mbit/s and 60 ms: they leave the line usable, outlast an outage
//! and a sleeping source, stop when they must, and take the near way.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pomona_rig::Process;
use pomona_tests::lan::Lan;
use pomona_tests::udp_relay::UdpRelay;
use pomona_tests::{Machine, eventually, model_folder};
use serde_json::{Value, json};

use crate::Scale;
use crate::former::{SOON, lead, status};

const COORDINATOR: &str = "10.77.0.10:7712";
const ROUTER: &str = "10.77.0.11:7799";
const NAME: &str = "coder";
/// Weights of 60 MB.
const WIDTH: usize = 1024;
const LAYERS: usize = 2;
const CHUNK_BYTES: u64 = 4 << 20;
/// Longer than a pull waits for a node that is blocked.
const ABSENCE: Duration = Duration::from_secs(25);

/// A coordinator and a mini with the model, and a line to the rented site.
struct Office {
    mini: Machine,
    coordinator: Machine,
    line: UdpRelay,
    office_hosts: Vec<String>,
    source: tempfile::TempDir,
    lan: Lan,
}

impl Office {
    fn start() -> Self {
        let mut lan = Lan::new();
        let hosts = ["10.77.0.10", "10.77.0.11", "10.77.0.12", "10.77.0.13"].map(|address| lan.host(address));
        let mut line = UdpRelay::start(&hosts[1], ROUTER, COORDINATOR);
        line.control("delay 30");
        line.control("rate 20");

        let source = tempfile::tempdir().expect("a temporary folder");
        model_folder::write_layers(source.path(), 1, WIDTH, LAYERS);
        let (mut coordinator, mini) = (machine(&hosts[0]), machine(&hosts[2]));
        lead(&mut coordinator);

        let mut office = Self { mini, coordinator, line, office_hosts: hosts.to_vec(), source, lan };
        office.import(&office.mini);
        admit(&office.coordinator, &mut office.mini, ("mini", "rack"), COORDINATOR);
        eventually("the model is listed", SOON, || office.coordinator.pomona(&["plan", "explain", NAME]).0);
        office
    }

    fn import(&self, machine: &Machine) {
        machine.json(&["pull", self.source.path().to_str().expect("a path"), "--name", NAME]);
        machine.publish(NAME);
    }

    /// A machine that reaches only the router.
    fn far_machine(&mut self) -> Machine {
        let host = self.lan.host("10.77.0.20");
        for near in ["10.77.0.10", "10.77.0.12", "10.77.0.13"] {
            self.lan.cut(&host, near, true);
        }
        machine(&host)
    }

    fn rent(&mut self) -> Machine {
        let mut rented = self.far_machine();
        admit(&self.coordinator, &mut rented, ("rented", "rented"), ROUTER);
        rented
    }

    fn model_bytes(&self) -> u64 {
        fs::metadata(self.source.path().join("model.safetensors")).expect("weights").len()
    }
}

/// As by default, no other machine reaches its port for weights.
fn machine(host: &str) -> Machine {
    let mut machine = Machine::on_lan(host);
    machine.set("POMONA_NODE_QUIC", "127.0.0.1:0");
    machine
}

fn admit(coordinator: &Machine, node: &mut Machine, (name, role): (&str, &str), address: &str) {
    let token = crate::former::token(coordinator, role, name);
    node.json(&["join", &token, "--coordinator", address]);
    node.start_node("echo");
    await_report(coordinator, name);
}

fn await_report(coordinator: &Machine, name: &str) {
    eventually("it reports", SOON, || {
        let status = status(coordinator);
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        nodes.any(|node| node["name"] == name && node["connected"] == true && !node["report"].is_null())
    });
}

fn arrived_bytes(node: &Machine) -> u64 {
    let weights = fs::metadata(node.path("node/models/coder.fetch.partial/model.safetensors"));
    weights.map_or(0, |weights| weights.blocks() * 512)
}

/// A running `pomona pull`.
struct Pull {
    process: Process,
    output: PathBuf,
}

impl Pull {
    /// Returns once the first chunks have arrived at the rented Mac.
    fn begin(at: &Machine, arguments: &[&str], rented: &Machine) -> Self {
        let output = at.path("pull.log");
        let file = File::create(&output).expect("a file");
        let mut command = at.command(&[&["pull", NAME], arguments].concat());
        command.stdout(file.try_clone().expect("a file")).stderr(file);

        let pull = Self { process: Process::spawn(&mut command).expect("pomona is built"), output };
        eventually("the copy has begun", SOON, || arrived_bytes(rented) >= CHUNK_BYTES);
        pull
    }

    fn said(&self) -> String {
        fs::read_to_string(&self.output).expect("its output")
    }

    fn outcome(&mut self) -> Option<bool> {
        self.process.child().try_wait().expect("a process").map(|status| status.success())
    }

    /// Sees the command say why it waits, and checks that nothing ends or is deleted meanwhile.
    fn waits(&mut self, reason: &str, rented: &Machine) {
        let arrived = arrived_bytes(rented);
        eventually(reason, SOON, || {
            self.said().contains(&format!("waiting ({reason}")) || self.outcome().is_some()
        });

        let began = Instant::now();
        while began.elapsed() < ABSENCE {
            assert!(
                self.outcome().is_none() && arrived_bytes(rented) >= arrived,
                "{}{}",
                self.said(),
                rented.log()
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Waits for as long as chunks arrive: a busy machine's delays look like a full line, and slow a copy.
    fn succeeds(&mut self, rented: &Machine) -> bool {
        while self.outcome().is_none() {
            let before = arrived_bytes(rented);
            eventually("the pull goes on", SOON, || {
                self.outcome().is_some() || arrived_bytes(rented) != before
            });
        }
        self.outcome() == Some(true)
    }
}

pub(crate) fn outage(_: Scale) -> Value {
    let mut office = Office::start();
    let rented = office.rent();
    let mut pull = Pull::begin(&office.coordinator, &["--node", "rented"], &rented);

    office.line.control("cut both");
    pull.waits("it is not connected", &rented);
    office.line.control("cut none");

    assert!(pull.succeeds(&rented), "{}", pull.said());
    assert!(pull.said().contains("rented: copying through a coordinator"), "{}", pull.said());
    assert!(!rented.log().contains("failed to copy"), "{}", rented.log());

    let (traffic, model) = (office.line.take_traffic(), office.model_bytes());
    assert!(traffic.bytes < model * 11 / 10 + 4 * CHUNK_BYTES, "{traffic:?} for {model} bytes");
    assert!(traffic.mean_wait < Duration::from_millis(150), "{traffic:?}");
    json!({ "sent_over_model": traffic.bytes as f64 / model as f64, "mean_wait_s": traffic.mean_wait.as_secs_f64() })
}

/// The rented Mac pulls for itself, so no pin holds the copy.
pub(crate) fn own_pull_in_an_outage(_: Scale) -> Value {
    let mut office = Office::start();
    let rented = office.rent();
    let mut pull = Pull::begin(&rented, &[], &rented);

    office.line.control("cut both");
    pull.waits("no coordinator", &rented);
    office.line.control("rate 200");
    office.line.control("cut none");

    assert!(pull.succeeds(&rented), "{}", pull.said());
    assert!(!rented.log().contains("no longer wanted"), "{}", rented.log());
    Value::Null
}

pub(crate) fn sleeping_source(_: Scale) -> Value {
    let mut office = Office::start();
    let rented = office.rent();
    let mut pull = Pull::begin(&office.coordinator, &["--node", "rented"], &rented);

    office.mini.signal("STOP");
    pull.waits("its source is not connected: mini", &rented);
    office.line.control("rate 200");
    office.mini.signal("CONT");

    assert!(pull.succeeds(&rented), "{}", pull.said());
    assert!(!rented.log().contains("no longer wanted"), "{}", rented.log());
    Value::Null
}

/// A model becomes private while its copy waits for the line, and later a policy excludes a copy that runs.
pub(crate) fn unwanted_copy(_: Scale) -> Value {
    let mut office = Office::start();
    let rented = office.rent();

    let mut pull = Pull::begin(&rented, &[], &rented);
    office.line.control("cut both");
    office.coordinator.json(&["cloud", "private", NAME]);
    eventually("the line is missed", SOON, || pull.said().contains("waiting (no coordinator"));
    office.line.control("cut none");
    assert!(!pull.succeeds(&rented), "{}", pull.said());
    eventually("the waiting copy is deleted", SOON, || arrived_bytes(&rented) == 0);

    office.coordinator.json(&["cloud", "private", NAME, "--no"]);
    await_report(&office.coordinator, "rented");
    office.coordinator.json(&["model", "place", NAME, "--replicas", "2"]);
    eventually("the copy has begun", SOON, || arrived_bytes(&rented) >= CHUNK_BYTES);
    office.line.control("rate 1");
    office.coordinator.json(&["model", "place", NAME, "--replicas", "1", "--pool", "rack"]);

    // The rest would take five minutes.
    eventually("the running copy is deleted", SOON, || arrived_bytes(&rented) == 0);
    assert!(rented.log().contains("stopped a copy that is no longer wanted"), "{}", rented.log());
    Value::Null
}

pub(crate) fn near_source(_: Scale) -> Value {
    let mut office = Office::start();
    let mut rented = office.far_machine();
    office.import(&rented);
    admit(&office.coordinator, &mut rented, ("rented", "rented"), ROUTER);
    let mut laptop = machine(&office.office_hosts[3]);
    admit(&office.coordinator, &mut laptop, ("laptop", "laptop"), COORDINATOR);
    let has_given = || rented.log().contains("serving weights through this coordinator");

    laptop.json(&["pull", NAME]);
    assert!(!has_given(), "{}", rented.log());

    laptop.json(&["model", "rm", NAME]);
    damage_unnoticed(&mut office.mini);
    await_report(&office.coordinator, "mini");
    // A wrong chunk ends the command unless the far holder's arrives soon. The copy goes on either way.
    laptop.pomona(&["pull", NAME]);
    eventually("the model arrives", SOON, || laptop.path("node/models/coder").exists());
    assert!(laptop.log().contains("chunk digest mismatch") && has_given(), "{}", laptop.log());
    Value::Null
}

/// Changes a weight as a failing disk does, which no file's time shows.
fn damage_unnoticed(node: &mut Machine) {
    node.stop();
    let weights = File::options().write(true).open(node.path("node/models/coder/model.safetensors"));
    weights.expect("weights").write_all_at(&[0xff; 4], 10 * CHUNK_BYTES).expect("a write");

    // A record without stamps is trusted if it is newer than the files.
    let path = node.path("node/models/coder/pomona.json");
    let mut record: Value = serde_json::from_slice(&fs::read(&path).expect("a record")).expect("JSON");
    record["stamps"] = Value::Null;
    fs::write(path, record.to_string()).expect("a record");
    node.start_node("echo");
}
