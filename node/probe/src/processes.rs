//! The memory of a process, and of all that it started.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use pomona_common::unit::{Bytes, Reading};
use sysinfo::{Pid, ProcessRefreshKind, ProcessesToUpdate, System};

use crate::system;

/// Time for which a list of child processes is used: to find them, all processes are read.
const PROCESS_LIST_TTL: Duration = Duration::from_secs(10);
/// Processes of one server; more are not counted.
const MAX_PROCESSES: usize = 64;

/// A process whose memory is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessScope {
    Alone(u32),
    /// With all its descendants: some servers run each model in a process of its own.
    WithChildren(u32),
}

/// What is watched, as it was found last.
#[derive(Debug, Default)]
pub(crate) struct Processes {
    found: Option<(ProcessScope, Instant)>,
    pids: Vec<Pid>,
}

impl Processes {
    /// Descendants of the process whose memory was read last, the largest first.
    pub(crate) fn started(&self) -> impl Iterator<Item = u32> {
        self.pids.iter().skip(1).map(|pid| pid.as_u32())
    }

    /// RSS and footprint of all of them together.
    pub(crate) fn memory(
        &mut self,
        system: Option<&mut System>,
        watched: ProcessScope,
    ) -> (Reading<Bytes>, Reading<Bytes>) {
        let (ProcessScope::Alone(pid) | ProcessScope::WithChildren(pid)) = watched;
        let Some(system) = system else {
            return (Reading::Unavailable, system::footprint(pid));
        };
        let is_fresh = |(of, at): (ProcessScope, Instant)| of == watched && at.elapsed() < PROCESS_LIST_TTL;
        let is_old = !self.found.is_some_and(is_fresh);
        if is_old {
            self.found = Some((watched, Instant::now()));
            self.pids = match watched {
                ProcessScope::Alone(pid) => vec![Pid::from_u32(pid)],
                // Process 1, which may listen for a server, is the ancestor of all others.
                ProcessScope::WithChildren(1) => vec![Pid::from_u32(1)],
                ProcessScope::WithChildren(pid) => process_tree(system, Pid::from_u32(pid)),
            };
        }
        let kind = ProcessRefreshKind::nothing().with_memory().without_tasks();
        system.refresh_processes_specifics(ProcessesToUpdate::Some(&self.pids), true, kind);
        let rss = |pid: &Pid| Some(system.process(*pid)?.memory());
        if is_old && let Some((_, started)) = self.pids.split_first_mut() {
            started.sort_by_key(|pid| Reverse(rss(pid)));
        }
        let footprint = |pid: &Pid| Some(system::footprint(pid.as_u32()).value()?.get());
        (sum(&self.pids, rss), sum(&self.pids, footprint))
    }
}

/// Sum over the processes that still exist; unavailable if the first one does not.
fn sum(pids: &[Pid], of: impl Fn(&Pid) -> Option<u64>) -> Reading<Bytes> {
    let is_there = pids.first().and_then(&of).is_some();
    Reading::measured(is_there.then(|| Bytes(pids.iter().filter_map(of).sum())))
}

/// A process and its descendants, it first.
fn process_tree(system: &mut System, first: Pid) -> Vec<Pid> {
    let kind = ProcessRefreshKind::nothing().without_tasks();
    system.refresh_processes_specifics(ProcessesToUpdate::All, true, kind);
    let mut process_tree = vec![first];
    let mut next = 0;
    while let Some(parent) = process_tree.get(next).copied() {
        next += 1;
        let children = system.processes().iter().filter(|(_, one)| one.parent() == Some(parent));
        let room = MAX_PROCESSES - process_tree.len();
        process_tree.extend(children.map(|(pid, _)| *pid).take(room));
    }
    process_tree
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// A shell that waits for another one, which waits for ever.
    fn shells() -> std::io::Result<Child> {
        let inner = "sh -c 'read x <&3; :' & wait";
        let mut outer = Command::new("sh");
        outer.args(["-c", &format!("exec 3<&0; {inner}")]);
        outer.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()
    }

    #[test]
    fn server_memory_includes_child_processes() -> std::io::Result<()> {
        let mut system = System::new().map_err(std::io::Error::other)?;
        let mut outer = shells()?;
        let memory = |system: &mut System, watched| {
            let (rss, _) = Processes::default().memory(Some(system), watched);
            rss.value().map_or(0, |bytes| bytes.get())
        };
        let id = outer.id();
        let deadline = Instant::now() + Duration::from_secs(10);
        // The inner one comes a moment later.
        while memory(&mut system, ProcessScope::WithChildren(id))
            <= memory(&mut system, ProcessScope::Alone(id))
        {
            assert!(Instant::now() < deadline, "its child is not found");
            std::thread::sleep(Duration::from_millis(50));
        }
        drop(outer.stdin.take());
        outer.kill()?;
        outer.wait()?;
        let (rss, footprint) = Processes::default().memory(Some(&mut system), ProcessScope::WithChildren(id));
        assert_eq!((rss, footprint), (Reading::Unavailable, Reading::Unavailable));
        Ok(())
    }
}
