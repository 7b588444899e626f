//! Expected latency of a node's own requests, and whether they go elsewhere.

use std::collections::BTreeSet;
use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Request, Slo};
use pomona_node_decide::{IngressTarget, Strain};

use super::{Node, Slowdown};
use crate::engine::Requester;

/// Milliseconds for which steps count while the Mac reports heat, as in docs/reference/thresholds.md.
const SLOW_STEPS: u64 = 300_000;
/// How late a probe says that a build is over, in milliseconds.
const PROBE_LAG_MS: u64 = 12_000;
/// Minimum slowdown of a prompt that may leave, in milliseconds: half of the budget of 800. The node itself demands
/// nine tenths, because it only sees noisy step times.
const SLOWED_MS: f64 = 400.0;

impl Node {
    /// Records its engine's prompt steps.
    pub(super) fn note_prompts(&mut self, now: u64) {
        let at = Duration::from_millis(self.machine.running(now));
        for step in self.engine.take_prompts() {
            self.promptness.note_step(&step, at);
        }
    }

    /// Notes the end of an answer that came to its endpoint.
    pub(super) fn note_end(&mut self, number: u64, event: &GenerationEvent, now: u64) {
        let at = Duration::from_millis(self.machine.running(now));
        if let (GenerationEvent::Finished { accounting, .. }, Some(asked)) =
            (event, self.answers.asked(number))
            && self.answers.is_whole(number, accounting)
        {
            self.promptness.note_answer(asked, accounting, at);
        }
    }

    /// Whether a request may leave although the node is awake and has the model: its engine is ill, or by the Mac's
    /// true speed its prefill takes over `SLOWED_MS` longer than usual, now or when the steps ran that the node goes by.
    pub(super) fn may_leave(&self, number: u64, asked: &Request, now: u64) -> bool {
        let Slowdown { usual_ms, times } = self.true_slowdown(number, asked, now);
        usual_ms * (times - 1.0) > SLOWED_MS || self.illness(now).is_some()
    }

    pub(super) fn true_slowdown(&self, number: u64, asked: &Request, now: u64) -> Slowdown {
        let running = self.machine.running(now);
        let counts = if Strain::of(&self.mac.report()).is_warm { SLOW_STEPS } else { PROBE_LAG_MS };
        let lately = self.slowed.filter(|(at, _)| running - at <= counts);
        let times = lately.map_or(1.0, |(_, times)| times).max(self.mac.times());
        let record = self.engine.models().find(|record| record.name == asked.model);
        // Once it runs, its own row counts as cached.
        let admitted = self.engine.cached_of((Requester::Here, number));
        let kept = admitted.unwrap_or_else(|| self.engine.kept(asked));
        let tokens = (asked.prompt.len() as u32).saturating_sub(kept);
        let usual_ms = record.map_or(0.0, |record| self.mac.usual_ms(record.weight_bytes, tokens));
        Slowdown { usual_ms, times }
    }

    /// Answers granted here that will be late.
    pub(super) fn late(&self, now: u64) -> BTreeSet<u64> {
        let asked = self.answers.not_begun(IngressTarget::Here);
        let late = asked.filter(|(_, asked, at)| self.is_late(asked, now - at, now));
        late.map(|(number, ..)| number).collect()
    }

    /// Whether a request would be late here because the machine is slowed down.
    pub(super) fn is_late(&self, asked: &Request, waited: u64, now: u64) -> bool {
        let at = Duration::from_millis(self.machine.running(now));
        let slo = Slo::of(asked.class);
        self.leaves_late && self.promptness.is_late((asked, Duration::from_millis(waited)), &slo, at)
    }
}
