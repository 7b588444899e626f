//! One run of the engine process and its pipes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use pomona_common::Failure;
use pomona_common::machine::launch_limits::{LAUNCH_LIMITS_VARIABLE, LaunchLimits};
use pomona_common::machine::selftest::{DISABLE_VARIABLE, FastPath, WRONG_CHECKS_VARIABLE};
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_wire::WireError;
use tokio::io::{AsyncWrite, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::engines::engine_check::disable_value;
use crate::engines::read_frame;

/// Capacity of the queue to the engine, which takes commands between two steps.
const COMMANDS: usize = 4096;
/// Capacity of the queue from the engine.
const EVENTS: usize = 4096;

/// MLX ends computations on CUDA for good once they have had 800 different shapes, however long that took.
const SHAPES_CHECK: &str = "MLX_ENABLE_CACHE_THRASHING_CHECK";

/// Time to wait for the exit of a killed process.
const REAP: Duration = Duration::from_secs(5);
/// Time for a stopping engine to write its last blocks; less than the node waits for its tasks.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The program that runs as engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EngineProgram {
    /// `pomona-engine` at this path.
    Mlx(PathBuf),
    /// This program's own echo engine.
    Echo {
        step_ms: u64,
    },
    /// A proxy to a server of another program.
    Adopted,
    None,
}

/// The terms on which a program starts. The default is for the echo and adopted engines.
#[derive(Default)]
pub(super) struct Clearance {
    pub(super) switched_off: BTreeSet<FastPath>,
    /// See [`WRONG_CHECKS_VARIABLE`].
    pub(super) wrong_checks: Vec<String>,
    pub(super) launch_limits: LaunchLimits,
}

/// A running engine. Dropping it kills the process.
pub(super) struct EngineProcess {
    child: Child,
    commands: mpsc::Sender<EngineCommand>,
    events: mpsc::Receiver<EngineEvent>,
    /// The echo and adopted engines have no caches, transfers, drafts or tuning.
    is_mlx: bool,
    /// Reader and writer of the pipes; they end with it.
    _tasks: JoinSet<()>,
}

impl EngineProcess {
    pub(super) fn spawn(
        program: &EngineProgram,
        timeouts: ProgressTimeouts,
        clearance: &Clearance,
    ) -> std::io::Result<Self> {
        let mut command = match program {
            EngineProgram::Mlx(path) => {
                let mut command = Command::new(path);
                command.env(SHAPES_CHECK, "0");
                command.env(DISABLE_VARIABLE, disable_value(&clearance.switched_off));
                command.env(WRONG_CHECKS_VARIABLE, clearance.wrong_checks.join("\n"));
                command.env(LAUNCH_LIMITS_VARIABLE, clearance.launch_limits.to_string());
                command
            }
            EngineProgram::Echo { step_ms } => {
                let mut command = Command::new(pomona_api::own_program()?);
                command.args(["echo-engine", "--step-ms", &step_ms.to_string()]);
                command
            }
            EngineProgram::Adopted => {
                let mut command = Command::new(pomona_api::own_program()?);
                command.arg("adopted-engine").args([
                    format!("--progress-s={}", timeouts.progress_s),
                    format!("--batch-progress-s={}", timeouts.batch_progress_s),
                    format!("--min-prefill-tok-s={}", timeouts.min_prefill_tok_s),
                ]);
                command
            }
            EngineProgram::None => return Err(std::io::Error::other("no engine is configured")),
        };
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(std::io::Error::other("the engine has no pipes"));
        };
        let (commands, outgoing) = mpsc::channel(COMMANDS);
        let (incoming, events) = mpsc::channel(EVENTS);
        let mut tasks = JoinSet::new();
        tasks.spawn(write_commands(outgoing, stdin, incoming.downgrade()));
        tasks.spawn(read_events(stdout, incoming));
        Ok(Self { child, commands, events, is_mlx: matches!(program, EngineProgram::Mlx(_)), _tasks: tasks })
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    pub(super) fn is_mlx(&self) -> bool {
        self.is_mlx
    }

    pub(super) fn ask_for_report(&self) {
        self.send(EngineCommand::Report);
    }

    /// The next event; `None` at the end of its pipe. Cancel-safe.
    pub(super) async fn next_event(&mut self) -> Option<EngineEvent> {
        self.events.recv().await
    }

    /// Passes a command on; false when the engine does not take any more.
    pub(super) fn send(&self, command: EngineCommand) -> bool {
        self.commands.try_send(command).is_ok()
    }

    /// Closes the engine's input, on which it exits. The end of its pipe tells when it has.
    pub(super) fn close(&mut self) {
        self.commands = mpsc::channel(1).0;
    }

    /// Closes the engine's input, and gives it some time to finish its writes.
    pub(super) async fn flush(&mut self) {
        self.close();
        let exited = async { while self.events.recv().await.is_some() {} };
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, exited).await;
    }

    /// Ends the process at once; the end of its pipe tells when it has.
    pub(super) fn kill(&mut self) {
        // Fails only when it has ended already.
        let _ = self.child.start_kill();
    }

    /// Waits for the exit after the pipe has closed, else kills the process. Also returns whether it had to.
    pub(super) async fn end(mut self) -> (Option<ExitStatus>, bool) {
        let timeout = Duration::from_secs(2);
        if let Ok(status) = tokio::time::timeout(timeout, self.child.wait()).await {
            return (status.ok(), false);
        }
        let _ = self.child.start_kill();
        // One that the kernel holds is left to it: dropping the handle reaps it later.
        let status = tokio::time::timeout(REAP, self.child.wait()).await;
        (status.ok().and_then(Result::ok), true)
    }
}

/// Writes commands. A start that cannot be encoded fails its sequence through `events`, which is weak because the end
/// of that channel tells of the engine's end.
async fn write_commands(
    mut commands: mpsc::Receiver<EngineCommand>,
    mut pipe: impl AsyncWrite + Unpin,
    events: mpsc::WeakSender<EngineEvent>,
) {
    while let Some(command) = commands.recv().await {
        match pomona_wire::encode(&command) {
            Ok(frame) => {
                if pipe.write_all(&frame).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                if let EngineCommand::Start { sequence, .. } = command
                    && let Some(events) = events.upgrade()
                {
                    let event = GenerationEvent::Failed(failure_of(error));
                    let _ = events.send(EngineEvent::Sequence { sequence, event }).await;
                }
            }
        }
    }
}

fn failure_of(error: WireError) -> Failure {
    match error {
        WireError::Refused { failure, .. } => *failure,
        other => Failure::internal(format!("the request cannot be sent to the engine: {other}")),
    }
}

async fn read_events(pipe: ChildStdout, events: mpsc::Sender<EngineEvent>) {
    let mut reader = BufReader::new(pipe);
    loop {
        match read_frame::<EngineEvent>(&mut reader).await {
            Ok(Some(event)) => {
                if events.send(event).await.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            Err(error) => {
                tracing::error!(%error, "engine sent a bad frame");
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::Request;
    use pomona_wire::Message;

    use super::*;

    #[tokio::test]
    async fn a_start_that_cannot_be_encoded_fails_its_sequence_only() {
        let request = Box::new(Request {
            grammar: Some("a".repeat(EngineCommand::LIMIT + 1).into()),
            ..Request::new("m".parse().unwrap())
        });
        let (commands, outgoing) = mpsc::channel(2);
        commands.try_send(EngineCommand::Start { sequence: 7, request }).unwrap();
        commands.try_send(EngineCommand::Report).unwrap();
        drop(commands);
        let (incoming, mut events) = mpsc::channel(1);
        let mut pipe = Vec::<u8>::new();
        write_commands(outgoing, &mut pipe, incoming.downgrade()).await;
        assert_matches!(
            events.try_recv(),
            Ok(EngineEvent::Sequence { sequence: 7, event: GenerationEvent::Failed(_) })
        );
        assert_eq!(pipe, pomona_wire::encode(&EngineCommand::Report).unwrap());
    }
}
