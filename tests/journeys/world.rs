//! The guide's machines: four in an office, one at a hosting company, and a home for the laptop.
//!
//! The office's NAT forwards no port. The package, `ssh` and `sshd` are real; scripts in `system/` stand in for `sudo`,
//! Claude Code and systemd. On Linux the guide's updates get the installed package, so they replace nothing.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use pomona_cluster_config::STARTER_MODEL;
use pomona_tests::lan::{Denial, HelperProcess, Internet};
use pomona_tests::{ModelWeights, SOON, case_insensitive, eventually, file_server, model_folder, programs};
use serde_json::Value;

use crate::computer::{Computer, System};
use crate::mac_package;

/// The guide's models. The hub has the tests' small model under both names, or for Macs a tiny one.
pub(crate) const MODEL: &str = "mlx-community/Qwen3.5-9B-4bit";
pub(crate) const RACK_MODEL: &str = "mlx-community/Qwen3.6-35B-A3B-4bit";
/// Room for a coding agent, as the guide's models have.
const CONTEXT: u32 = 131_072;
pub(crate) const COOL_WATTS: u32 = 5;

const OFFICE: &str = "office";
const HOME: &str = "home";
const DESK: Ipv4Addr = in_office(20);
const MINI: Ipv4Addr = in_office(21);
const HOSTED: Ipv4Addr = public(50);
const HOSTED_NAME: &str = "mac9.example.com";

const fn in_office(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 1, host)
}

const fn at_home(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 178, host)
}

const fn public(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, host)
}

/// The fields end in this order.
pub(crate) struct World {
    computers: [Computer; 5],
    _hub: HelperProcess,
    internet: Internet,
    _folder: tempfile::TempDir,
}

impl World {
    /// All machines are on. None has Pomona; the desk and the laptop have its package.
    pub(crate) fn new(system: System, engine: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let internet = networks();
        let hub_address = format!("{}:80", Internet::GATEWAY);
        let hub = start_hub(system, &folder.path().join("hub"), &hub_address);
        let variables =
            [format!("POMONA_ENGINE={engine}"), format!("HF_ENDPOINT=http://{}", Internet::GATEWAY)];
        let names = ["desk", "mini", "laptop", "guest", "hosted"];
        let mut computers = names.map(|name| Computer::new(name, system, folder.path(), &variables));
        let [desk, mini, laptop, _, hosted] = &computers;
        laptop.make_laptop();
        let packages = match system {
            System::Linux => programs().join("dist"),
            System::MacOs => equip_macs(&computers, folder.path()),
        };
        copy_package(&packages, desk);
        copy_package(&packages, laptop);
        let known_hosts = [mini.allow_ssh("mini.local", desk), hosted.allow_ssh(HOSTED_NAME, desk)];
        desk.write("home/admin/.ssh/known_hosts", &known_hosts.concat());
        for computer in &mut computers {
            computer.draw(COOL_WATTS);
            computer.boot();
        }
        let world = Self { computers, _hub: hub, internet, _folder: folder };
        world.publish_names(DESK);
        let probe = format!("curl --silent --max-time 5 {hub_address}");
        eventually("the hub answers", SOON, || world.at("desk").run(&probe).0);
        world
    }

    pub(crate) fn at(&self, name: &str) -> &Computer {
        let found = self.computers.iter().find(|computer| computer.name == name);
        found.unwrap_or_else(|| panic!("no machine is called {name}"))
    }

    /// All machines are off at once. The coordinator's machine starts last, so the nodes' first dials fail.
    pub(crate) fn restart(&mut self) {
        self.computers.iter_mut().for_each(Computer::shut_down);
        self.computers.iter_mut().rev().for_each(Computer::boot);
    }

    pub(crate) fn restart_one(&mut self, name: &str) {
        let computer = self.computers.iter_mut().find(|computer| computer.name == name).unwrap();
        computer.shut_down();
        computer.boot();
    }

    /// Replaces the package on the coordinator's Mac by one with other programs.
    pub(crate) fn bring_new_package(&self) {
        mac_package::pack(&self.at("desk").path("new"), 2);
        assert!(self.at("desk").run("mv dist old && cp -R /run/machine/new dist").0);
    }

    pub(crate) fn take_laptop_home(&self) {
        self.internet.move_host("laptop", OFFICE, HOME, at_home(30));
        self.at("laptop").write("etc/hosts", "127.0.0.1 localhost\n");
    }

    pub(crate) fn bring_laptop_back(&self) {
        self.internet.move_host("laptop", HOME, OFFICE, in_office(32));
        self.publish_names(DESK);
    }

    pub(crate) fn renumber_desk(&self) {
        let address = in_office(40);
        self.internet.set_address("desk", address);
        self.publish_names(address);
    }

    /// `/etc/hosts` stands in for DNS, and for the `.local` names that macOS resolves within a LAN.
    fn publish_names(&self, desk: Ipv4Addr) {
        let hosts =
            format!("127.0.0.1 localhost\n{desk} desk.local\n{MINI} mini.local\n{HOSTED} {HOSTED_NAME}\n");
        for name in ["desk", "mini", "laptop", "guest"] {
            self.at(name).write("etc/hosts", &hosts);
        }
    }
}

fn networks() -> Internet {
    let mut internet = Internet::new();
    internet.add_private(OFFICE, in_office(1), public(10));
    internet.add_private(HOME, at_home(1), public(20));
    internet.add_host("desk", OFFICE, DESK);
    internet.add_host("mini", OFFICE, MINI);
    internet.add_host("laptop", OFFICE, in_office(22));
    internet.add_host("guest", OFFICE, in_office(23));
    internet.add_host("hosted", Internet::PUBLIC, HOSTED);
    internet
}

/// Returns the folder of their package.
fn equip_macs(macs: &[Computer; 5], folder: &Path) -> PathBuf {
    let (file_system, packages, denial) = (folder.join("file-system"), folder.join("dist"), Denial::build());
    case_insensitive::build(&file_system);
    macs.iter().for_each(|mac| mac.equip_mac(&file_system, &denial.library()));
    // The oldest macOS, which has no Local Network privacy: here the office's router is in this Mac's subnet.
    let [.., hosted] = macs;
    hosted.run_macos("14.0");
    mac_package::pack(&packages, 1);
    packages
}

fn start_hub(system: System, folder: &Path, address: &str) -> HelperProcess {
    let publish = |name| match system {
        System::Linux => file_server::publish_model(folder, name, ModelWeights::usual()),
        System::MacOs => {
            model_folder::write(&folder.join("tiny"), 0);
            file_server::publish_folder(folder, name, &folder.join("tiny"))
        }
    };
    publish(STARTER_MODEL);
    for name in [MODEL, RACK_MODEL] {
        let file = publish(name).join("config.json");
        let mut config: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        config["max_position_embeddings"] = CONTEXT.into();
        // Two names with the same files would be one model twice.
        config["_name_or_path"] = name.into();
        fs::write(file, config.to_string()).unwrap();
    }
    let arguments = [file_server::ARGUMENT, address, folder.to_str().unwrap()];
    HelperProcess::start(&Internet::namespace(Internet::PUBLIC), &arguments)
}

fn copy_package(from: &Path, to: &Computer) {
    let folder = to.path("home/admin/dist");
    fs::create_dir(&folder).unwrap();
    let files = fs::read_dir(from).expect("no packages: run `cargo xtask test slow`");
    for file in files.flatten() {
        if !file.file_name().to_string_lossy().contains(".deb") {
            fs::copy(file.path(), folder.join(file.file_name())).unwrap();
        }
    }
}
