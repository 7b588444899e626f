//! Watches the server that answers in the engine's place, and its child processes, for kills by the system. Some
//! servers run each model in a process of its own, which can be killed without the server.
//!
//! The node is not their parent, so it gets no exit status. It only knows that a process is gone, and that the kernel
//! has counted an out-of-memory kill since it was last seen, or that a report of macOS names it.

use std::time::{Duration, SystemTime};

use pomona_common::ModelName;
use pomona_probe::{KillCause, KillTally};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::supervisor::Message;
use crate::supervisor::last_run::reported;
use crate::supervisor::machine_now::ProcessTree;

/// Number of a server's child processes that are watched, the largest first.
pub(super) const MOST: usize = 16;
/// The end of a child counts while the server works for this node, and this long afterwards. At other times the child
/// may have worked for others, or not at all.
const LATELY: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Served {
    server: Seen,
    started: Vec<Seen>,
    asked: Option<Instant>,
}

/// What is known of processes that are gone.
pub(super) enum Ended {
    /// The kernel has counted a kill since they were last seen.
    Killed(KillCause),
    /// Nothing yet; reports may explain it.
    Unknown(Vec<Seen>),
}

impl Ended {
    /// Explains the end of these processes. One kill may have ended them all, as a group.
    fn of(gone: Vec<Seen>) -> Self {
        match gone.iter().find_map(Seen::cause) {
            Some(cause) => Self::Killed(cause),
            None => Self::Unknown(gone),
        }
    }
}

impl Served {
    /// `None` if it is gone already.
    pub(super) fn by(pid: u32) -> Option<Self> {
        Some(Self { server: Seen::of(pid)?, started: Vec::new(), asked: None })
    }

    /// Notes that the server works for this node.
    pub(super) fn works(&mut self) {
        self.asked = Some(Instant::now());
    }

    /// Checks all processes, and explains the end of children that are gone. If the server itself is gone, nothing is
    /// explained: all of them end with it.
    pub(super) fn look(&mut self, family: &ProcessTree) -> Ended {
        if self.server.is_gone() {
            return Ended::Unknown(Vec::new());
        }
        self.server.look();
        let gone: Vec<Seen> = self.started.extract_if(.., |one| one.is_gone()).collect();
        self.started.iter_mut().for_each(Seen::look);
        if family.server == self.server.pid {
            let largest = &family.started[..family.started.len().min(MOST)];
            self.started.retain(|one| largest.contains(&one.pid));
            let is_new = |pid: &&u32| self.started.iter().all(|one| one.pid != **pid);
            let new: Vec<Seen> = largest.iter().filter(is_new).filter_map(|pid| Seen::of(*pid)).collect();
            self.started.extend(new);
        }
        if self.asked.is_none_or(|asked| asked.elapsed() > LATELY) {
            return Ended::Unknown(Vec::new());
        }
        let ended = Ended::of(gone);
        if matches!(ended, Ended::Killed(_)) {
            // The kill was another process's.
            self.server.forgive();
            self.started.iter_mut().for_each(Seen::forgive);
        }
        ended
    }

    /// Explains the end of the server, if it is gone.
    pub(super) fn ended(self) -> Ended {
        Ended::of(Some(self.server).filter(Seen::is_gone).into_iter().collect())
    }
}

/// A process of the server, as last seen.
#[derive(Debug)]
pub(super) struct Seen {
    pid: u32,
    /// Kills counted when the process was certainly alive: at the check before the latest.
    tally: KillTally,
    latest: KillTally,
    began: SystemTime,
}

impl Seen {
    fn of(pid: u32) -> Option<Self> {
        let tally = KillTally::of_program(pid);
        pomona_probe::lives(pid).then(|| Self { pid, latest: tally.clone(), tally, began: SystemTime::now() })
    }

    /// Kills counted while the process lives are not its own. One check late, since a kill is counted before the
    /// process is gone.
    fn look(&mut self) {
        let again = self.latest.again();
        self.tally = std::mem::replace(&mut self.latest, again);
    }

    /// Attributes all kills counted so far to another process.
    fn forgive(&mut self) {
        self.look();
        self.look();
    }

    fn is_gone(&self) -> bool {
        !pomona_probe::lives(self.pid)
    }

    /// The kill that the kernel has counted since the process was last seen.
    fn cause(&self) -> Option<KillCause> {
        self.tally.cause_unseen()
    }

    /// Waits for a report that names the process.
    pub(super) async fn find_report(self, model: ModelName, messages: mpsc::WeakSender<Message>) {
        if let Some(cause) = reported(&self.tally, self.began).await
            && let Some(messages) = messages.upgrade()
        {
            let _ = messages.send(Message::KilledBefore { model, cause }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    fn waits() -> std::io::Result<Child> {
        Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn()
    }

    /// Number of processes that a check finds gone.
    fn gone(served: &mut Served, server: u32, started: &[u32]) -> usize {
        let started = started.to_vec();
        match served.look(&ProcessTree { server, started }) {
            Ended::Killed(_) => usize::MAX,
            Ended::Unknown(gone) => gone.len(),
        }
    }

    #[test]
    fn busy_server_child_processes_are_monitored() -> std::io::Result<()> {
        let mut children = [waits()?, waits()?, waits()?, waits()?];
        let pids = children.each_ref().map(Child::id);
        let mut end = |child: usize| children[child].kill().and_then(|()| children[child].wait());
        let server = pids[0];
        let mut served = Served::by(server).ok_or(std::io::ErrorKind::NotFound)?;
        assert_eq!(gone(&mut served, server, &pids[1..]), 0);
        // Nothing is known of a server that works for others, or of another server.
        end(1)?;
        assert_eq!(gone(&mut served, server, &pids[2..]), 0);
        served.works();
        assert_eq!(gone(&mut served, 1, &[]), 0);
        end(2)?;
        assert_eq!(gone(&mut served, server, &pids[3..]), 1);
        assert_eq!(gone(&mut served, server, &pids[3..]), 0, "told once");
        // Processes that the server no longer has are ignored.
        assert_eq!(gone(&mut served, server, &[]), 0);
        end(3)?;
        assert_eq!(gone(&mut served, server, &[]), 0);
        end(0)?;
        assert!(matches!(served.ended(), Ended::Unknown(gone) if gone.len() == 1));
        Ok(())
    }
}
