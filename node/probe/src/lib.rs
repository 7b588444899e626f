//! Readings of this machine. What cannot be measured is *unavailable*, never zero, and scripted readings say that they
//! are.

mod host_name;
mod kills;
#[cfg(any(target_os = "linux", clippy))]
#[cfg_attr(target_os = "macos", allow(dead_code, reason = "only linted there"))]
mod linux;
#[cfg(target_os = "linux")]
use linux as system;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(target_os = "macos")]
use macos as system;
mod open_files;
mod pmset;
mod poll_schedule;
#[cfg(any(test, target_os = "macos"))]
mod power_channels;
mod processes;
mod ps;
mod script;
mod sensor;
mod tool_output;
mod tools;
#[cfg(any(test, target_os = "macos"))]
mod xnu;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub use host_name::{bonjour_name, certified_names, host_name};
pub use kills::{KillCause, KillTally};
pub use open_files::allow_open_files;
pub use pmset::PowerSupply;
pub use poll_schedule::note_work;
pub use processes::ProcessScope;
pub use sensor::Sensor;

use pomona_common::machine::report::MachineReport;
use pomona_common::platform::is_macos;
use pomona_common::unit::{Bytes, Reading};
use processes::Processes;
use script::{Script, ScriptFile};
use sysinfo::{CpuRefreshKind, MemoryRefreshKind, RefreshKind, System};

/// Reads the machine. One owner calls [`Probe::sample`] at the rate of the configuration.
pub struct Probe {
    system: Option<System>,
    agent: Processes,
    engine: Processes,
    sensors: system::Sensors,
    /// On macOS only.
    tools: Option<tools::Poller>,
    chip: String,
    os: String,
    script: Option<ScriptFile>,
}

impl Probe {
    /// A probe; `power` says whether power sensors are read, `script` replaces readings.
    pub fn new(power: bool, script: Option<PathBuf>) -> Self {
        let kinds = RefreshKind::nothing().with_memory(MemoryRefreshKind::everything());
        let (chip, os) = host_chip_and_os();
        Self {
            system: System::new_with_specifics(kinds).ok(),
            agent: Processes::default(),
            engine: Processes::default(),
            sensors: system::Sensors::new(power),
            tools: is_macos().then(tools::Poller::start),
            chip,
            os,
            script: script.map(ScriptFile::open),
        }
    }

    /// Takes one reading, with the memory of the engine's processes. Takes well under a millisecond of processor time,
    /// and some milliseconds every ten seconds where child processes count.
    pub fn sample(&mut self, engine: Option<ProcessScope>) -> MachineReport {
        let mut report =
            MachineReport { chip: self.chip.clone(), os: self.os.clone(), ..MachineReport::default() };
        if let Some(system) = &mut self.system {
            // On macOS the total is known from the start, and `sensors` counts the pages.
            let swap = MemoryRefreshKind::nothing().with_swap();
            system.refresh_memory_specifics(if cfg!(target_os = "macos") { swap } else { swap.with_ram() });
            let bytes = |n: u64| Reading::Measured(Bytes(n));
            report.memory_total = bytes(system.total_memory());
            report.memory_available = self.sensors.available_memory(system);
            report.swap_used = bytes(system.used_swap());
        }
        let own = ProcessScope::Alone(std::process::id());
        (report.agent.rss, report.agent.footprint) = self.agent.memory(self.system.as_mut(), own);
        if let Some(engine) = engine {
            let memory = self.engine.memory(self.system.as_mut(), engine);
            (report.engine.rss, report.engine.footprint) = memory;
        }
        report.pressure = self.sensors.pressure();
        report.thermal = system::thermal();
        report.conditions = self.sensors.conditions();
        if let Some(tools) = &self.tools {
            report.conditions = tools.conditions(&report.conditions);
        }
        (report.power, report.power_source, report.conditions.rails) = self.sensors.power();
        if let Some(file) = &mut self.script {
            file.refresh();
            file.script.apply(&mut report);
        }
        report
    }

    /// Every reading with its raw value, for bug reports; the memory of a process is this one's. Power and activity
    /// are unavailable in the first seconds of a probe.
    pub fn sensors(&mut self) -> Vec<Sensor> {
        let report = self.sample(None);
        let extra = sensor::Extra {
            swapped_out: self.swapped_out(),
            listen_backlog: listen_backlog(),
            open_files: open_files::limit(),
        };
        let rails = report.conditions.rails.iter();
        let rails = rails.map(|rail| format!("{} {:.1} W", rail.name, rail.power.get()));
        let mut raw = self.sensors.raw_values();
        raw.extend(self.tools.iter().flat_map(tools::Poller::raw_values));
        raw.insert("power", (system::POWER_SOURCE, rails.collect::<Vec<_>>().join(", ")));
        raw.insert("rss", ("sysinfo", String::new()));
        raw.insert("open_files", ("getrlimit", String::new()));
        sensor::list(&report, &extra, &raw)
    }

    /// Programs of macOS that were missing, failed or hung when they were last asked.
    pub fn failed_tools(&self) -> BTreeSet<&'static str> {
        self.tools.as_ref().map_or_default(tools::Poller::failed)
    }

    /// Processes that the engine's server has started, the largest first, as of the last sample with its children;
    /// searched again every ten seconds.
    pub fn started(&self) -> Vec<u32> {
        self.engine.started().collect()
    }

    /// Bytes that the system has written to swap since it started.
    pub fn swapped_out(&self) -> Reading<Bytes> {
        match self.script.as_ref().and_then(|file| file.script.swapped_out_bytes) {
            Some(scripted) => Reading::Scripted(Bytes(scripted)),
            None => Reading::measured(self.sensors.swapped_out()),
        }
    }
}

/// The processor's name, and the operating system with its version and build; empty where unknown. A script of
/// readings replaces either.
pub fn chip_and_os(script: Option<&Path>) -> (String, String) {
    let (script, (chip, os)) = (Script::read(script), host_chip_and_os());
    (script.chip.unwrap_or(chip), script.os.unwrap_or(os))
}

fn host_chip_and_os() -> (String, String) {
    let system = System::new_with_specifics(RefreshKind::nothing()).ok();
    let chip = system.and_then(|mut system| {
        system.refresh_cpu_list(CpuRefreshKind::nothing());
        system.cpus().first().map(|cpu| cpu.brand().trim().to_owned())
    });
    let name = System::name().unwrap_or_default();
    let version = System::os_version().unwrap_or_default();
    let parts = [name, version, system::os_build()].into_iter();
    let os = parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ");
    (chip.unwrap_or_default(), os)
}

/// Bytes of physical memory, or the lower limit of a container; `None` if unknown. A script of readings replaces both.
pub fn usable_memory(script: Option<&Path>) -> Option<u64> {
    Script::read(script).memory_total_bytes.or_else(host_memory)
}

fn host_memory() -> Option<u64> {
    let kinds = RefreshKind::nothing().with_memory(MemoryRefreshKind::everything());
    let system = System::new_with_specifics(kinds).ok()?;
    let total = Some(system.total_memory()).filter(|total| *total > 0)?;
    Some(system.cgroup_limits().map_or(total, |limits| limits.total_memory.min(total)))
}

/// Free bytes on the disk of `path`, which need not exist yet; `None` if unknown.
pub fn disk_free(path: &Path) -> Option<u64> {
    let there = path.ancestors().find(|ancestor| ancestor.exists())?;
    let disk = rustix::fs::statvfs(there).ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Whether this machine has a battery of its own, and so is a laptop; `None` if `pmset` fails. A script of readings
/// replaces the answer.
pub fn battery(script: Option<&Path>) -> Option<bool> {
    let of_host = || if is_macos() { tools::has_battery() } else { system::has_battery() };
    Script::read(script).has_battery().or_else(of_host)
}

/// As [`battery`], with a second try. An unknown machine counts as a laptop, which is given less of other people's data.
pub fn has_battery(script: Option<&Path>) -> bool {
    battery(script).or_else(|| battery(script)).unwrap_or(true)
}

/// Minutes without input after which a Mac sleeps; 0 for never, `None` elsewhere.
pub fn sleep_minutes() -> Option<u32> {
    is_macos().then(tools::sleep_minutes).flatten()
}

/// A Mac's supply; `None` if `pmset` fails, and elsewhere.
pub fn power_supply() -> Option<PowerSupply> {
    is_macos().then(tools::power_supply).flatten()
}

/// The processes on whose behalf a Mac's `caffeinate` stops idle sleep now.
pub fn idle_sleep_preventers() -> Vec<u32> {
    pmset::idle_sleep_preventers(&tools::output("pmset", &["-g", "assertions"]).unwrap_or_default())
}

/// The process that listens on a TCP port of loopback or of all addresses, if the system tells, as it does for this
/// user's own processes.
pub fn listener(port: u16) -> Option<u32> {
    if is_macos() { tools::listener(port) } else { system::listener(port) }
}

/// The most connections that the system queues for a listener; `None` if unknown.
pub fn listen_backlog() -> Option<u32> {
    system::listen_backlog()
}

/// Whether a process exists; zombies do not count.
pub fn lives(pid: u32) -> bool {
    system::lives(pid)
}

/// Memory of a process with all that it started, and of the whole machine.
pub fn process_memory(pid: u32) -> (Reading<Bytes>, Reading<Bytes>) {
    let report = Probe::new(false, None).sample(Some(ProcessScope::WithChildren(pid)));
    let of_process = match report.engine.footprint {
        Reading::Unavailable => report.engine.rss,
        footprint => footprint,
    };
    (of_process, report.memory_total)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::machine::conditions::Supply;

    use super::*;

    #[test]
    fn probe_reports_host_and_process_memory() {
        let report = Probe::new(true, None).sample(None);
        assert!(report.memory_total.value().is_some_and(|bytes| bytes.get() > 0));
        assert!(report.agent.rss.value().is_some_and(|bytes| bytes.get() > 100_000));
        assert_eq!(report.engine.rss, Reading::Unavailable);
    }

    #[test]
    fn this_machine_lists_its_sensors_with_raw_values() {
        let mut probe = Probe::new(false, None);
        let sensors = probe.sensors();
        let available = sensors.iter().find(|sensor| sensor.name == "memory_available");
        assert!(available.is_some_and(|sensor| sensor.raw.is_some() && sensor.value.is_some()));
        for name in probe.sensors.raw_values().keys() {
            assert!(sensors.iter().any(|sensor| sensor.name == *name), "{name} is no sensor");
        }
    }

    #[test]
    fn scripted_probe_is_labelled_as_scripted() -> std::io::Result<()> {
        let path = std::env::temp_dir().join(format!("pomona-probe-{}.json", std::process::id()));
        std::fs::write(
            &path,
            r#"{"power_watts": 70.0, "swap_used_bytes": 5, "swapped_out_bytes": 9, "on_battery": true, "idle_s": 90}"#,
        )?;
        let mut probe = Probe::new(true, Some(path.clone()));
        assert_eq!(probe.swapped_out(), Reading::Scripted(Bytes(9)));
        let report = probe.sample(None);
        assert_matches!(report.power, Reading::Scripted(watts) if watts.get() == 70.0);
        assert_eq!(report.power_source, "scripted");
        assert_matches!(report.swap_used, Reading::Scripted(bytes) if bytes.get() == 5);
        assert_eq!(report.conditions.supply, Reading::Scripted(Supply::Battery));
        assert_eq!(report.conditions.activity.idle_s, Reading::Scripted(90));
        assert_eq!(report.conditions.activity.locked, Reading::Unavailable);
        std::fs::remove_file(path)
    }
}
