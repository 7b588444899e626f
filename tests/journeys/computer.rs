//! A machine with a user, a disk, a service manager and a power switch. `system/` has its programs, and `mac/` a Mac's.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use pomona_rig::sensors;
use pomona_tests::lan::{Internet, command_on};
use pomona_tests::{macos, root};
use serde_json::{Value, json};

const SYSTEM_PATH: &str = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const USER_VARIABLES: [&str; 3] =
    ["HOME=/home/admin", "USER=admin", "PATH=/home/admin/.local/bin:/usr/local/bin:/usr/bin:/bin:/usr/sbin"];
/// Only a hung command reaches it.
const COMMAND_TIMEOUT_S: &str = "400";
const LOG_LINES: usize = 60;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum System {
    Linux,
    MacOs,
}

pub(crate) struct Computer {
    pub(crate) name: &'static str,
    folder: PathBuf,
    mac: Option<macos::Files>,
    /// What its user's shells have besides the usual ones, as `NAME=value`.
    variables: Vec<String>,
    /// The parent of its process 1, while it is on.
    power: Option<Child>,
}

impl Computer {
    /// A machine that is off, with its disk in a new folder below `parent`.
    pub(crate) fn new(name: &'static str, system: System, parent: &Path, variables: &[String]) -> Self {
        let folder = parent.join(name);
        fs::create_dir(&folder).unwrap();
        let mut variables = variables.to_vec();
        variables.push("POMONA_PROBE_SCRIPT=/run/machine/readings.json".to_owned());
        let mac = (system == System::MacOs).then(|| macos::Files::install(&folder.join("mac")));
        let mut host_name = name.to_owned();
        if let Some(mac) = &mac {
            variables.push(format!("{}=macos", pomona_common::platform::VARIABLE));
            // A Mac takes its host name from DHCP, and Bonjour publishes another.
            mac.set("local_host_name", name);
            host_name = format!("dhcp-{name}.example.com");
        }
        let mut prepare = Command::new("sh");
        prepare.arg(root().join("tests/journeys/prepare.sh"));
        assert!(prepare.arg(&folder).arg(host_name).status().unwrap().success());
        Self { name, folder, mac, variables, power: None }
    }

    /// Gives a Mac the file system for its home folders, and the library that denies its daemons the LAN.
    pub(crate) fn equip_mac(&self, file_system: &Path, denial: &Path) {
        fs::copy(file_system, self.path("usr/local/bin/file-system")).unwrap();
        self.mac.as_ref().expect("a Mac").deny_lan(denial);
    }

    /// The place of one of its files on this machine.
    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.folder.join(file)
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap_or_default()
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        fs::write(self.path(file), text).unwrap();
    }

    pub(crate) fn run_macos(&self, version: &str) {
        self.mac.as_ref().expect("a Mac").set("version", version);
    }

    pub(crate) fn make_laptop(&self) {
        if let Some(mac) = &self.mac {
            mac.set("battery", "80");
            return mac.set("interface", "WiFi");
        }
        fs::create_dir(self.path("power_supply/BAT0")).unwrap();
        self.write("power_supply/BAT0/type", "Battery\n");
    }

    pub(crate) fn draw(&self, watts: u32) {
        let mut readings = json!({ "chip": sensors::LARGE_CHIP, "power_watts": watts });
        if self.path("power_supply/BAT0").exists() {
            readings["on_battery"] = false.into();
            readings["battery_percent"] = 80.into();
        }
        self.write("readings.json", &sensors::readings_beside_stand_ins(&readings).to_string());
    }

    /// Lasts until the next [`draw`](Self::draw).
    pub(crate) fn unplug(&self) {
        let mut readings: Value = serde_json::from_str(&self.read("readings.json")).unwrap();
        readings["on_battery"] = true.into();
        self.write("readings.json", &readings.to_string());
    }

    /// Runs sshd from its next start, and lets the operator's user in. Returns the line for `known_hosts`.
    pub(crate) fn allow_ssh(&self, host: &str, operator: &Self) -> String {
        let configuration = format!(
            "HostKey /etc/ssh/ssh_host_ed25519_key\nPasswordAuthentication no\nSubsystem sftp internal-sftp\nSetEnv {}\n",
            self.variables.join(" ")
        );
        self.write("etc/ssh/sshd_config", &configuration);
        let key = operator.read("home/admin/.ssh/id_ed25519.pub");
        self.write("home/admin/.ssh/authorized_keys", &key);
        format!("{host} {}", self.read("etc/ssh/ssh_host_ed25519_key.pub"))
    }

    /// Returns once its enabled services are started.
    pub(crate) fn boot(&mut self) {
        let mut command = command_on(&Internet::namespace(self.name), "unshare");
        command
            .args(["--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"])
            .arg("usr/local/bin/init")
            .current_dir(&self.folder)
            .env_clear()
            .env("PATH", SYSTEM_PATH)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let power = self.power.insert(command.spawn().expect("unshare"));
        let first_line = BufReader::new(power.stdout.take().unwrap()).lines().next();
        assert!(first_line.is_some(), "{} does not boot", self.name);
    }

    /// Stops its services, then ends all its processes.
    pub(crate) fn shut_down(&mut self) {
        let manager = if self.mac.is_some() { "launchctl" } else { "systemctl" };
        assert!(self.as_root(manager).arg("halt").status().unwrap().success());
        self.cut_power();
    }

    fn cut_power(&mut self) {
        if let Some(mut power) = self.power.take() {
            drop(power.stdin.take());
            let _ = power.wait();
        }
    }

    /// Runs a line in its user's shell: whether it succeeded, and its output with its errors.
    pub(crate) fn run(&self, line: &str) -> (bool, String) {
        // A pipe would stay open for as long as anything that the line leaves running.
        let output = tempfile::NamedTempFile::new().unwrap();
        let file = File::options().append(true).open(output.path()).unwrap();
        // Interactive, as for pasted text, but without job control, which would take the test's terminal.
        let shell: &[&str] = if self.mac.is_some() { &["zsh", "-f", "-i", "+Z", "+m"] } else { &["sh"] };
        let status = self
            .as_root("setpriv")
            .args(["--reuid=admin", "--regid=admin", "--clear-groups"])
            .args(["env", "--chdir=/home/admin"])
            .args(USER_VARIABLES)
            .args(&self.variables)
            .args(["timeout", "--kill-after=5", COMMAND_TIMEOUT_S])
            .args(shell)
            .args(["-c", line])
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .status();
        let printed = fs::read(output.path()).unwrap();
        (status.unwrap().success(), String::from_utf8_lossy(&printed).into_owned())
    }

    /// What a `pomona` command prints as JSON; null if it fails.
    pub(crate) fn json(&self, command: &str) -> Value {
        let (_, printed) = self.run(&format!("pomona --json {command} 2>/dev/null"));
        serde_json::from_str(&printed).unwrap_or_default()
    }

    /// A silent curl on its network, as a child of this process.
    pub(crate) fn curl(&self) -> Command {
        let mut command = command_on(&Internet::namespace(self.name), "curl");
        command.args(["--disable", "--silent", "--no-buffer", "--noproxy", "*"]);
        command
    }

    fn as_root(&self, program: &str) -> Command {
        let parent = self.power.as_ref().expect("a machine that is on").id();
        let mut command = Command::new("nsenter");
        command
            .args([format!("--target={parent}"), format!("--pid=/proc/{parent}/ns/pid_for_children")])
            .args(["--net", "--mount", "--uts", program])
            .env_clear()
            .env("PATH", SYSTEM_PATH)
            .stdin(Stdio::null());
        command
    }

    fn print_logs(&self) {
        let journal =
            fs::read_dir(self.path("journal")).into_iter().flatten().flatten().map(|log| log.path());
        let of_daemons =
            ["coordinator", "node"].map(|part| self.path(&format!("home/admin/.pomona/{part}.log")));
        for log in journal.chain(of_daemons).filter(|log| log.exists()) {
            let text = fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<_> = text.lines().collect();
            let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
            println!("--- {}: {}\n{tail}", self.name, log.file_name().unwrap().display());
        }
    }
}

impl Drop for Computer {
    fn drop(&mut self) {
        self.cut_power();
        if std::thread::panicking() {
            self.print_logs();
        }
    }
}
