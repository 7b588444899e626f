//! Throttles agent requests to a duty cycle, by pausing between their steps.
//!
//! An *agent request* names no priority class (`is_unmarked`), and counts as interactive by default. An *editor
//! request* is explicitly marked as interactive, and is never throttled.

use std::time::Duration;

use pomona_common::Class;

use super::Scheduler;
use crate::sequence::Sequence;

/// Throttling is suspended this long before a queued request would time out, so that throttling causes no timeouts.
const QUEUE_MARGIN: Duration = Duration::from_mins(1);

impl Scheduler {
    /// Limits the steps of agent requests to this percentage of the time. Background and batch work does not fill the
    /// pauses: it still gets only its configured share of their time.
    pub fn set_agent_pace(&mut self, percent: u32) {
        self.agent_pace.set(percent.max(1));
    }

    /// Whether agent requests are being throttled now. Throttling is suspended while an editor request is queued or
    /// running, because both kinds of request share the same steps.
    pub fn paces_agents(&self) -> bool {
        let interactive = || self.sequences.values().filter(|sequence| sequence.class == Class::Interactive);
        let can_wait =
            |sequence: &Sequence| sequence.is_running() || sequence.expires > self.now + QUEUE_MARGIN;
        self.agent_pace.is_throttled()
            && interactive().any(Sequence::is_running)
            && interactive().all(|sequence| sequence.is_unmarked && can_wait(sequence))
    }

    /// Whether a pace limits a sequence's share of the time.
    pub(super) fn is_paced(&self, sequence: &Sequence) -> bool {
        match sequence.class {
            Class::Interactive => sequence.is_unmarked && self.agent_pace.is_throttled(),
            Class::Background => false,
            Class::Batch => self.pace.is_throttled(),
        }
    }

    /// End of the agents' current throttling pause, if any.
    pub(super) fn agent_rest(&self, now: Duration) -> Option<Duration> {
        self.agent_pace.rest(now).filter(|_| self.paces_agents())
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::EngineKnobs;

    use super::*;
    use crate::{Caching, Decision, NewSequence};

    const STEP: Duration = Duration::from_millis(20);
    /// Simulated timer jitter: every pause lasts this much too long.
    const TIMER_DELAY: Duration = Duration::from_millis(5);
    const AGENT: (Class, bool) = (Class::Interactive, true);

    /// Returns the shares of time spent in interactive steps and in all steps, with agents at a duty cycle of 20 %.
    fn shares(knobs: EngineKnobs, requests: &[(Class, bool)]) -> (f64, f64) {
        let mut scheduler = Scheduler::new(knobs);
        scheduler.add_model("m".parse().unwrap(), 1, 100_000);
        scheduler.set_agent_pace(20);
        for (id, &(class, is_unmarked)) in (0..).zip(requests) {
            let tokens = vec![0; if class == Class::Interactive { 10 } else { 90_000 }];
            let new = NewSequence {
                id,
                model: "m".parse().unwrap(),
                class,
                is_unmarked,
                tokens,
                max_new: 2000,
                begun: false,
                claim: Default::default(),
                caching: Caching::default(),
            };
            scheduler.submit(new, Duration::ZERO).unwrap();
        }
        let [mut now, mut interactive, mut busy] = [Duration::ZERO; 3];
        while now < Duration::from_secs(20) {
            scheduler.admit(now);
            match scheduler.compose(now) {
                Decision::Begin(step) => {
                    (now, busy) = (now + STEP, busy + STEP);
                    interactive += STEP * u32::from(step.class == Class::Interactive);
                    scheduler.complete(&step, |_| 0);
                }
                Decision::WaitUntil(at, _) => now = at + TIMER_DELAY,
                other => panic!("{other:?}"),
            }
        }
        (interactive.div_duration_f64(now), busy.div_duration_f64(now))
    }

    #[test]
    fn agents_keep_their_share_and_less_urgent_work_does_not_fill_their_rests() {
        for other in [AGENT, (Class::Background, false), (Class::Batch, false)] {
            let (agents, all) = shares(EngineKnobs::default(), &[AGENT, other]);
            assert!((0.199..0.21).contains(&agents) && all < 0.41, "{other:?}: {agents}, {all}");
            assert_eq!(all > agents, other != AGENT, "{other:?}");
        }
    }

    #[test]
    fn nothing_rests_beside_an_editor_or_a_queue_that_may_time_out_or_without_agents() {
        let mut one_slot = EngineKnobs::default();
        one_slot.interactive.max_slots = 1;
        for (knobs, requests) in [
            (EngineKnobs::default(), &[AGENT, (Class::Interactive, false)][..]),
            (one_slot, &[AGENT, AGENT]),
            (EngineKnobs::default(), &[(Class::Background, false)]),
        ] {
            assert!(shares(knobs, requests).1 > 0.98, "{requests:?}");
        }
    }
}
