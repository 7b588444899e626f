//! The self-test before an engine starts. It runs beside the actor's loop, so requests wait as for any start.

use std::collections::BTreeSet;
use std::path::Path;

use pomona_common::machine::selftest::FastPath;

use super::Actor;
use crate::engine_check::{self, EngineFault, Outcome, Record};
use crate::supervisor::EngineProgram;

impl Actor {
    /// The fast paths to switch off; `None` if the program has to be checked first, which then begins.
    pub(super) fn clearance(&mut self, program: &Path) -> Option<BTreeSet<FastPath>> {
        if let Some(record) = self.checked.as_ref().filter(|record| record.is_current(program)) {
            return Some(record.switched_off());
        }
        let (program, stored) = (program.to_owned(), Record::read(&self.folder));
        self.checking
            .spawn(async move { engine_check::check(&program, stored).await });
        None
    }

    /// The protocol version that a cleared `pomona-engine` has reported; `None` for other programs.
    pub(super) fn protocol_of(&self, program: &EngineProgram) -> Option<u16> {
        let is_checked = matches!(program, EngineProgram::Mlx(_));
        self.checked.as_ref().filter(|_| is_checked).map(Record::protocol)
    }

    pub(super) fn on_checked(&mut self, result: Result<Record, EngineFault>) {
        match result {
            Ok(record) => {
                log(&record.outcome);
                // Without a target nothing is written: the folder may be about to be deleted.
                if !self.target.is_empty()
                    && let Err(error) = record.write(&self.folder)
                {
                    tracing::warn!(%error, "failed to save the result of the self-test");
                }
                self.checked = Some(record);
                self.view.failed.clear();
            }
            Err(fault) => {
                tracing::error!(%fault, "engine cannot be started");
                let reason = fault.to_string();
                for model in self.target.clone() {
                    self.give_back_parked(&model, &reason);
                    self.view.failed.insert(model, reason.clone());
                }
                self.wait_before_restart();
            }
        }
        self.publish();
    }
}

fn log(outcome: &Outcome) {
    match outcome {
        Outcome::Tested {
            switched_off,
            failures,
        } => {
            if !switched_off.is_empty() {
                let paths = FastPath::list(switched_off.iter().copied());
                tracing::warn!(paths, "fast paths failed the self-test and are switched off");
            }
            if let Some(check) = failures.first() {
                tracing::error!(
                    check,
                    "the engine failed its self-test, answers may be wrong: run `pomona selftest`"
                );
            }
        }
        Outcome::Unsupported => tracing::info!("the engine has no self-test"),
        Outcome::Inconclusive(why) => tracing::warn!(why, "the engine's self-test gave no result"),
    }
}
