//! The latest readings of the machine, for the engine's supervisor.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_common::Energy;
use pomona_common::machine::report::MachineReport;
use pomona_common::unit::{Bytes, Percent};
use pomona_node_decide::energy::EnergyMeter;
use pomona_node_decide::illness::slows_laptop;
use pomona_node_decide::power_saving::PowerSaving;
use pomona_node_decide::tuning::PowerState;
use pomona_node_decide::{Scarcity, Warmth};

#[derive(Debug)]
pub(crate) struct MachineNow {
    began: Instant,
    /// The setting `probe.script`.
    script: Option<PathBuf>,
    /// Empty while the system is asked again.
    has_battery: Arc<OnceLock<bool>>,
    read: Mutex<Read>,
    meter: Mutex<EnergyMeter>,
}

/// A sequence's account of energy, while it holds a slot. Dropping it closes the account.
pub(super) struct MeteredSlot {
    machine: Arc<MachineNow>,
    sequence: u64,
}

#[derive(Debug, Default)]
struct Read {
    at: Duration,
    scarcity: Scarcity,
    memory_available: Option<u64>,
    warmth: Warmth,
    /// `None` before the first reading.
    power_state: Option<PowerState>,
    power_saving: PowerSaving,
    is_strained: bool,
    /// Source of the latest power that was measured.
    power_source: String,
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

/// The answer decides a machine's role for good, so a failure is not taken for "no".
fn ask_for_battery(script: Option<PathBuf>) -> Arc<OnceLock<bool>> {
    const RETRIES: usize = 20;
    const RETRY_INTERVAL: Duration = Duration::from_secs(1);

    if let Some(known) = pomona_probe::battery(script.as_deref()) {
        return Arc::new(known.into());
    }
    let answer = Arc::new(OnceLock::new());
    let shared = answer.clone();
    std::thread::spawn(move || {
        let ask = |_| {
            std::thread::sleep(RETRY_INTERVAL);
            pomona_probe::battery(script.as_deref())
        };
        shared.set((0..RETRIES).find_map(ask).unwrap_or(true))
    });
    answer
}

impl MachineNow {
    pub(super) fn new(script: Option<PathBuf>) -> Self {
        let has_battery = ask_for_battery(script.clone());
        Self { began: Instant::now(), script, has_battery, read: Mutex::default(), meter: Mutex::default() }
    }

    pub(super) fn battery(&self) -> Option<bool> {
        self.has_battery.get().copied()
    }

    /// An unknown machine counts as a laptop.
    pub(super) fn has_battery(&self) -> bool {
        self.battery().unwrap_or(true)
    }

    /// Asks the probe, since an engine may start before the first reading.
    pub(super) fn usable_memory(&self) -> Option<u64> {
        pomona_probe::usable_memory(self.script.as_deref())
    }

    /// Stores a reading, with the processes that work in the engine's place.
    pub(super) fn note(&self, machine: &MachineReport, family: ProcessTree) {
        let (pressure, power) = (machine.pressure.value(), machine.power.value());
        let (mut read, at) = (self.read(), self.began.elapsed());
        self.meter.lock().note_reading(power.map(|watts| watts.get().into()), at);

        let power_source = if power.is_some() { &machine.power_source } else { &read.power_source }.clone();
        let mut scarcity = read.scarcity;
        scarcity.look(pressure.map(Percent::get), at);
        *read = Read {
            at,
            scarcity,
            memory_available: machine.memory_available.value().map(Bytes::get),
            warmth: Warmth::of(machine),
            power_state: Some(PowerState::of(machine)),
            power_saving: PowerSaving::of(machine),
            is_strained: slows_laptop(machine),
            power_source,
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

    pub(super) fn power_saving(&self) -> PowerSaving {
        self.read().power_saving
    }

    /// Whether heat, a build or low-power mode slows the machine.
    pub(super) fn is_strained(&self) -> bool {
        self.read().is_strained
    }

    /// The processes that work in the engine's place.
    pub(super) fn family(&self) -> ProcessTree {
        self.read().family.clone()
    }

    fn read(&self) -> MutexGuard<'_, Read> {
        self.read.lock()
    }
}

impl MeteredSlot {
    pub(super) fn open(machine: &Arc<MachineNow>, sequence: u64) -> Self {
        let slot = Self { machine: machine.clone(), sequence };
        slot.note_work();
        slot
    }

    pub(super) fn note_work(&self) {
        self.machine.meter.lock().note_work(self.sequence, self.machine.began.elapsed());
    }

    /// Returns the sequence's energy, if the machine's power is known.
    pub(super) fn close(self) -> Option<Energy> {
        let joules = self.close_account()?;
        Some(Energy { joules, source: self.machine.read().power_source.clone() })
    }

    fn close_account(&self) -> Option<f64> {
        self.machine.meter.lock().close(self.sequence, self.machine.began.elapsed())
    }
}

impl Drop for MeteredSlot {
    fn drop(&mut self) {
        self.close_account();
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::unit::{Reading, Watts};

    use super::*;

    #[test]
    fn a_slot_gets_the_energy_of_its_time_and_a_dropped_one_takes_none_of_it() {
        let held = Duration::from_millis(20);
        let now = Arc::new(MachineNow::new(None));
        assert_eq!(MeteredSlot::open(&now, 1).close(), None, "there is no reading yet");

        let machine = MachineReport {
            power: Reading::Measured(Watts(10.0)),
            power_source: "rails".into(),
            ..MachineReport::default()
        };
        now.note(&machine, ProcessTree::default());
        let began = Instant::now();
        drop(MeteredSlot::open(&now, 2));
        let slot = MeteredSlot::open(&now, 3);
        std::thread::sleep(held);

        let energy = slot.close().unwrap();
        let drawn = 10.0 * held.as_secs_f64()..=10.0 * began.elapsed().as_secs_f64();
        assert!(drawn.contains(&energy.joules), "{energy:?}");
        assert_eq!(energy.source, "rails");
    }
}
