//! The reason for which a node gives batch work no time.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::machine::conditions::{PRESSURE_HYSTERESIS, PRESSURE_MAX};
use crate::machine::report::NodeReport;
use crate::policy::shedding::ShedLevel;
use crate::unit::Watts;

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StallCause {
    MemoryPressure,
    /// The ladder has paused it.
    Shedding,
    /// The machine is over its budget, or was a moment ago.
    PowerBudget {
        budget: Watts,
        draw: Option<Watts>,
    },
}

impl StallCause {
    /// Chooses among the restrictions that a node has put on its engine. `spent_budget` is its power budget while that
    /// leaves batch work no time. Memory comes first, because it holds back background work too.
    pub fn of(
        is_short_of_memory: bool,
        shed_level: ShedLevel,
        spent_budget: Option<Watts>,
        draw: Option<Watts>,
    ) -> Option<Self> {
        if is_short_of_memory {
            return Some(Self::MemoryPressure);
        }
        if shed_level >= ShedLevel::Pause {
            return Some(Self::Shedding);
        }
        Some(Self::PowerBudget { budget: spent_budget?, draw })
    }

    /// Guesses from its report for a node up to 0.5.0, which names no cause.
    pub fn guess(report: &NodeReport, shed_level: ShedLevel, budget: Option<Watts>) -> Option<Self> {
        if report.engine.as_ref()?.standing() == 0 {
            return None;
        }

        let machine = &report.machine;
        let budget = budget.filter(|_| !machine.conditions.activity.is_unattended());
        let draw = machine.power.value();
        let is_over_budget = draw.zip(budget).is_some_and(|(draw, budget)| draw > budget);

        // A shortage lasts into the band below the limit. That band is blamed only where no other cause shows.
        let has_other_cause = is_over_budget || shed_level >= ShedLevel::Pause;
        let limit = if has_other_cause { PRESSURE_MAX } else { PRESSURE_MAX - PRESSURE_HYSTERESIS };
        let is_short_of_memory = machine.pressure.value().is_some_and(|percent| percent.get() > limit);

        Self::of(is_short_of_memory, shed_level, budget, draw)
    }

    /// Its value of the label `reason` in metrics.
    pub const fn label(self) -> &'static str {
        match self {
            Self::MemoryPressure => "memory",
            Self::Shedding => "shedding",
            Self::PowerBudget { .. } => "power",
        }
    }

    /// The sentence for a cause that may be missing: a newer node's cause can be unknown to this program.
    pub fn describe(cause: Option<Self>) -> String {
        cause.map_or_else(|| "the cause is unknown".to_owned(), |cause| cause.to_string())
    }
}

impl fmt::Display for StallCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::MemoryPressure => f.write_str("it is low on memory"),
            Self::Shedding => f.write_str("it sheds batch work"),
            Self::PowerBudget { budget, draw: Some(draw) } if draw > budget => {
                write!(f, "it draws {:.0} W, over its power budget of {:.0} W", draw.get(), budget.get())
            }
            Self::PowerBudget { budget, .. } => {
                write!(f, "it is cooling down to its power budget of {:.0} W", budget.get())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::report::{ClassReport, EngineReport};
    use crate::unit::{Percent, Reading};
    use crate::{Class, EngineKnobs};

    const BUDGET: Option<Watts> = Some(Watts(45.0));

    #[test]
    fn the_cause_is_a_restriction_in_force_and_memory_comes_first() {
        for (is_short, shed_level, spent_budget, expected) in [
            (false, ShedLevel::Normal, None, None),
            (false, ShedLevel::Tighten, None, None),
            (true, ShedLevel::Normal, None, Some("memory")),
            (true, ShedLevel::Pause, BUDGET, Some("memory")),
            (false, ShedLevel::Pause, BUDGET, Some("shedding")),
            (false, ShedLevel::Hold, BUDGET, Some("power")),
        ] {
            let cause = StallCause::of(is_short, shed_level, spent_budget, Some(Watts(5.0)));
            assert_eq!(cause.map(StallCause::label), expected, "{is_short} {shed_level} {spent_budget:?}");
        }
    }

    #[test]
    fn a_draw_is_called_over_the_budget_only_while_it_is() {
        let sentence = |draw| StallCause::PowerBudget { budget: Watts(45.0), draw }.to_string();
        assert_eq!(sentence(Some(Watts(60.0))), "it draws 60 W, over its power budget of 45 W");
        for draw in [Some(Watts(44.0)), None] {
            assert_eq!(sentence(draw), "it is cooling down to its power budget of 45 W");
        }
    }

    #[test]
    fn the_guess_for_an_older_node_follows_its_readings() {
        for (watts, pressure, shed_level, budget, expected) in [
            (5.0, 90.0, ShedLevel::Normal, BUDGET, Some("memory")),
            (5.0, 75.0, ShedLevel::Normal, BUDGET, Some("memory")),
            (60.0, 75.0, ShedLevel::Normal, BUDGET, Some("power")),
            (44.0, 10.0, ShedLevel::Hold, BUDGET, Some("power")),
            (5.0, 75.0, ShedLevel::Pause, BUDGET, Some("shedding")),
            (60.0, 10.0, ShedLevel::Normal, None, None),
        ] {
            let cause = StallCause::guess(&stalled_report(watts, pressure), shed_level, budget);
            assert_eq!(cause.map(StallCause::label), expected, "{watts} W, {pressure} %, {shed_level}");
        }

        let idle = NodeReport { engine: Some(EngineReport::default()), ..stalled_report(5.0, 10.0) };
        assert_eq!(StallCause::guess(&idle, ShedLevel::Normal, BUDGET), None);
    }

    fn stalled_report(watts: f32, pressure: f32) -> NodeReport {
        let engine = EngineReport {
            knobs: EngineKnobs::default().paced(0),
            classes: [(Class::Batch, ClassReport { waiting: 1, ..ClassReport::default() })].into(),
            ..EngineReport::default()
        };
        let mut report = NodeReport { engine: Some(engine), ..NodeReport::default() };
        report.machine.power = Reading::Measured(Watts(watts));
        report.machine.pressure = Reading::Measured(Percent(pressure));
        report
    }
}
