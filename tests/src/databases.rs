//! The ways in which a stopped coordinator loses its databases.

use std::fs;

use crate::{Machine, SOON, eventually};

const LOG: &str = "coordinator/log.redb";
const STATE: &str = "coordinator/state.redb";

#[derive(Debug, Clone, Copy)]
pub enum Loss {
    DamagedState,
    EmptyLog,
    MissingState,
    BothMissing,
    WholeFolder,
}

impl Loss {
    /// Each can follow the earlier ones on one machine.
    pub const ALL: [Self; 5] =
        [Self::DamagedState, Self::EmptyLog, Self::MissingState, Self::BothMissing, Self::WholeFolder];

    pub fn inflict(self, machine: &Machine) {
        let remove = |file: &str| drop(fs::remove_file(machine.path(file)));
        match self {
            Self::DamagedState => fs::write(machine.path(STATE), [7; 8192]).expect("a file"),
            Self::EmptyLog => fs::write(machine.path(LOG), []).expect("a file"),
            Self::MissingState => remove(STATE),
            Self::BothMissing => [LOG, STATE].into_iter().for_each(remove),
            Self::WholeFolder => fs::remove_dir_all(machine.path("coordinator")).expect("a folder"),
        }
    }
}

/// Starts a machine's coordinator, which must end by itself with a lost state. Returns its error.
pub fn refused_start(machine: &mut Machine) -> String {
    let earlier = machine.log().len();
    machine.spawn_with(&["coordinator"], "none");

    let mut error = None;
    eventually("the start ends", SOON, || {
        let log = machine.log().split_off(earlier);
        assert!(!log.contains("coordinator is up"), "it has started:\n{log}");
        error = log
            .split_inclusive('\n')
            .find(|line| line.contains("has lost its state") && line.ends_with('\n'))
            .map(str::to_owned);
        error.is_some()
    });

    machine.stop();
    error.expect("an error")
}
