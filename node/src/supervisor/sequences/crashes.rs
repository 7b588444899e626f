//! What becomes of sequences whose engine has ended.
//!
//! A person's request that has no token yet goes to the next engine, twice. For its last attempt it is a *suspect*:
//! the engine gets no other suspect and no job's line until its first token. So a bad prompt does not fail its
//! bystanders, and a third crash says which prompt it was. A line that the engine had goes back to its job at once.

use pomona_common::machine::gpu_limits::GpuLimits;
use pomona_common::protocol::generation::GenerationEvent;

use super::Sequences;
use super::active::Active;
use crate::supervisor::device_failures::{Blame, DeviceLoss};
use crate::supervisor::models::Models;
use crate::supervisor::process::EngineProcess;

impl Sequences {
    /// Parks sequences for the next engine, and fails those that cannot start again.
    pub(in crate::supervisor) fn on_engine_exit(
        &mut self,
        was_closed: bool,
        loss: Option<&DeviceLoss>,
        limits: &GpuLimits,
    ) {
        self.held_back.clear();
        self.active.retain(|sequence, active| {
            let blame = loss.map_or(Blame::Possible, |loss| loss.blame(*sequence));
            let may_be_cause = !was_closed && blame == Blame::Possible && active.is_computed();
            let is_for_its_job = may_be_cause && active.request.hints.is_job_line;
            if may_be_cause {
                active.note_crash();
            } else if !was_closed && active.is_suspect() {
                // This crash was not the suspect's, so the Mac may be the cause.
                active.has_met_unwell_engine = true;
            }

            if let Some(failure) =
                active.passing_on().filter(|_| !was_closed && blame != Blame::Final && !is_for_its_job)
            {
                active.notify(GenerationEvent::Failed(failure));
                return false;
            }

            let survives = match blame {
                Blame::Possible => !is_for_its_job && active.await_next_engine(was_closed),
                Blame::Cleared => active.await_next_engine(true),
                Blame::Final => false,
            };
            let failure = match loss {
                // A prompt that waited behind the one at fault must not end the next engine.
                _ if survives => limits.refusal(&active.request, None),
                Some(loss) => Some(loss.failure_of(&active.as_running(*sequence), limits)),
                None => Some(active.loss()),
            };
            let Some(failure) = failure else {
                return true;
            };
            active.notify(GenerationEvent::Failed(failure));
            false
        });
    }

    /// Submits the sequences that have waited for a suspect, once that has answered or gone.
    pub(in crate::supervisor) fn resume_held_back(
        &mut self,
        models: &mut Models,
        engine: Option<&EngineProcess>,
    ) {
        if !self.held_back.is_empty() && !self.is_trying_suspect() {
            let held_back = std::mem::take(&mut self.held_back);
            self.submit_suspects_first(held_back.into_iter().collect(), models, engine);
        }
    }

    /// Short suspects go first, so that an editor waits for no agent's prefill.
    pub(super) fn submit_suspects_first(
        &mut self,
        mut sequences: Vec<u64>,
        models: &mut Models,
        engine: Option<&EngineProcess>,
    ) {
        sequences.retain(|sequence| self.active.get(sequence).is_some_and(Active::is_parked));
        sequences.sort_by_key(|sequence| {
            let active = &self.active[sequence];
            if active.is_suspect() { active.request.length() } else { u32::MAX }
        });
        for sequence in sequences {
            self.submit(sequence, models, engine);
        }
    }

    /// Notes a sequence that has to wait for a suspect, and returns whether it has to.
    pub(super) fn hold_back(&mut self, sequence: u64) -> bool {
        let may_crash = |active: &Active| active.is_suspect() || active.request.hints.is_job_line;
        let must_wait = self.active.get(&sequence).is_some_and(may_crash) && self.is_trying_suspect();
        self.held_back.extend(must_wait.then_some(sequence));
        must_wait
    }

    fn is_trying_suspect(&self) -> bool {
        self.active.values().any(|active| active.is_suspect() && active.is_computed())
    }
}
