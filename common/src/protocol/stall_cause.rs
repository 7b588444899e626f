//! The reason for which a node gives batch work no time.

use std::fmt;

use serde::{Deserialize, Serialize};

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
}
