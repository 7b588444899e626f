//! The engine's life: which program runs, when it starts again, and how it ends.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, SystemTime};

use pomona_admin::node_state::ENGINE_CRASHES;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::engine::EngineEvent;
use pomona_node_decide::illness::Failures;
use tokio::time::Instant;

use super::device_failures::DeviceLoss;
use super::process::{Clearance, EngineProcess, EngineProgram};
use super::sequences::ExitCause;
use super::view::EngineView;
use crate::engines::adopted::GpuLease;

/// First wait before a restart; doubled while the engine dies young, and without an answer.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// An engine that lived this long died of something new.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Signals that end an engine that is short of memory: SIGKILL of the system, and SIGABRT when Metal or the
/// allocator give up.
const MEMORY_SIGNALS: [i32; 2] = [SIGKILL, 6];
const SIGKILL: i32 = 9;
/// SIGHUP, SIGINT, SIGQUIT and SIGTERM, with which an operator or a shutdown ends a process.
const STOP_SIGNALS: [i32; 4] = [1, 2, 3, 15];

pub(super) struct Engine {
    configured: EngineProgram,
    timeouts: ProgressTimeouts,
    folder: PathBuf,
    /// The server that the GPU is lent to.
    lease: Option<GpuLease>,
    process: Option<EngineProcess>,
    /// The process was told to exit.
    is_closing: bool,
    /// The process was killed because it was wedged.
    is_wedged: bool,
    attempted_at: Instant,
    backoff: Duration,
    restart_at: Instant,
    pub(super) failures: Failures,
}

/// How a process ended.
pub(super) struct Exit {
    pub(super) status: Option<ExitStatus>,
    pub(super) started_at: SystemTime,
    /// It was told to exit: the GPU changes hands, or it has spoiled weights.
    pub(super) was_closed: bool,
    pub(super) was_wedged: bool,
    /// It outlived its pipe, so this node killed it.
    was_enforced: bool,
}

impl Exit {
    pub(super) fn is_kill(&self) -> bool {
        self.was_wedged || self.signal().is_some()
    }

    pub(super) fn cause(&self) -> ExitCause {
        let is_from_outside = |signal| signal == SIGKILL || STOP_SIGNALS.contains(&signal);
        match self.signal() {
            _ if self.was_closed => ExitCause::Closed,
            Some(signal) if is_from_outside(signal) && !self.was_wedged && !self.was_enforced => {
                ExitCause::Killed
            }
            Some(_) | None => ExitCause::Crash,
        }
    }

    /// Whether the engine gave up or crashed by itself, as after a command buffer that macOS has ended.
    pub(super) fn is_failure(&self) -> bool {
        let was_stopped = self.signal().is_some_and(|signal| STOP_SIGNALS.contains(&signal));
        !self.was_closed && !self.was_wedged && !was_stopped && self.memory_signal().is_none()
    }

    /// The signal, if it points to a lack of memory: not one of this node, or an operator's polite one.
    pub(super) fn memory_signal(&self) -> Option<i32> {
        if self.was_wedged || self.was_enforced {
            return None;
        }
        self.signal().filter(|signal| MEMORY_SIGNALS.contains(signal))
    }

    /// How it ended, unless it was asked to.
    fn crash_cause(&self) -> Option<String> {
        match (self.signal(), self.status.and_then(|status| status.code())) {
            _ if self.was_closed => None,
            _ if self.was_wedged || self.was_enforced => Some("by hanging".to_owned()),
            (Some(signal), _) => (!STOP_SIGNALS.contains(&signal)).then(|| format!("by signal {signal}")),
            (None, Some(code)) => Some(format!("with exit status {code}")),
            (None, None) => Some("for an unknown reason".to_owned()),
        }
    }

    fn signal(&self) -> Option<i32> {
        self.status?.signal()
    }
}

impl Engine {
    pub(super) fn new(program: EngineProgram, timeouts: ProgressTimeouts, folder: PathBuf) -> Self {
        // An unreadable lease counts as lent, to be safe.
        let lease = GpuLease::read(&folder).unwrap_or_else(|error| {
            tracing::error!(%error, lasting = true, "cannot read the GPU lease; assuming that an adopted server has the GPU");
            Some(GpuLease::default())
        });
        Self {
            configured: program,
            timeouts,
            folder,
            lease,
            process: None,
            is_closing: false,
            is_wedged: false,
            attempted_at: Instant::now(),
            backoff: INITIAL_BACKOFF,
            restart_at: Instant::now(),
            failures: Failures::default(),
        }
    }

    /// The program to run now: only one may compute on the GPU.
    pub(super) fn program(&self) -> EngineProgram {
        match self.lease {
            Some(_) => EngineProgram::Adopted,
            None => self.configured.clone(),
        }
    }

    pub(super) fn process(&self) -> Option<&EngineProcess> {
        self.process.as_ref()
    }

    /// The node's folder.
    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Whether there is a program, and it does not run.
    pub(super) fn can_start(&self) -> bool {
        self.process.is_none() && self.program() != EngineProgram::None
    }

    pub(super) fn restart_at(&self) -> Instant {
        self.restart_at
    }

    /// Begins an attempt to start, which may need a self-test first. Returns the program.
    pub(super) fn begin_attempt(&mut self) -> EngineProgram {
        self.attempted_at = Instant::now();
        self.program()
    }

    /// Starts the process, or backs off if that fails.
    pub(super) fn start(&mut self, clearance: &Clearance) {
        match EngineProcess::spawn(&self.program(), self.timeouts, clearance) {
            Ok(process) => {
                tracing::info!(pid = process.pid(), "engine started");
                self.process = Some(process);
            }
            Err(error) => {
                tracing::error!(%error, "engine cannot be started");
                self.failures.on_crash("at its start".to_owned(), false);
                self.back_off();
            }
        }
    }

    /// Sets the time of the next attempt.
    pub(super) fn back_off(&mut self) {
        // One that is found wedged has lived for as long as that takes.
        let was_wedged = std::mem::take(&mut self.is_wedged);
        self.backoff = if self.attempted_at.elapsed() > STABLE_AFTER && !was_wedged {
            INITIAL_BACKOFF
        } else {
            (self.backoff * 2).min(MAX_BACKOFF)
        };
        self.restart_at = Instant::now() + self.backoff;
    }

    /// The next event of the process, `None` at its end; pending while none runs. Cancel-safe.
    pub(super) async fn next_event(&mut self) -> Option<EngineEvent> {
        match &mut self.process {
            Some(process) => process.next_event().await,
            None => std::future::pending().await,
        }
    }

    /// Reads the GPU lease. If the GPU changes hands, closes the process and returns true.
    pub(super) fn follow_lease(&mut self) -> bool {
        let lease = match GpuLease::read(&self.folder) {
            Ok(lease) if lease != self.lease => lease,
            // An unreadable file changes nothing.
            Ok(_) | Err(_) => return false,
        };
        tracing::info!(to = lease.as_ref().map(|lease| lease.server.as_str()), "the GPU lease changed");
        self.lease = lease;
        self.failures = Failures::default();
        self.close();
        true
    }

    /// Tells the process to exit. The next one starts as after any other end.
    pub(super) fn close(&mut self) {
        if let Some(process) = &mut self.process {
            process.close();
            self.is_closing = true;
        }
    }

    pub(super) fn kill_wedged(&mut self, why: &str) {
        if let Some(process) = &mut self.process {
            tracing::error!(why, "the engine is wedged: restarting it");
            process.kill();
            self.is_wedged = true;
        }
    }

    pub(super) fn is_wedged(&self) -> bool {
        self.is_wedged
    }

    /// Waits for the exit of the process, if there is one, and backs off.
    pub(super) async fn reap(&mut self) -> Option<Exit> {
        let process = self.process.take()?;
        let (status, was_enforced) = process.end().await;
        let exit = Exit {
            status,
            started_at: SystemTime::now() - self.attempted_at.elapsed(),
            was_closed: std::mem::take(&mut self.is_closing),
            was_wedged: self.is_wedged,
            was_enforced,
        };
        self.back_off();
        Some(exit)
    }

    /// Counts an exit as a crash, unless it was asked for, or the size of a request explains it.
    pub(super) fn count_crash(&mut self, exit: &Exit, loss: Option<&DeviceLoss>, was_answering: bool) {
        if loss.is_some_and(|loss| loss.is_due_to_request(was_answering)) {
            // Shorter requests wait for the next engine.
            self.backoff = INITIAL_BACKOFF;
            self.restart_at = Instant::now() + self.backoff;
        } else if let Some(cause) = loss.map(DeviceLoss::crash_cause).or_else(|| exit.crash_cause()) {
            // The requests that a hang has hit have left by the time of the kill.
            self.failures.on_crash(cause, was_answering || exit.was_wedged);
        }
    }

    /// Notes a client's answer. The next crash is then a new one, and people need not wait long for the restart.
    pub(super) fn on_answer(&mut self) {
        self.failures.on_answer();
        self.backoff = INITIAL_BACKOFF;
    }

    /// Notes that the process has reported, with a model loaded.
    pub(super) fn on_serving(&mut self) {
        if self.attempted_at.elapsed() > STABLE_AFTER {
            self.failures.on_stable();
        }
    }

    /// Ends the process for good. One with a disk cache may finish its writes before it is dropped, which kills it.
    pub(super) async fn stop(&mut self, has_disk_cache: bool) {
        if let Some(mut process) = self.process.take()
            && has_disk_cache
        {
            process.flush().await;
        }
    }

    pub(super) fn describe(&self, view: &mut EngineView) {
        view.pid = self.process().and_then(EngineProcess::pid);
        view.crashes = self
            .failures
            .lasting_crashes()
            .map(|(count, cause)| format!("{ENGINE_CRASHES} ({count} times in a row, last {cause})"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_of_an_operator_or_of_a_lack_of_memory_are_no_failures() {
        let is_failure = |wait_status: i32, was_enforced: bool| {
            let exit = Exit {
                status: Some(ExitStatus::from_raw(wait_status)),
                started_at: SystemTime::UNIX_EPOCH,
                was_closed: false,
                was_wedged: false,
                was_enforced,
            };
            exit.is_failure()
        };
        for signal in [1, 2, 3, 6, 9, 15] {
            assert!(!is_failure(signal, false), "{signal}");
        }
        let (segfault, exit_code_1) = (11, 1 << 8);
        assert!(is_failure(segfault, false) && is_failure(exit_code_1, false) && is_failure(SIGKILL, true));
    }
}
