//! What becomes of sequences whose engine has ended.
//!
//! A person's request that has no token yet goes to the next engine, twice. For its last attempt it is a *suspect*:
//! the engine gets no other suspect and no job's line until its first token. So a bad prompt does not fail its
//! bystanders, and a third crash says which prompt it was. A line that the engine had goes back to its job at once.
//!
//! A client's retry of a prompt that was lost here is a *repeat*. It gets one attempt, after other people's first tokens.

use pomona_common::machine::gpu_limits::GpuLimits;
use pomona_common::protocol::generation::GenerationEvent;

use super::Sequences;
use super::active::Active;
use crate::supervisor::device_failures::{Blame, DeviceLoss};
use crate::supervisor::models::Models;
use crate::supervisor::process::EngineProcess;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::supervisor) enum ExitCause {
    /// This node told the engine to exit.
    Closed,
    /// The system or a person ended it.
    Killed,
    /// The engine ended or hung by itself.
    Crash,
}

impl Sequences {
    /// Parks sequences for the next engine, and fails those that cannot start again.
    pub(in crate::supervisor) fn on_engine_exit(
        &mut self,
        cause: ExitCause,
        loss: Option<&DeviceLoss>,
        limits: &GpuLimits,
    ) {
        let was_closed = cause == ExitCause::Closed;
        self.held_back.clear();
        self.active.retain(|sequence, active| {
            let blame = loss.map_or(Blame::Possible, |loss| loss.blame(*sequence));
            let may_be_cause = !was_closed && blame == Blame::Possible && active.is_computed();
            let is_retried_by_sender = active.request.hints.is_job_line || active.is_repeat;
            // After a failure of the GPU, only a retry on this node shows whether the request's length is the cause.
            let is_unexplained = cause == ExitCause::Crash && loss.is_none();
            let goes_back = may_be_cause && is_unexplained && is_retried_by_sender;
            if goes_back {
                // A failure before the grant is a refusal, after which the router would try the next Mac.
                active.grant();
            }
            if may_be_cause {
                active.note_crash();
            } else if !was_closed && active.is_suspect() {
                // This crash was not the suspect's, so the Mac may be the cause.
                active.has_met_unwell_engine = true;
            }

            if let Some(failure) =
                active.passing_on().filter(|_| !was_closed && blame != Blame::Final && !goes_back)
            {
                active.notify(GenerationEvent::Failed(failure));
                return false;
            }

            let survives = match blame {
                Blame::Possible => !goes_back && active.await_next_engine(was_closed),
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
            (active.is_repeat, if active.is_suspect() { active.request.length() } else { u32::MAX })
        });
        for sequence in sequences {
            self.submit(sequence, models, engine);
        }
    }

    /// Notes a sequence that has to wait for another one's first token, and returns whether it has to.
    pub(super) fn hold_back(&mut self, sequence: u64) -> bool {
        let awaits_token =
            |other: &Active| other.is_computed() && !other.has_answered && !other.request.hints.is_job_line;
        let must_wait = self.active.get(&sequence).is_some_and(|active| {
            let may_crash = active.is_suspect() || active.request.hints.is_job_line;
            (may_crash && self.is_trying_suspect())
                || (active.is_repeat && self.active.values().any(awaits_token))
        });
        self.held_back.extend(must_wait.then_some(sequence));
        must_wait
    }

    fn is_trying_suspect(&self) -> bool {
        self.active.values().any(|active| active.is_suspect() && active.is_computed())
    }
}
