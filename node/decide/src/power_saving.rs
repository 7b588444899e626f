//! Decides whether a machine sheds batch work only to save its battery.

use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::{MachineReport, Thermal};
use pomona_common::{ShedLevel, Shedding, Watts};

/// The readings that tell a saving of power from heat.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PowerSaving {
    /// The machine is on battery, or in low-power mode.
    is_on: bool,
    is_hot: bool,
    watts: Option<Watts>,
}

impl PowerSaving {
    pub fn of(machine: &MachineReport) -> Self {
        let conditions = &machine.conditions;
        Self {
            is_on: conditions.supply.value() == Some(Supply::Battery)
                || conditions.low_power.value() == Some(true),
            is_hot: machine.thermal.value() >= Some(Thermal::Serious),
            watts: machine.power.value(),
        }
    }

    /// Whether the machine sheds batch work, and neither heat nor memory is a cause.
    pub fn explains(self, shedding: Shedding, budget: Option<Watts>) -> bool {
        let is_over_budget = self.watts.zip(budget).is_some_and(|(watts, budget)| watts > budget);
        let is_short_of_memory = shedding.frees_memory || shedding.shed_level >= ShedLevel::Unload;

        shedding.shed_level > ShedLevel::Normal
            && self.is_on
            && !(self.is_hot || is_over_budget || is_short_of_memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_battery_explains_shedding_only_on_a_cool_machine_with_memory() {
        let saving = PowerSaving { is_on: true, is_hot: false, watts: Some(Watts(10.0)) };
        let shedding = Shedding { shed_level: ShedLevel::MoveRunning, frees_memory: false };
        let budget = Some(Watts(35.0));
        assert!(saving.explains(shedding, budget));

        for (case, saving, shedding) in [
            ("on mains", PowerSaving { is_on: false, ..saving }, shedding),
            ("hot", PowerSaving { is_hot: true, ..saving }, shedding),
            ("over its budget", PowerSaving { watts: Some(Watts(36.0)), ..saving }, shedding),
            ("short of memory", saving, Shedding { frees_memory: true, ..shedding }),
            ("not shedding", saving, Shedding::default()),
        ] {
            assert!(!saving.explains(shedding, budget), "{case}");
        }
    }
}
