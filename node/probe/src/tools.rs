//! Runs the programs of macOS that tell about the machine. They are called by name, so tests can put stand-ins first.

use std::collections::BTreeSet;
use std::io::Read;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::time::{Duration, Instant};

use pomona_common::lasting::EndOnPanic;
use pomona_common::machine::conditions::Conditions;

use crate::pmset::{self, PowerSupply};
use crate::poll_schedule::{self, Scope};
use crate::sensor::RawValues;
use crate::tool_output::ToolOutput;

/// The programs take tens of milliseconds. One that hangs must not hold up a start.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Age after which the readings are dropped: the thread hangs.
const MAX_READING_AGE: Duration = Duration::from_secs(30);
/// Searched last: some shells have a `PATH` without `/usr/sbin`.
const SYSTEM_FOLDERS: &str = "/usr/bin:/bin:/usr/sbin";

/// Returns a program's output; `None` if it is missing, fails or hangs.
pub(crate) fn output(program: &str, arguments: &[&str]) -> Option<String> {
    output_within(TIMEOUT, program, arguments)
}

fn output_within(timeout: Duration, program: &str, arguments: &[&str]) -> Option<String> {
    let own = std::env::var("PATH").ok().filter(|path| !path.is_empty());
    let path = own.map_or_else(|| SYSTEM_FOLDERS.to_owned(), |own| format!("{own}:{SYSTEM_FOLDERS}"));
    let mut command = Command::new(program);
    command.args(arguments).env("PATH", path);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let mut pipe = child.stdout.take()?;
    let (send, receive) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = pipe.read_to_end(&mut bytes);
        let _ = send.send(bytes);
    });
    let bytes = receive.recv_timeout(timeout).ok();
    if bytes.is_none() {
        let _ = child.kill();
    }
    let has_succeeded = child.wait().is_ok_and(|status| status.success());
    bytes.filter(|_| has_succeeded).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Minutes to idle sleep with the present supply.
pub(crate) fn sleep_minutes() -> Option<u32> {
    pmset::sleep_minutes(&output("pmset", &["-g"])?)
}

pub(crate) fn power_supply() -> Option<PowerSupply> {
    pmset::power_supply(&output("pmset", &["-g", "batt"])?)
}

pub(crate) fn has_battery() -> Option<bool> {
    power_supply().map(|supply| supply.has_battery)
}

/// By `lsof`, which comes with the system: there is no other public way.
pub(crate) fn listener(port: u16) -> Option<u32> {
    // Without what may wait for the kernel, such as a mount that is gone.
    let text = output("lsof", &["-b", "-w", "-nP", "-t", "-sTCP:LISTEN", &format!("-iTCP:{port}")])?;
    text.lines().next()?.trim().parse().ok()
}

/// The latest readings of the programs, taken by a thread that ends with this value.
pub(crate) struct Poller(Arc<Mutex<Round>>);

#[derive(Default)]
struct Round {
    ended: Option<Instant>,
    conditions: Conditions,
    raw_values: RawValues,
    failed: BTreeSet<&'static str>,
}

impl Poller {
    pub(crate) fn start() -> Self {
        let latest = Arc::default();
        let weak = Arc::downgrade(&latest);
        std::thread::spawn(move || poll(&weak));
        Self(latest)
    }

    /// Supply, low power mode and activity from the programs, and the rest from `measured`.
    pub(crate) fn conditions(&self, measured: &Conditions) -> Conditions {
        let round = lock(&self.0);
        let is_fresh = round.ended.is_some_and(|ended| ended.elapsed() < MAX_READING_AGE);
        let polled = if is_fresh { round.conditions.clone() } else { Conditions::default() };
        Conditions { gpu: measured.gpu, compressed: measured.compressed, ..polled }
    }

    pub(crate) fn raw_values(&self) -> RawValues {
        lock(&self.0).raw_values.clone()
    }

    pub(crate) fn failed(&self) -> BTreeSet<&'static str> {
        lock(&self.0).failed.clone()
    }
}

fn lock(round: &Mutex<Round>) -> MutexGuard<'_, Round> {
    round.lock().unwrap_or_else(PoisonError::into_inner)
}

fn poll(latest: &Weak<Mutex<Round>>) {
    let _lasting = EndOnPanic;
    let (mut tools, mut failed) = (ToolOutput::default(), BTreeSet::new());
    let (mut scope, mut all_read_at) = (Scope::All, Instant::now());

    while let Some(latest) = latest.upgrade() {
        let supply_before = pmset::battery(&tools.battery).0;
        tools.battery = run(&mut failed, "pmset", &["-g", "batt"]);
        // Each supply has its own setting of the low power mode.
        if scope == Scope::All || pmset::battery(&tools.battery).0 != supply_before {
            read_all_but_battery(&mut tools, &mut failed);
            all_read_at = Instant::now();
        }

        *lock(&latest) = Round {
            ended: Some(Instant::now()),
            conditions: tools.conditions(),
            raw_values: tools.raw_values(),
            failed: std::mem::take(&mut failed),
        };
        drop(latest);
        scope = poll_schedule::wait(all_read_at);
    }
}

fn read_all_but_battery(tools: &mut ToolOutput, failed: &mut BTreeSet<&'static str>) {
    tools.settings = run(failed, "pmset", &["-g"]);
    tools.assertions = run(failed, "pmset", &["-g", "assertions"]);
    tools.input = run(failed, "ioreg", &["-c", "IOHIDSystem", "-d", "4"]);
    tools.camera = run(failed, "ioreg", &["-r", "-k", "FrontCameraStreaming"]);
    tools.root = run(failed, "ioreg", &["-n", "Root", "-d", "1"]);
    tools.processes = run(failed, "ps", &["-A", "-o", "%cpu=", "-o", "ucomm="]);
}

fn run(failed: &mut BTreeSet<&'static str>, program: &'static str, arguments: &[&str]) -> String {
    output(program, arguments).unwrap_or_else(|| {
        failed.insert(program);
        String::new()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_failing_or_hanging_program_gives_nothing() {
        assert_eq!(output("sh", &["-c", "echo fine"]).as_deref(), Some("fine\n"));
        assert_eq!(output("pomona-has-no-such-tool", &[]), None);
        assert_eq!(output("sh", &["-c", "echo half; exit 1"]), None);
        assert_eq!(output_within(Duration::from_millis(50), "sleep", &["600"]), None);
    }
}
