//! The cores, the memory and the engines of running processes.

use std::fs;
use std::process::Command;

use anyhow::{Context, ensure};

use crate::process::wrapped;

/// `USER_HZ` of Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// The same command on these cores, such as `0` or `1-3`, with all that it starts; Linux only.
pub fn pinned(command: &Command, cores: &str) -> Command {
    let mut taskset = Command::new("taskset");
    taskset.args(["-c", cores]);
    wrapped(taskset, command)
}

/// Moves all threads of a process to these cores; Linux only.
///
/// # Errors
/// `taskset` is missing or fails, as it does if a thread ends meanwhile.
pub fn pin(pid: u32, cores: &str) -> anyhow::Result<()> {
    let mut taskset = Command::new("taskset");
    taskset.args(["-acp", cores, &pid.to_string()]);
    let output = taskset.output().context("cannot start taskset")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Seconds of user and system time of all threads, without children; Linux only.
///
/// # Errors
/// The process has ended.
pub fn cpu_s(pid: u32) -> anyhow::Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("bad stat")?;
    let mut fields = fields.split_whitespace();
    let user: f64 = fields.nth(11).context("bad stat")?.parse()?;
    let system: f64 = fields.next().context("bad stat")?.parse()?;
    Ok((user + system) / TICKS_PER_SECOND)
}

/// Resident memory, in KiB.
///
/// # Errors
/// The process has ended.
pub fn rss_kib(pid: u32) -> anyhow::Result<u64> {
    if let Some(kib) = status_kib(pid, "VmRSS:") {
        return Ok(kib);
    }
    let listed = Command::new("ps").args(["-o", "rss=", "-p", &pid.to_string()]).output()?;
    let kib = String::from_utf8_lossy(&listed.stdout).trim().parse::<u64>();
    kib.with_context(|| format!("the memory of process {pid} is unknown"))
}

/// The most resident memory so far, in KiB; the present one where the system keeps no record.
///
/// # Errors
/// The process has ended.
pub fn peak_rss_kib(pid: u32) -> anyhow::Result<u64> {
    match status_kib(pid, "VmHWM:") {
        Some(kib) => Ok(kib),
        None => rss_kib(pid),
    }
}

/// Lowers that record to the present resident memory, on Linux.
///
/// # Errors
/// The process has ended, or is another user's.
pub fn reset_peak_rss(pid: u32) -> anyhow::Result<()> {
    if cfg!(target_os = "linux") {
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
    }
    Ok(())
}

/// A field of a process's status on Linux.
fn status_kib(pid: u32, field: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let (_, rest) = status.split_once(field)?;
    rest.split_whitespace().next()?.parse().ok()
}

/// The running engines that a process has started, by the options of `ps` that Linux and macOS share.
///
/// # Errors
/// `ps` is missing.
pub fn engines(parent: u32) -> anyhow::Result<Vec<u32>> {
    let mut ps = Command::new("ps");
    ps.args(["-A", "-ww", "-o", "pid=", "-o", "ppid=", "-o", "args="]);
    let listed = ps.output().context("cannot start ps")?;
    Ok(engines_in(&String::from_utf8_lossy(&listed.stdout), parent))
}

/// A node has other children too: the engine's one-shot commands, and on a Mac `pmset` or `caffeinate`.
fn engines_in(listing: &str, parent: u32) -> Vec<u32> {
    let engine = |line: &str| {
        let mut words = line.split_whitespace();
        let mut number = || words.next()?.parse::<u32>().ok();
        let (pid, its_parent) = (number()?, number()?);
        let is_engine = line.trim_end().ends_with("-engine")
            || words.any(|word| matches!(word, "echo-engine" | "adopted-engine"));
        (its_parent == parent && is_engine).then_some(pid)
    };
    listing.lines().filter_map(engine).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_serving_engines_of_the_parent_are_found() {
        let listing = "  11    10 /usr/bin/pmset -g batt
              12    10 /a home/libexec/pomona-engine info
              13    10 /usr/bin/caffeinate -s -w 10
              14    10 [pomona-engine] <defunct>
              15    10 /a home/libexec/pomona-engine
              16   100 /a home/libexec/pomona-engine
              17    10 /a home/bin/pomona echo-engine --step-ms 20";
        assert_eq!(engines_in(listing, 10), [15, 17]);
    }
}
