//! The real machines of one seed, and the transcript of what was done on them.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use pomona_tests::Machine;
use pomona_tests::batches::Client;
use pomona_tests::power_cut::Disk;
use pomona_tests::tmpfs::Mounted;
use serde_json::Value;

use crate::engine::Engine;
use crate::expected::Expected;
use crate::failure::{Outcome, TIMEOUT, fail};
use crate::step::{Kind, machine_name};
use crate::vision::{self, Vision};
use crate::{isolation, plan};

/// More than `doctor` asks for. Only what is written takes memory.
pub(crate) const DISK_BYTES: u64 = 16 << 30;
/// Endpoints on loopback ignore a value that is not a key.
pub(crate) const NO_KEY: &str = "none";
/// Errors after which the manual says to repeat the command.
const PASSING_ERRORS: [&str; 2] = ["nothing was changed", "no quorum"];
const ATTEMPTS: usize = 3;
/// A refusal that lasts until the batch files are copied, which takes longer than an election.
const COPYING_REFUSAL: &str = "they are being copied";
const ATTEMPTS_WHILE_COPYING: usize = 10;

/// The result of a command.
pub(crate) struct Ended {
    pub(crate) status: Option<i32>,
    pub(crate) out: String,
    pub(crate) errors: String,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Endpoint {
    pub(crate) machine: usize,
    pub(crate) port: u16,
    role: &'static str,
}

impl Endpoint {
    pub(crate) fn client(self, key: &str) -> Client<'_> {
        Client { port: self.port, key }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the {} of {}", self.role, machine_name(self.machine))
    }
}

pub(crate) struct World {
    pub(crate) engine: Engine,
    /// Only with real engines.
    pub(crate) vision: Option<Vision>,
    /// The machine whose disk the plan fills.
    filled_machine: Option<usize>,
    /// The filled machine's state folder, which is unmounted before the machine deletes it.
    pub(crate) mounted: Option<Mounted>,
    pub(crate) machines: Vec<Machine>,
    /// What each machine has synced; empty except on Linux.
    disks: Vec<Disk>,
    /// Every secret that was shown, valid or not.
    pub(crate) secrets: Vec<String>,
    pub(crate) job_ids: Vec<String>,
    pub(crate) transcript: Vec<String>,
    pub(crate) step_count: usize,
    /// The machine whose processes stand still.
    pub(crate) frozen: Option<usize>,
    /// The working folder of commands, with models and backups.
    folder: tempfile::TempDir,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let fill = plan::plan(seed).into_iter().find(|step| step.kind == Kind::FillDisk);
        Self {
            engine: if plan::has_real_engines(seed) { Engine::Real } else { Engine::Echo },
            vision: None,
            filled_machine: fill.map(|step| step.subject).filter(|_| isolation::is_isolated()),
            mounted: None,
            disks: Vec::new(),
            machines: Vec::new(),
            secrets: Vec::new(),
            job_ids: Vec::new(),
            transcript: Vec::new(),
            step_count: 0,
            frozen: None,
            folder: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn note(&mut self, machine: usize, event: &str) {
        self.transcript.push(format!("{}: {event}", machine_name(machine)));
    }

    /// The endpoints of these machines: each one's node, and its coordinator.
    pub(crate) fn endpoints(&self, expected: &Expected, machines: &[usize]) -> Vec<Endpoint> {
        let mut endpoints = Vec::new();
        for &machine in machines {
            let mut add = |port: u16, role: &'static str| endpoints.push(Endpoint { machine, port, role });
            add(self.machines[machine].node, "node");
            if expected.is_coordinator(machine) {
                add(self.machines[machine].coordinator, "coordinator");
            }
        }
        endpoints
    }

    pub(crate) fn secret(&self, expected: &Expected, key: Option<usize>) -> &str {
        match key {
            Some(key) => self.secrets[expected.keys[&key].secret].as_str(),
            None => NO_KEY,
        }
    }

    pub(crate) fn add_machine(&mut self) {
        let number = self.machines.len();
        let mut machine = Machine::with_clocks();
        machine.set("POMONA_NODE_NAME", machine_name(number));
        // Requests stand for other people's by a proxy's mark, and must not count against a key.
        machine.set("POMONA_PROXIES_NEED_KEYS", "false");
        self.engine.configure(&mut machine);
        if self.filled_machine == Some(number) {
            self.mounted = Some(Mounted::at(machine.state.path(), DISK_BYTES));
        }
        if cfg!(target_os = "linux") {
            let disk = Disk::build();
            for (name, value) in disk.variables() {
                machine.set(name, value);
            }
            self.disks.push(disk);
        }
        self.machines.push(machine);
        self.store_vision_model(number);
    }

    pub(crate) fn store_vision_model(&self, machine: usize) {
        if self.vision.is_some() {
            vision::store_model(&self.machines[machine]);
        }
    }

    pub(crate) fn start(&mut self, expected: &Expected, machine: usize) {
        let command = self.note_start(expected, machine);
        self.machines[machine].start_with(&[command], self.engine.name());
    }

    /// Waits for none of them, so their starts overlap.
    pub(crate) fn start_together(&mut self, expected: &Expected, machines: &[usize]) {
        for &machine in machines {
            let command = self.note_start(expected, machine);
            self.machines[machine].spawn_with(&[command], self.engine.name());
        }
    }

    fn note_start(&mut self, expected: &Expected, machine: usize) -> &'static str {
        let command = if expected.is_coordinator(machine) { "up" } else { "node" };
        self.transcript.push(format!("{}$ pomona {command} &", machine_name(machine)));
        command
    }

    pub(crate) fn start_with_failing_gpu(&mut self, expected: &Expected, machine: usize) {
        let command = if expected.is_coordinator(machine) { "up" } else { "node" };
        self.transcript
            .push(format!("{}$ pomona {command} &, on a GPU that can fail", machine_name(machine)));
        self.machines[machine].start_with_failing_gpu(&[command], self.engine.name());
    }

    pub(crate) fn stop(&mut self, machine: usize) {
        self.note(machine, "SIGTERM");
        self.machines[machine].stop();
    }

    pub(crate) fn kill(&mut self, machine: usize) {
        self.note(machine, "SIGKILL");
        self.machines[machine].kill();
    }

    /// An engine that outlives its node still writes its disk cache.
    pub(crate) fn kill_with_engine(&mut self, machine: usize) {
        self.machines[machine].signal("KILL");
        self.kill(machine);
    }

    pub(crate) fn freeze(&mut self, machine: usize) {
        self.note(machine, "SIGSTOP");
        self.frozen = Some(machine);
        self.machines[machine].signal("STOP");
    }

    pub(crate) fn thaw(&mut self) {
        if let Some(machine) = self.frozen.take() {
            self.note(machine, "SIGCONT");
            self.machines[machine].signal("CONT");
        }
    }

    /// Empties the state folder of a stopped machine, except for the test's log.
    pub(crate) fn lose_disk(&mut self, machine: usize) {
        self.note(machine, "its state folder is deleted");
        for entry in fs::read_dir(self.machines[machine].state.path()).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                fs::remove_dir_all(path).unwrap();
            } else if !path.ends_with("log") {
                fs::remove_file(path).unwrap();
            }
        }
    }

    /// Empties the files that a stopped machine never synced, except for the test's log.
    pub(crate) fn lose_unsynced_files(&mut self, machine: usize) {
        let Some(disk) = self.disks.get(machine) else {
            return;
        };
        for entry in fs::read_dir(self.machines[machine].state.path()).unwrap() {
            let path = entry.unwrap().path();
            if !path.ends_with("log") {
                disk.lose_unsynced_files(&path);
            }
        }
        self.note(machine, "the files that it never synced are empty");
    }

    pub(crate) fn has_own_disk(&self, machine: usize) -> bool {
        self.filled_machine == Some(machine)
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn run(&mut self, machine: usize, line: &str) -> Outcome<String> {
        let mut ended = self.try_run(machine, line)?;
        let mut attempts = 1;
        let mut attempts_while_copying = 1;
        while ended.status != Some(0) {
            if ended.errors.contains(COPYING_REFUSAL) {
                attempts_while_copying += 1;
            } else if PASSING_ERRORS.iter().any(|error| ended.errors.contains(error)) {
                attempts += 1;
            } else {
                break;
            }
            if attempts > ATTEMPTS || attempts_while_copying > ATTEMPTS_WHILE_COPYING {
                break;
            }
            std::thread::sleep(Duration::from_secs(2));
            ended = self.try_run(machine, line)?;
        }
        if ended.status != Some(0) {
            return fail("the command succeeds", ended.errors);
        }
        Ok(ended.out)
    }

    /// Runs a command that must succeed, and returns a text field of its JSON.
    pub(crate) fn run_for(&mut self, machine: usize, line: &str, field: &str) -> Outcome<String> {
        let printed: Value = serde_json::from_str(&self.run(machine, &format!("--json {line}"))?).unwrap();
        Ok(printed[field].as_str().unwrap().to_owned())
    }

    pub(crate) fn try_run(&mut self, machine: usize, line: &str) -> Outcome<Ended> {
        self.transcript.push(format!("{}$ pomona {line}", machine_name(machine)));
        let ended = self.execute(machine, line)?;
        for printed in ended.errors.lines() {
            self.transcript.push(format!("    {printed}"));
        }
        Ok(ended)
    }

    /// The JSON of a command that changes nothing. It stays out of the transcript.
    pub(crate) fn query(&self, machine: usize, line: &str) -> Result<Value, String> {
        let ended = self.execute(machine, &format!("--json {line}"));
        let ended = ended.map_err(|failure| failure.detail)?;
        serde_json::from_str(&ended.out).map_err(|_| format!("`pomona {line}`: {}", ended.errors))
    }

    fn execute(&self, machine: usize, line: &str) -> Outcome<Ended> {
        let arguments: Vec<_> = line.split(' ').collect();
        let mut child = self.machines[machine]
            .command(&arguments)
            .current_dir(self.folder.path())
            .env_remove("POMONA_API_KEY")
            .stdin(Stdio::null())
            .stdout(File::create(self.path("out")).unwrap())
            .stderr(File::create(self.path("errors")).unwrap())
            .spawn()
            .unwrap();
        let began = Instant::now();
        while child.try_wait().unwrap().is_none() && began.elapsed() < TIMEOUT {
            std::thread::sleep(Duration::from_millis(20));
        }
        let has_ended = child.try_wait().unwrap().is_some();
        if !has_ended {
            child.kill().unwrap();
        }
        let ended = Ended {
            status: child.wait().unwrap().code(),
            out: fs::read_to_string(self.path("out")).unwrap(),
            errors: fs::read_to_string(self.path("errors")).unwrap(),
        };
        if !has_ended {
            let printed = format!("`pomona {line}`: {}{}", ended.out, ended.errors);
            return fail("the command ends", printed);
        }
        Ok(ended)
    }
}

impl Drop for World {
    fn drop(&mut self) {
        // A frozen engine would not notice the end of its node.
        self.thaw();
        for machine in &mut self.machines {
            machine.kill();
        }
    }
}
