//! Processes as `ps` lists them, with the options that Linux and macOS share.

use std::process::Command;

use pomona_rig::resources;

use crate::{SOON, eventually};

fn ps(arguments: &[&str]) -> String {
    let output = Command::new("ps").args(arguments).output().expect("ps");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The running engines that a process has started.
pub(crate) fn engines(parent: u32) -> Vec<u32> {
    let listing = ps(&["-A", "-ww", "-o", "pid=", "-o", "ppid=", "-o", "args="]);
    engines_in(&listing, parent)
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

/// `kill` returns at once, and on a busy machine the threads of its target answer requests for a while longer.
pub(crate) fn wait_until_stopped(pid: u32) {
    // macOS stops all threads at once, and its `-L` means something else.
    let threads: &[&str] = if cfg!(target_os = "linux") { &["-L"] } else { &[] };
    eventually("the process has stopped", SOON, || {
        let states = ps(&[threads, &["-o", "state=", "-p", &pid.to_string()]].concat());
        states
            .split_whitespace()
            .all(|state| state.starts_with(['T', 'Z']))
    });
}

/// Lets all threads of a process use this core only, on Linux.
pub(crate) fn pin(pid: u32, core: usize) {
    if cfg!(target_os = "linux") {
        // `taskset` fails if a thread ends meanwhile.
        eventually("the process is pinned", SOON, || {
            resources::pin(pid, &core.to_string()).is_ok()
        });
    }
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
