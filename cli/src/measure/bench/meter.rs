//! Samples the machine's power and conditions during a run, and keeps the run's clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::{MachineReport, Thermal};
use pomona_probe::Probe;
use serde::Serialize;

use super::rates::Interval;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Sensors average over about a second, so the reading of a shorter interval is mostly that of the time before it.
const MIN_INTERVAL_S: f64 = 2.0;

/// The worst conditions of a run; `None` where the machine does not tell.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Conditions {
    pub(super) power_source: Option<String>,
    pub(super) on_battery: Option<bool>,
    pub(super) low_power: Option<bool>,
    pub(super) thermal: Option<Thermal>,
}

#[derive(Default)]
struct Samples {
    /// Seconds since the start, and watts.
    power: Vec<(f64, f64)>,
    conditions: Conditions,
}

/// Its thread ends with the last clone.
#[derive(Clone)]
pub(super) struct Meter {
    pub(super) epoch: Instant,
    samples: Arc<Mutex<Samples>>,
}

impl Meter {
    pub(super) fn start(mut probe: Probe) -> Self {
        let (epoch, samples) = (Instant::now(), Arc::new(Mutex::new(Samples::default())));
        let shared = Arc::downgrade(&samples);
        std::thread::spawn(move || {
            while let Some(samples) = shared.upgrade() {
                let machine = probe.sample(None);
                samples.lock().add(epoch.elapsed().as_secs_f64(), machine);
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        });
        Self { epoch, samples }
    }

    pub(super) fn joules(&self, interval: Interval) -> Option<f64> {
        joules(&self.samples.lock().power, interval)
    }

    pub(super) fn conditions(&self) -> Conditions {
        self.samples.lock().conditions.clone()
    }
}

impl Samples {
    fn add(&mut self, at_s: f64, machine: MachineReport) {
        let worst = &mut self.conditions;
        let on_battery = machine.conditions.supply.value().map(|supply| supply == Supply::Battery);
        worst.on_battery = worst.on_battery.max(on_battery);
        worst.low_power = worst.low_power.max(machine.conditions.low_power.value());
        worst.thermal = worst.thermal.max(machine.thermal.value());
        if let Some(watts) = machine.power.value() {
            self.power.push((at_s, f64::from(watts.get())));
            worst.power_source = Some(machine.power_source);
        }
    }
}

fn joules(power: &[(f64, f64)], interval: Interval) -> Option<f64> {
    let inside = power.iter().filter(|(at_s, _)| (interval.from_s..=interval.to_s).contains(at_s));
    let watts: Vec<_> = inside.map(|(_, watts)| *watts).collect();
    let is_measured = !watts.is_empty() && interval.seconds() >= MIN_INTERVAL_S;
    is_measured.then(|| watts.iter().sum::<f64>() / watts.len() as f64 * interval.seconds())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn energy_needs_readings_from_within_a_long_enough_interval() {
        let power = [(1.0, 5.0), (3.0, 20.0), (5.0, 40.0), (9.0, 5.0)];
        let between = |from_s, to_s| joules(&power, Interval { from_s, to_s, tokens: 1.0 });
        assert_eq!(between(2.0, 6.0), Some(120.0));
        assert_eq!(between(2.5, 3.5), None);
        assert_eq!(between(5.5, 8.5), None);
    }
}
