//! The share of time for agents, on a machine whose owner wants them within the power budget too. A person waits for
//! them, so unlike batch they begin at full speed and never stop.

use std::time::Duration;

use pomona_common::{Class, Request, Watts};

use super::{Pacer, Warmth};

/// Lowest pace, percent, whatever the machine draws.
const MIN_AGENT_PACE: u32 = 20;
/// Time without agents for which their pace is kept. It outlasts most tool calls.
const PACE_MEMORY: Duration = Duration::from_mins(1);

/// Whether the pace of agents applies to a request. Servers of other programs cannot be paced.
pub fn is_agent(request: &Request) -> bool {
    request.class == Class::Interactive && request.has_default_class() && request.task.text().is_none()
}

#[derive(Debug, Clone, Default)]
pub struct AgentPacer {
    /// `None` until power exceeds the budget while an agent runs.
    pacer: Option<Pacer>,
    /// When an agent last ran.
    worked: Duration,
}

impl AgentPacer {
    /// As [`Pacer::look`]; `works` tells whether the engine has requests of agents.
    pub fn look(&mut self, warmth: Warmth, budget: Option<Watts>, works: bool, at: Duration) -> u32 {
        // The machine counts as unattended while its user waits for an agent without typing.
        let warmth = Warmth { is_alone: false, ..warmth };
        if works {
            self.worked = at;
        }
        if budget.is_none() || at.saturating_sub(self.worked) > PACE_MEMORY {
            self.pacer = None;
        }
        let is_over = warmth.watts.zip(budget).is_some_and(|(watts, budget)| watts.get() > budget.get());
        if works && is_over {
            self.pacer.get_or_insert_default();
        }
        let Some(pacer) = &mut self.pacer else {
            return 100;
        };
        if works {
            return pacer.look(warmth, budget, true, at).max(MIN_AGENT_PACE);
        }
        // The power between two turns says nothing of the next one's.
        pacer.looked = Some(at);
        pacer.pace().max(MIN_AGENT_PACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Option<Watts> = Some(Watts(35.0));

    /// Returns the pace after so many seconds with the same reading.
    fn after(pacer: &mut AgentPacer, seconds: std::ops::Range<u64>, watts: f32, works: bool) -> u32 {
        let warmth = Warmth { watts: Some(Watts(watts)), ..Warmth::default() };
        seconds.map(|at| pacer.look(warmth, BUDGET, works, Duration::from_secs(at))).last().unwrap_or(0)
    }

    #[test]
    fn pacing_begins_over_the_budget_and_outlasts_a_tool_call() {
        let mut pacer = AgentPacer::default();
        assert_eq!(after(&mut pacer, 0..100, 34.0, true), 100, "within the budget");
        assert_eq!(after(&mut pacer, 100..110, 90.0, false), 100, "a build without an agent");
        assert_eq!(after(&mut pacer, 110..200, 90.0, true), MIN_AGENT_PACE);
        let pace = after(&mut pacer, 200..220, 15.0, true);
        assert!((40..50).contains(&pace), "{pace}");
        assert_eq!(after(&mut pacer, 220..240, 90.0, false), pace);
        assert_eq!(after(&mut pacer, 240..260, 5.0, false), pace);
        assert_eq!(after(&mut pacer, 260..261, 28.7, true), pace);
        assert_eq!(after(&mut pacer, 261..330, 5.0, false), 100, "a minute later");
    }

    #[test]
    fn pacing_ends_without_a_budget_or_a_sensor_but_not_without_input() {
        let hot = Warmth { watts: Some(Watts(90.0)), ..Warmth::default() };
        for (warmth, budget, pace) in [
            (hot, None, 100),
            (Warmth::default(), BUDGET, 100),
            (Warmth { is_alone: true, ..hot }, BUDGET, MIN_AGENT_PACE),
        ] {
            let mut pacer = AgentPacer::default();
            assert_eq!(after(&mut pacer, 0..5, 90.0, true), MIN_AGENT_PACE);
            assert_eq!(pacer.look(warmth, budget, true, Duration::from_secs(20)), pace, "{warmth:?}");
        }
    }
}
