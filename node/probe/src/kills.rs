//! Detects whether the system killed a process for lack of memory. A signal does not tell its reason, but Linux counts
//! such kills by control group and in total, and macOS leaves reports ([`reports`]). Reports, and groups that outlive
//! the process, also tell of a kill that the node's own process did not survive.

pub(crate) mod reports;

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::system;

/// Where macOS leaves its reports.
const REPORTS_FOLDER: &str = "/Library/Logs/DiagnosticReports";
/// Name of the engine's process.
const ENGINE: &str = "pomona-engine";
/// Limits from here on mean none (version 1 says about 2^63).
const NO_LIMIT: u64 = 1 << 60;

/// Kills that were counted while a process ran. A later increase may explain its end.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KillTally {
    pid: u32,
    /// Name of the program; empty for an engine.
    #[serde(default)]
    name: String,
    /// Id of this boot, as panics give it.
    boot: String,
    group: Option<Group>,
    /// Kills in the whole system.
    system: Option<u64>,
}

/// The control group that a process is in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Group {
    folder: PathBuf,
    /// Inode of the folder: a group that was made anew counts anew.
    number: u64,
    kills: u64,
}

/// Cause of a kill.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KillCause {
    /// A kill in its control group: at the group's own limit, in bytes, or at another group's.
    Group(Option<u64>),
    /// The system's memory ran out.
    System,
    /// A report of macOS says so.
    Report(String),
}

impl fmt::Display for KillCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KillCause::Group(Some(bytes)) => {
                let mb = bytes / 1_000_000;
                write!(f, "out of memory in its cgroup, which is limited to {mb} MB")
            }
            KillCause::Group(None) => write!(f, "out of memory in its cgroup"),
            KillCause::System => write!(f, "the system ran out of memory"),
            KillCause::Report(report) => write!(f, "{report}"),
        }
    }
}

impl KillTally {
    /// Reads the counters for a running process.
    pub fn of(pid: u32) -> Self {
        Self::below(Path::new("/"), pid)
    }

    /// Reads the counters for a process of another program.
    pub fn of_program(pid: u32) -> Self {
        Self { name: system::name(pid), ..Self::of(pid) }
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    fn below(root: &Path, pid: u32) -> Self {
        Self {
            pid,
            name: String::new(),
            boot: system::boot_session(),
            group: group(root, pid),
            system: system_kills(root),
        }
    }

    /// Explains why a signal ended the process, if the system killed it for lack of memory.
    pub fn cause(&self) -> Option<KillCause> {
        self.cause_below(Path::new("/"))
    }

    fn cause_below(&self, root: &Path) -> Option<KillCause> {
        self.of_group().or_else(|| {
            let (before, now) = (self.system?, system_kills(root)?);
            (now > before).then_some(KillCause::System)
        })
    }

    /// Explains the end of a process whose exit status is unknown. If it has a control group, only kills there count,
    /// since one elsewhere need not have been its own.
    pub fn cause_unseen(&self) -> Option<KillCause> {
        match self.group {
            Some(_) => self.of_group(),
            None => self.cause(),
        }
    }

    /// Explains the end by kills in its control group only. Without an exit status, a kill elsewhere need not have been
    /// its own.
    pub fn of_group(&self) -> Option<KillCause> {
        let before = self.group.as_ref()?;
        let now = at(&before.folder)?;
        (now.number == before.number && now.kills > before.kills)
            .then(|| KillCause::Group(limit_of(&before.folder)))
    }

    /// Reads the counters again; unchanged if the process is gone.
    pub fn again(&self) -> Self {
        let root = Path::new("/");
        let now = Self { group: group(root, self.pid), system: system_kills(root), ..self.clone() };
        if system::lives(self.pid) { now } else { self.clone() }
    }

    /// What macOS reports since `began` say of the process, if the system ended it.
    ///
    /// # Errors
    /// There are none on this system, or they may not be read.
    pub fn report_since(&self, began: SystemTime) -> io::Result<Option<KillCause>> {
        let name = match self.name.as_str() {
            "" => ENGINE,
            name => name,
        };
        let found = reports::find(Path::new(REPORTS_FOLDER), (self.pid, name), &self.boot, began)?;
        Ok(found.map(KillCause::Report))
    }
}

fn system_kills(root: &Path) -> Option<u64> {
    value(&root.join("proc/vmstat"), "oom_kill")
}

/// Where a process' group is, in version 2 of control groups or in version 1.
fn group(root: &Path, pid: u32) -> Option<Group> {
    let memberships = fs::read_to_string(root.join(format!("proc/{pid}/cgroup"))).ok()?;
    let groups = root.join("sys/fs/cgroup");
    memberships.lines().find_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next()?, fields.next()?);
        let mount = match controllers {
            "" => groups.clone(),
            list if list.split(',').any(|one| one == "memory") => groups.join("memory"),
            _ => return None,
        };
        // In a container the mount may begin at the group itself.
        let folders = [mount.join(path.trim_start_matches('/')), mount];
        folders.iter().find_map(|folder| at(folder))
    })
}

/// Reads a group's counters.
fn at(folder: &Path) -> Option<Group> {
    Some(Group {
        folder: folder.to_owned(),
        number: fs::metadata(folder).ok()?.ino(),
        kills: kills_in(folder)?,
    })
}

/// Processes of a group that were killed: `memory.events` of version 2, `memory.oom_control` of version 1.
fn kills_in(group: &Path) -> Option<u64> {
    value(&group.join("memory.events"), "oom_kill")
        .or_else(|| value(&group.join("memory.oom_control"), "oom_kill"))
}

/// Bytes that a group may have, if it has a limit of its own.
fn limit_of(group: &Path) -> Option<u64> {
    let read = |name: &str| fs::read_to_string(group.join(name)).ok();
    let text = read("memory.max").or_else(|| read("memory.limit_in_bytes"))?;
    text.trim().parse().ok().filter(|bytes| *bytes < NO_LIMIT)
}

/// The number behind a word at the beginning of a line.
fn value(path: &Path, word: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let mut lines = text.lines().map(|line| line.split_whitespace());
    lines.find_map(|mut line| (line.next()? == word).then(|| line.next()?.parse().ok())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) -> std::io::Result<()> {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        fs::write(path, text)
    }

    /// A file system with one process in one group.
    fn tree(membership: &str, files: &[(&str, &str)]) -> std::io::Result<tempfile::TempDir> {
        let root = tempfile::tempdir()?;
        write(&root.path().join("proc/7/cgroup"), membership)?;
        for (name, text) in files {
            write(&root.path().join(name), text)?;
        }
        Ok(root)
    }

    #[test]
    fn oom_kills_are_counted_in_cgroup_v1_and_v2() -> std::io::Result<()> {
        let second = tree(
            "0::/system.slice/pomona.service\n",
            &[
                (
                    "sys/fs/cgroup/system.slice/pomona.service/memory.events",
                    "low 0\nhigh 0\nmax 12\noom 3\noom_kill 2\noom_group_kill 0\n",
                ),
                ("sys/fs/cgroup/system.slice/pomona.service/memory.max", "600000000\n"),
            ],
        )?;
        let first = tree(
            "9:name=systemd:/\n4:memory:/docker/ab\n0::/\n",
            &[
                (
                    "sys/fs/cgroup/memory/docker/ab/memory.oom_control",
                    "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n",
                ),
                ("sys/fs/cgroup/memory/docker/ab/memory.limit_in_bytes", "9223372036854771712\n"),
            ],
        )?;
        for (root, file, limit) in [
            (&second, "sys/fs/cgroup/system.slice/pomona.service/memory.events", Some(600_000_000)),
            (&first, "sys/fs/cgroup/memory/docker/ab/memory.oom_control", None),
        ] {
            let tally = KillTally::below(root.path(), 7);
            assert_eq!(tally.group.as_ref().map(|group| group.kills), Some(2));
            assert_eq!(tally.of_group(), None);
            write(&root.path().join(file), "oom 4\noom_kill 3\n")?;
            assert_eq!(tally.of_group(), Some(KillCause::Group(limit)));
            assert_eq!(tally.cause(), tally.of_group());
            let mut anew = tally;
            if let Some(group) = &mut anew.group {
                group.number += 1;
            }
            assert_eq!(anew.of_group(), None, "a group that was made anew");
        }
        Ok(())
    }

    #[test]
    fn kill_outside_a_cgroup_is_a_system_oom_kill() -> std::io::Result<()> {
        let vmstat = |kills: u32| format!("nr_free_pages 9\noom_kill {kills}\n");
        let root = tree("", &[("proc/vmstat", &vmstat(4))])?;
        let tally = KillTally::below(root.path(), 7);
        assert_eq!(tally.cause_below(root.path()), None);
        write(&root.path().join("proc/vmstat"), &vmstat(5))?;
        assert_eq!(tally.cause_below(root.path()), Some(KillCause::System));
        Ok(())
    }

    #[test]
    fn container_uses_the_mounted_cgroup() -> std::io::Result<()> {
        let root = tree("0::/../outside\n", &[("sys/fs/cgroup/memory.events", "oom_kill 0\n")])?;
        let tally = KillTally::below(root.path(), 7);
        assert_eq!(tally.group.map(|group| group.kills), Some(0));
        Ok(())
    }

    #[test]
    fn missing_counters_report_no_cause() -> std::io::Result<()> {
        let root = tempfile::tempdir()?;
        let tally = KillTally::below(root.path(), 7);
        assert_eq!((&tally.group, tally.system), (&None, None));
        assert_eq!(tally.of_group(), None);
        assert!(tally.report_since(SystemTime::now()).is_err() || cfg!(target_os = "macos"));
        Ok(())
    }
}
