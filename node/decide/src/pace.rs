//! The share of time that a machine gives to batch work, so that it stays cool and quiet for its user: as much as its
//! power budget leaves room for, and none while other work such as a build exceeds the budget. The node decides this
//! every second from its own sensors. The offload ladder acts later: it moves work off a machine that stays too warm.

mod agents;

use std::time::Duration;

use pomona_common::Watts;
use pomona_common::machine::report::{MachineReport, Thermal};

pub use agents::{AgentPacer, is_agent};

/// Target share of the power budget. It is below what the ladder calls calm (`COMFORT_LEFT`), so that a node can step
/// down while it works on batch, and leaves room for its person's own requests.
const POWER_SETPOINT: f32 = 0.82;
/// The same during a call, when fans are heard first, or with a warm chip, which slows down its person's work as well.
const QUIET_POWER_SETPOINT: f32 = 0.7;
/// Percentage points per second by which the pace changes when power is off by the whole budget. Sensors lag by some
/// seconds, and full pace draws two or three times the budget: with twice the gain it would oscillate.
const CONTROLLER_GAIN: f32 = 5.0;
/// Initial pace of batch work, percent, while its power draw is unknown.
const INITIAL_PACE: f32 = 20.0;
/// Lowest pace within the budget, percent, so that batch work does not stall there.
const MIN_PACE: f32 = 5.0;
/// After power exceeded the budget, batch rests until power is down to this share of it, or has stayed within the
/// budget for [`RESUME_DELAY`]. Otherwise batch would start and stop every second near the limit.
const RESUME_POWER_SHARE: f32 = 0.95;
const RESUME_DELAY: Duration = Duration::from_secs(10);
/// Longest time that one reading stands for.
const MAX_READING_GAP: Duration = Duration::from_secs(5);
/// Time after which failing readings are given up, and with them the power budget.
const READING_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Warmth {
    /// Power of the whole machine, if it can be read.
    pub watts: Option<Watts>,
    /// Whether the machine is known to be unattended.
    pub is_alone: bool,
    /// Whether the lower target applies: its person is in a call, or the chip is warm.
    pub is_delicate: bool,
}

impl Warmth {
    pub fn of(machine: &MachineReport) -> Self {
        let activity = &machine.conditions.activity;
        let in_call = [activity.video, activity.capture];
        let in_call = in_call.iter().any(|reading| reading.value() == Some(true));
        let thermal = machine.thermal.value();
        Self {
            watts: machine.power.value(),
            is_alone: activity.is_unattended(),
            is_delicate: in_call || thermal.is_some_and(|thermal| thermal >= Thermal::Fair),
        }
    }
}

#[derive(Debug, Clone)]
pub struct Pacer {
    percent: f32,
    /// When power last exceeded the budget, while batch rests because of it.
    above: Option<Duration>,
    looked: Option<Duration>,
}

impl Default for Pacer {
    fn default() -> Self {
        Self { percent: INITIAL_PACE, above: None, looked: None }
    }
}

impl Pacer {
    /// Returns the pace from now on, percent of the time, for a power budget of `comfort` (`None`: no limit); `works`
    /// tells whether batch sequences are in slots. `at` is when the machine was read, by a clock that stops while it
    /// sleeps: looking at one reading twice changes nothing.
    pub fn look(&mut self, warmth: Warmth, comfort: Option<Watts>, works: bool, at: Duration) -> u32 {
        let Some(comfort) = comfort.filter(|_| !warmth.is_alone) else {
            *self = Self::default();
            return 100;
        };
        let Some(watts) = warmth.watts else {
            let is_fresh = |looked: Duration| at.saturating_sub(looked) < READING_TIMEOUT;
            if self.looked.is_some_and(is_fresh) {
                return self.pace();
            }
            *self = Self::default();
            return 100;
        };
        let before = self.looked.replace(at);
        let passed = before.map_or(Duration::ZERO, |before| at.saturating_sub(before));
        let aim = if warmth.is_delicate { QUIET_POWER_SETPOINT } else { POWER_SETPOINT };
        let off = (aim * comfort.get() - watts.get()) / comfort.get().max(1.0);
        let seconds = passed.min(MAX_READING_GAP).as_secs_f32();
        // An impossible reading must not stop batch for good.
        let off = if off.is_finite() { off.clamp(-3.0, 1.0) } else { 0.0 };
        let most = if works { 100.0 } else { INITIAL_PACE };
        self.percent = (self.percent + CONTROLLER_GAIN * seconds * off).clamp(MIN_PACE, most);
        // Above the budget batch rests at once, whatever draws the power.
        let draws = |share: f32| watts.get() > share * comfort.get();
        self.above = match self.above {
            _ if draws(1.0) => Some(at),
            above => {
                above.filter(|above| draws(RESUME_POWER_SHARE) && at.saturating_sub(*above) < RESUME_DELAY)
            }
        };
        self.pace()
    }

    fn pace(&self) -> u32 {
        if self.above.is_some() { 0 } else { self.percent.round() as u32 }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::unit::Reading;
    use proptest::prelude::*;

    use super::*;

    const COMFORT: Option<Watts> = Some(Watts(35.0));

    fn draws(watts: f32) -> Warmth {
        Warmth { watts: Some(Watts(watts)), ..Warmth::default() }
    }

    fn at(second: u64) -> Duration {
        Duration::from_secs(second)
    }

    /// Power of a simulated machine whose sensors follow in three seconds.
    fn settled(idle: f32, full: f32, comfort: f32, is_delicate: bool) -> Vec<f32> {
        let (mut pacer, mut watts, mut seen) = (Pacer::default(), idle, Vec::new());
        for second in 0..300 {
            let warmth = Warmth { is_delicate, ..draws(watts) };
            let pace = pacer.look(warmth, Some(Watts(comfort)), true, at(second)) as f32;
            let towards = idle + (full - idle) * pace / 100.0;
            watts += (towards - watts) * (1.0 - (-1.0f32 / 3.0).exp());
            seen.push(watts);
        }
        seen
    }

    #[test]
    fn power_settles_within_the_budget() {
        // Watts when idle, at full pace, and of the power budget: a MacBook Pro, one with a Max, an Air.
        for (idle, full, comfort) in [(5.0, 65.0, 35.0), (7.5, 120.0, 45.0), (3.5, 24.0, 8.0)] {
            for (is_delicate, aim) in [(false, POWER_SETPOINT), (true, QUIET_POWER_SETPOINT)] {
                let seen = settled(idle, full, comfort, is_delicate);
                assert!(seen.iter().all(|watts| *watts <= comfort), "{seen:?}");
                let last = &seen[100..];
                assert!(last.iter().all(|watts| (watts / comfort - aim).abs() < 0.03), "{last:?}");
            }
        }
        // A machine that stays within its budget is not slowed down.
        assert!(*settled(4.0, 20.0, 45.0, false).last().unwrap_or(&0.0) > 19.5);
    }

    #[test]
    fn batch_pauses_during_a_build_and_resumes() {
        let mut pacer = Pacer::default();
        let before = pacer.look(draws(20.0), COMFORT, true, at(0));
        for second in 1..=10 {
            assert_eq!(pacer.look(draws(60.0), COMFORT, true, at(second)), 0, "at once");
        }
        // It resumes whether or not sequences wait in slots: none enter one meanwhile.
        let mut idle = pacer.clone();
        for second in 11..30 {
            pacer.look(draws(15.0), COMFORT, true, at(second));
            idle.look(draws(15.0), COMFORT, false, at(second));
        }
        assert!(pacer.look(draws(15.0), COMFORT, true, at(30)) > before);
        assert_eq!(idle.look(draws(15.0), COMFORT, false, at(30)), 20);
        // New work begins slowly. Without a budget, or on an unattended machine, there is no limit.
        assert_eq!(pacer.look(draws(5.0), COMFORT, false, at(31)), 20);
        assert_eq!(pacer.look(draws(90.0), None, true, at(32)), 100);
        let alone = Warmth { is_alone: true, ..draws(90.0) };
        assert_eq!(pacer.look(alone, COMFORT, true, at(33)), 100);
    }

    /// Between the target and the budget, where the ladder does nothing, batch goes on.
    #[test]
    fn power_just_within_budget_does_not_pause_batch() {
        let mut pacer = Pacer::default();
        for second in 0..60 {
            pacer.look(draws(34.0), COMFORT, true, at(second));
        }
        assert_eq!(pacer.look(draws(34.0), COMFORT, true, at(60)), 5);
        // Above the budget it rests until power is a little below it, also while nothing can be read.
        for (watts, second, pace) in [(36.0, 61, 0), (34.0, 62, 0), (33.0, 63, 5), (36.0, 64, 0)] {
            assert_eq!(pacer.look(draws(watts), COMFORT, true, at(second)), pace, "{watts} W");
        }
        assert_eq!(pacer.look(Warmth::default(), COMFORT, true, at(65)), 0);
        for (second, pace) in [(66, 0), (73, 0), (74, 5), (75, 5)] {
            assert_eq!(pacer.look(draws(34.0), COMFORT, true, at(second)), pace, "{second}");
        }
    }

    #[test]
    fn calls_and_heat_lower_the_setpoint_but_missing_sensors_do_not() {
        let with = |change: fn(&mut MachineReport)| {
            let mut machine = MachineReport::default();
            change(&mut machine);
            Warmth::of(&machine)
        };
        let nothing = with(|_| {});
        assert_eq!(nothing, Warmth::default());
        assert!(with(|machine| machine.conditions.activity.capture = Reading::Measured(true)).is_delicate);
        assert!(with(|machine| machine.conditions.activity.video = Reading::Measured(true)).is_delicate);
        assert!(with(|machine| machine.thermal = Reading::Measured(Thermal::Fair)).is_delicate);
        assert!(!with(|machine| machine.thermal = Reading::Measured(Thermal::Nominal)).is_delicate);
        assert!(!with(|machine| machine.conditions.activity.indexing = Reading::Measured(true)).is_delicate);
    }

    #[test]
    fn reading_applies_once_and_failed_reading_keeps_the_pace() {
        let mut pacer = Pacer::default();
        let mut look = |warmth, second| pacer.look(warmth, COMFORT, true, at(second));
        look(draws(10.0), 0);
        let pace = look(draws(10.0), 1);
        for _ in 0..60 {
            assert_eq!(look(draws(10.0), 1), pace);
        }
        assert_eq!(look(Warmth::default(), 2), pace);
        assert_eq!(look(Warmth::default(), 10), pace);
        assert_eq!(look(Warmth::default(), 11), 100);
        // It starts again, and a reading after a minute counts for a few seconds only.
        assert_eq!(look(draws(33.0), 12), 20);
        assert_eq!(look(draws(33.0), 72), 17);
    }

    proptest! {
        #[test]
        fn pace_stays_in_range_and_recovers(
            readings in proptest::collection::vec((any::<f32>(), any::<f32>(), any::<bool>(), 0u64..100), 1..50)
        ) {
            let mut pacer = Pacer::default();
            let mut now = Duration::ZERO;
            for (watts, comfort, works, passed) in readings {
                now += Duration::from_secs(passed);
                let pace = pacer.look(draws(watts), Some(Watts(comfort)), works, now);
                prop_assert!((0..=100).contains(&pace), "{pace}");
            }
            // It recovers from impossible readings.
            for _ in 0..60 {
                now += Duration::from_secs(1);
                pacer.look(draws(5.0), COMFORT, true, now);
            }
            prop_assert!(pacer.percent > 90.0, "{}", pacer.percent);
        }
    }
}
