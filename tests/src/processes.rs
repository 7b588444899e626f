//! States of running processes. `ps` gets only the options that Linux and macOS share.

use std::path::Path;
use std::process::Command;

use pomona_common::StateFolder;
use pomona_rig::{Process, resources};
use serde_json::Value;

use crate::{SOON, eventually};

fn ps(arguments: &[&str]) -> String {
    let output = Command::new("ps").args(arguments).output().expect("ps");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The running engines that a process has started.
pub(crate) fn engines(parent: u32) -> Vec<u32> {
    resources::engines(parent).expect("ps")
}

/// Waits until a process has started its engine.
pub(crate) fn engine(parent: u32) -> u32 {
    let mut found = None;
    eventually("an engine runs", SOON, || {
        found = engines(parent).first().copied();
        found.is_some()
    });
    found.expect("an engine")
}

/// Waits until a process has published the settings of one of these parts, which is the last step of its start.
pub(crate) fn await_start(process: &mut Process, state: &Path, parts: &[&str]) {
    let log = || std::fs::read_to_string(state.join("log")).unwrap_or_default();
    let pid = process.id();
    let has_published = |part: &&str| {
        let settings = std::fs::read(StateFolder::new(state).running_settings(part)).unwrap_or_default();
        // A killed process leaves its file behind.
        serde_json::from_slice::<Value>(&settings).is_ok_and(|settings| settings["pid"] == pid)
    };

    eventually("the process has started", SOON, || {
        assert!(!process.has_ended(), "the process ended during its start:\n{}", log());
        parts.iter().any(has_published)
    });
}

/// `kill` returns at once, and on a busy machine the threads of its target answer requests for a while longer.
pub(crate) fn wait_until_stopped(pid: u32) {
    // macOS stops all threads at once, and its `-L` means something else.
    let threads: &[&str] = if cfg!(target_os = "linux") { &["-L"] } else { &[] };
    eventually("the process has stopped", SOON, || {
        let states = ps(&[threads, &["-o", "state=", "-p", &pid.to_string()]].concat());
        states.split_whitespace().all(|state| state.starts_with(['T', 'Z']))
    });
}

/// Lets all threads of a process use only the `nth` of this test's cores, on Linux.
pub(crate) fn pin(pid: u32, nth: usize) {
    if cfg!(target_os = "linux") {
        let core = nth_core(nth);
        // `taskset` fails if a thread ends meanwhile.
        eventually("the process is pinned", SOON, || resources::pin(pid, &core).is_ok());
    }
}

/// The number by which Linux knows the `nth` of this test's cores. With fewer cores, the count starts again.
pub fn nth_core(nth: usize) -> String {
    let status = std::fs::read_to_string("/proc/self/status").expect("a status");
    let cores = allowed_cores(&status).expect("a list of cores");
    cores[nth % cores.len()].to_string()
}

/// Reads a line such as `Cpus_allowed_list: 2-3,8`. A container may lack the first cores of its host.
fn allowed_cores(status: &str) -> Option<Vec<usize>> {
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
    let mut cores = Vec::new();
    for range in list.trim().split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        cores.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
    }
    Some(cores)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cores_of_a_container_are_listed() {
        assert_eq!(allowed_cores("Cpus_allowed:\t10c\nCpus_allowed_list:\t2-3,8\n"), Some(vec![2, 3, 8]));
    }

    #[test]
    fn system_ps_reports_children_and_memory() {
        let mut child = Command::new("sh")
            .args(["-c", "read line; :", "stand-in-engine"])
            .stdin(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        assert_eq!(engine(std::process::id()), child.id());
        assert!(resources::rss_kib(std::process::id()).unwrap() > 100);
        // Closes its input first.
        child.wait().unwrap();
    }
}
