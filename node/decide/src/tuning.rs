//! Decides when the machine allows its engine to tune itself. The engine decides when it is idle.

use std::time::Duration;

use pomona_common::Watts;
use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::MachineReport;

use crate::pace::Warmth;

/// Wait after the last obstacle. Tuning draws power itself, and would otherwise start and stop every second.
const RESUME_DELAY: Duration = Duration::from_secs(30);

/// The readings of a machine that bear on tuning.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PowerState {
    warmth: Warmth,
    supply: Option<Supply>,
    is_low_power: bool,
    has_charge: bool,
}

impl PowerState {
    pub fn of(machine: &MachineReport) -> Self {
        let conditions = &machine.conditions;
        Self {
            warmth: Warmth::of(machine),
            supply: conditions.supply.value(),
            is_low_power: conditions.low_power.value() == Some(true),
            has_charge: conditions.battery.value().is_some(),
        }
    }

    pub fn is_on_battery(&self) -> bool {
        self.supply == Some(Supply::Battery)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct TuningConditions {
    pub power: PowerState,
    /// Holds when the battery's readings fail, too.
    pub is_laptop: bool,
    /// As for batch work, it does not apply to an unattended machine.
    pub budget: Option<Watts>,
    pub is_short_of_memory: bool,
    pub is_draining: bool,
}

impl TuningConditions {
    /// Whether work may run that no client has asked for, if a pace keeps it within the power budget.
    pub fn allow_optional_work(&self) -> bool {
        let power = self.power;
        let is_on_mains = power.supply.map_or(self.trust_unknown(), |supply| supply == Supply::Mains);
        let is_hindered =
            power.is_low_power || power.warmth.is_delicate || self.is_short_of_memory || self.is_draining;
        is_on_mains && !is_hindered
    }

    fn are_calm(&self) -> bool {
        let warmth = self.power.warmth;
        let is_within =
            |budget: Watts| warmth.watts.map_or(self.trust_unknown(), |watts| watts.get() <= budget.get());
        self.allow_optional_work() && (warmth.is_alone || self.budget.is_none_or(is_within))
    }

    /// An unknown reading counts against a machine with a battery only.
    fn trust_unknown(&self) -> bool {
        !self.is_laptop && !self.power.has_charge
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct TuningPermit {
    not_before: Duration,
}

impl TuningPermit {
    /// Whether the engine may tune; `now` is since some fixed moment.
    pub fn allows(&mut self, conditions: &TuningConditions, now: Duration) -> bool {
        if !conditions.are_calm() {
            self.not_before = now + RESUME_DELAY;
        }
        now >= self.not_before
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::report::Thermal;
    use pomona_common::unit::Reading::{Measured, Unavailable};

    use super::*;

    /// A laptop on mains at 10 W of its 35, after `change`.
    fn laptop(change: impl FnOnce(&mut MachineReport)) -> TuningConditions {
        let mut machine = MachineReport { power: Measured(Watts(10.0)), ..MachineReport::default() };
        machine.conditions.supply = Measured(Supply::Mains);
        change(&mut machine);
        TuningConditions {
            power: PowerState::of(&machine),
            is_laptop: true,
            budget: Some(Watts(35.0)),
            ..TuningConditions::default()
        }
    }

    #[test]
    fn each_obstacle_stops_tuning_until_it_has_been_gone_for_a_while() {
        let calm = laptop(|_| {});
        for obstacle in [
            laptop(|machine| machine.conditions.supply = Measured(Supply::Battery)),
            laptop(|machine| machine.conditions.supply = Unavailable),
            laptop(|machine| machine.conditions.low_power = Measured(true)),
            laptop(|machine| machine.conditions.activity.capture = Measured(true)),
            laptop(|machine| machine.power = Measured(Watts(36.0))),
            laptop(|machine| machine.power = Unavailable),
            laptop(|machine| machine.thermal = Measured(Thermal::Fair)),
            TuningConditions { is_short_of_memory: true, ..calm },
            TuningConditions { is_draining: true, ..calm },
        ] {
            let mut permit = TuningPermit::default();
            let allowed = [(0, calm), (1, obstacle), (30, calm), (31, calm)]
                .map(|(second, conditions)| permit.allows(&conditions, Duration::from_secs(second)));
            assert_eq!(allowed, [true, false, false, true], "{obstacle:?}");
        }
    }

    #[test]
    fn a_desktop_without_readings_and_an_unattended_laptop_may_tune() {
        let desktop = TuningConditions { budget: Some(Watts(35.0)), ..TuningConditions::default() };
        let unattended = laptop(|machine| {
            machine.power = Measured(Watts(60.0));
            machine.conditions.activity.locked = Measured(true);
        });
        assert!(desktop.are_calm() && unattended.are_calm());
    }
}
