//! The self-test before an engine starts. It runs beside the actor's loop, so requests wait as for any start.

use std::path::PathBuf;

use pomona_common::machine::selftest::FastPath;
use pomona_common::protocol::selftest_problem::SelftestProblem;
use tokio::task::JoinSet;

use super::process::{Clearance, EngineProgram};
use crate::engines::engine_check::{self, EngineFault, Outcome, Record};

pub(super) struct SelfTest {
    /// The node's folder, with the saved result.
    folder: PathBuf,
    /// Whether models load whatever the result.
    is_ignored: bool,
    running: JoinSet<Result<Record, EngineFault>>,
    latest: Option<Record>,
}

/// The end of a self-test.
pub(super) enum Tested {
    /// The program may start.
    Cleared,
    /// The program cannot compute, for this reason.
    Unusable(String),
    Aborted,
}

impl SelfTest {
    pub(super) fn new(folder: PathBuf, is_ignored: bool) -> Self {
        Self { folder, is_ignored, running: JoinSet::new(), latest: None }
    }

    pub(super) fn is_running(&self) -> bool {
        !self.running.is_empty()
    }

    /// The terms on which a program may start; `None` if it has to be tested first, which then begins.
    pub(super) fn clearance(&mut self, program: &EngineProgram) -> Option<Clearance> {
        let EngineProgram::Mlx(path) = program else {
            return Some(Clearance::default());
        };
        if let Some(record) = self.latest.as_ref().filter(|record| record.is_current(path)) {
            return Some(Clearance {
                switched_off: record.switched_off(),
                wrong_checks: if self.is_ignored {
                    Vec::new()
                } else {
                    record.outcome.wrong_checks().to_vec()
                },
                ..Clearance::default()
            });
        }
        let path = path.clone();
        let saved = Record::read(&self.folder);
        self.running.spawn(async move { engine_check::check(&path, saved).await });
        None
    }

    /// What the latest test means for the program that answers; `None` if that is not the tested one.
    pub(super) fn problem(&self, program: &EngineProgram) -> Option<SelftestProblem> {
        let record = self.latest.as_ref().filter(|_| matches!(program, EngineProgram::Mlx(_)))?;
        record.outcome.problem(self.is_ignored)
    }

    /// Waits for the end of the running test; `None` at once if there is none. Cancel-safe.
    pub(super) async fn finished(&mut self) -> Option<Tested> {
        let tested = match self.running.join_next().await? {
            Ok(Ok(record)) => {
                log(&record.outcome);
                self.latest = Some(record);
                Tested::Cleared
            }
            Ok(Err(fault)) => {
                tracing::error!(%fault, "engine cannot be started");
                Tested::Unusable(fault.to_string())
            }
            Err(_) => Tested::Aborted,
        };
        Some(tested)
    }

    pub(super) fn abort(&mut self) {
        self.running.abort_all();
    }

    /// Saves the latest result for the node's next start.
    pub(super) fn save(&self) {
        if let Some(record) = &self.latest
            && let Err(error) = record.write(&self.folder)
        {
            tracing::warn!(%error, "failed to save the result of the self-test");
        }
    }
}

fn log(outcome: &Outcome) {
    match outcome {
        Outcome::Tested { switched_off, failures, .. } => {
            if !switched_off.is_empty() {
                let paths = FastPath::list(switched_off.iter().copied());
                tracing::warn!(paths, "fast paths failed the self-test and are switched off");
            }
            if let Some(check) = failures.first() {
                tracing::error!(check, "the engine failed its self-test: see `pomona doctor`");
            }
        }
        Outcome::Unsupported => tracing::info!("the engine has no self-test"),
        Outcome::Inconclusive(why) => tracing::warn!(why, "the engine's self-test gave no result"),
    }
}
