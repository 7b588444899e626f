//! For how long one gate of a node is passed, or is not any more, and what was measured meanwhile.

use std::collections::VecDeque;
use std::time::Duration;

use pomona_common::policy::gate::{Gate, Stage};

use super::rules::{Remedy, Rule};
use crate::records::gates::{MAX_SAMPLES, Sample};
use crate::smoothing::Sustained;

/// Time without reports or measurements after which timers start again; shorter gaps only stop them.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default)]
pub(super) struct Times {
    /// Counted since the gate came to this stage, at this time.
    stage: (Stage, u64),
    over: Sustained,
    under: Sustained,
    samples: VecDeque<(Duration, f32)>,
}

impl Times {
    /// A look: what was measured, if anything could be, and whether it counts as too much.
    pub(super) fn note(
        &mut self,
        rule: &Rule,
        stage: (Stage, u64),
        value: Option<f32>,
        counts: bool,
        now: Duration,
    ) {
        if self.stage != stage {
            self.stage = stage;
            (self.over, self.under) = Default::default();
        }
        let Some(value) = value else {
            return;
        };
        self.over.note(value > rule.limit && counts, now);
        self.under.note(value <= rule.clears_at, now);
        // Half of them are from before it was passed.
        let apart = rule.trips_after.max(rule.clears_after) / (MAX_SAMPLES as u32 / 2);
        let before = self.samples.iter().rev().nth(1);
        let is_close = before.is_some_and(|(at, _)| now.saturating_sub(*at) < apart);
        if is_close {
            // The latest one is always there.
            self.samples.pop_back();
        }
        self.samples.push_back((now, value));
        if self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }
    }

    /// Nothing is measured: it is neither above nor below, and after a while what was is over.
    pub(super) fn pause(&mut self, passed: Duration, now: Duration) {
        let measured = self.samples.back().map(|(at, _)| now.saturating_sub(*at));
        let is_gone = measured.is_none_or(|ago| ago > SILENCE_TIMEOUT);
        self.over.pause(passed, is_gone);
        self.under.pause(passed, is_gone);
    }

    /// What was measured last.
    pub(super) fn latest(&self) -> Option<f32> {
        self.samples.back().map(|(_, value)| *value)
    }

    /// The next stage, and why, when it is time for it. One that moves models away may come to its last
    /// stage again, for the next one.
    pub(super) fn next(&self, rule: &Rule, now: Duration) -> Option<(Stage, String)> {
        let value = self.latest()?;
        let over = self.over.lasted(now);
        let second = rule.secondary;
        let escalates = |over| second.is_some_and(|(after, _)| over >= after);
        let relocates = second.is_some_and(|(_, remedy)| remedy == Remedy::Relocate);
        let (to, lasted) = match (over, self.under.lasted(now), self.stage.0) {
            (Some(over), _, Stage::Clear) if over >= rule.trips_after => (Stage::Tripped, over),
            (Some(over), _, Stage::Tripped) if escalates(over) => (Stage::Escalated, over),
            (Some(over), _, Stage::Escalated) if relocates && escalates(over) => (Stage::Escalated, over),
            (_, Some(under), Stage::Tripped | Stage::Escalated) if under >= rule.clears_after => {
                (Stage::Clear, under)
            }
            _ => return None,
        };
        Some((to, reason(rule, to, value, lasted.as_secs())))
    }

    pub(super) fn evidence(&self, now: Duration) -> Vec<Sample> {
        let samples = self.samples.iter();
        samples.map(|(at, value)| Sample::ago(now.saturating_sub(*at).as_secs(), *value)).collect()
    }
}

/// Names the measurement behind a transition, with its unit and what it is a share of.
fn reason(rule: &Rule, to: Stage, value: f32, lasted_s: u64) -> String {
    let measured = match rule.gate {
        Gate::Swap => format!("{value:.0} MB of swap"),
        Gate::Tail => format!("p95 TTFT at {value:.1} x the median"),
        Gate::Residency => format!("engine at {value:.0} % of RAM"),
        Gate::Kills => format!("{value:.0} engine kills"),
        Gate::Comfort => format!("power at {value:.0} % of the budget"),
    };
    let unit = rule.unit;
    match to {
        Stage::Clear => format!("{measured}, at most {} {unit} for {lasted_s} s", rule.clears_at),
        _ => format!("{measured}, over the limit of {} {unit} for {lasted_s} s", rule.limit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::gate_rules::rule;

    #[test]
    fn a_reason_names_the_quantity_and_the_unit_of_its_limit() {
        let tripped = reason(rule(Gate::Comfort), Stage::Tripped, 133.3, 60);
        assert_eq!(tripped, "power at 133 % of the budget, over the limit of 100 % for 60 s");
        let cleared = reason(rule(Gate::Swap), Stage::Clear, 12.0, 61);
        assert_eq!(cleared, "12 MB of swap, at most 576 MB for 61 s");
    }
}
