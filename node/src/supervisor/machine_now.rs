//! The latest readings of the machine, for the engine's supervisor.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_common::Energy;
use pomona_common::machine::report::MachineReport;
use pomona_common::unit::{Bytes, Percent};
use pomona_node_decide::tuning::PowerState;
use pomona_node_decide::{Scarcity, Warmth};

#[derive(Debug)]
pub(crate) struct MachineNow {
    began: Instant,
    read: Mutex<Read>,
}

#[derive(Debug, Default)]
struct Read {
    at: Duration,
    scarcity: Scarcity,
    memory_available: Option<u64>,
    warmth: Warmth,
    /// `None` before the first reading.
    power_state: Option<PowerState>,
    /// Watts, and what they were read from.
    power: Option<(f64, String)>,
    family: ProcessTree,
}

/// An adopted server and the processes that it has started, the largest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct ProcessTree {
    /// The server's process; 0 for none.
    pub(crate) server: u32,
    /// Processes other than the engine.
    pub(crate) started: Vec<u32>,
}

impl MachineNow {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), read: Mutex::default() }
    }

    /// Stores a reading, with the processes that work in the engine's place.
    pub(super) fn note(&self, machine: &MachineReport, family: ProcessTree) {
        let (pressure, power) = (machine.pressure.value(), machine.power.value());
        let (mut read, at) = (self.read(), self.began.elapsed());
        let mut scarcity = read.scarcity;
        scarcity.look(pressure.map(Percent::get), at);
        *read = Read {
            at,
            scarcity,
            memory_available: machine.memory_available.value().map(Bytes::get),
            warmth: Warmth::of(machine),
            power_state: Some(PowerState::of(machine)),
            power: power.map(|watts| (watts.get().into(), machine.power_source.clone())),
            family,
        };
    }

    /// Time of the reading, since the start.
    pub(super) fn read_at(&self) -> Duration {
        self.read().at
    }

    /// Whether the whole system is short of memory, not only the engine.
    pub(super) fn is_short_of_memory(&self) -> bool {
        self.read().scarcity.is_short()
    }

    pub(super) fn memory_available(&self) -> Option<u64> {
        self.read().memory_available
    }

    pub(super) fn warmth(&self) -> Warmth {
        self.read().warmth
    }

    pub(super) fn power_state(&self) -> Option<PowerState> {
        self.read().power_state
    }

    /// Energy of an answer for which the engine worked so many milliseconds, if power and time are known.
    pub(super) fn energy(&self, milliseconds: f64) -> Option<Energy> {
        let (watts, source) = self.read().power.clone().filter(|_| milliseconds > 0.0)?;
        let joules = watts * milliseconds / 1e3;
        Some(Energy { joules, source })
    }

    /// The processes that work in the engine's place.
    pub(super) fn family(&self) -> ProcessTree {
        self.read().family.clone()
    }

    fn read(&self) -> MutexGuard<'_, Read> {
        self.read.lock()
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::unit::{Reading, Watts};

    use super::*;

    #[test]
    fn energy_is_attributed_by_compute_time() {
        let now = MachineNow::new();
        assert_eq!(now.energy(200.0), None, "nobody has looked");
        let machine = MachineReport {
            power: Reading::Measured(Watts(10.0)),
            power_source: "rails".into(),
            ..MachineReport::default()
        };
        now.note(&machine, ProcessTree::default());
        let energy = now.energy(200.0).map(|energy| (energy.joules, energy.source));
        assert_eq!(energy, Some((2.0, "rails".to_owned())));
        assert_eq!(now.energy(0.0), None);
    }
}
