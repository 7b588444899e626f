//! One request in the engine.

use std::time::Duration;

use pomona_common::{Accounting, Chunk, Failure, Request, Reuse, Task};
use pomona_grammar::Constraint;
use pomona_sched::LoopGuard;

use crate::encoded::Encoded;
use crate::worker::images::SequenceImages;
use crate::worker::phases::{Phase, Phases};

/// What the engine knows of a sequence beyond the scheduler's counts. Times are since the
/// engine started.
#[derive(Debug)]
pub(crate) struct Sequence {
    pub(crate) request: Request,
    /// Tokens emitted, here or by the node that it is resumed from.
    pub(crate) answer: Vec<u32>,
    pub(crate) arrived: Duration,
    pub(crate) prefill_started: Option<Duration>,
    pub(crate) first_token: Option<Duration>,
    pub(crate) last_token: Option<Duration>,
    pub(crate) step_share_ms: f64,
    /// Prompt tokens taken from a kept prefix.
    pub(crate) cached: u32,
    pub(crate) reuse: Reuse,
    /// Its next token, if a step that was queued ahead has computed it.
    pub(crate) next_token: Option<u32>,
    pub(crate) constraint: Option<Constraint>,
    pub(crate) loop_guard: Option<LoopGuard>,
    /// Log-probabilities of prompt tokens that are not sent yet.
    pub(crate) scores: Vec<Chunk>,
    /// Number of scored prompt tokens, with the first, which has no score.
    pub(crate) scored: u32,
    /// Why the answer cannot go on.
    pub(crate) failure: Option<Failure>,
    /// Set if its model makes vectors.
    pub(crate) encoded: Option<Encoded>,
    pub(crate) images: SequenceImages,
    pub(crate) phases: Phases,
}

impl Sequence {
    pub(crate) fn new(request: Request, arrived: Duration) -> Self {
        Self {
            answer: request.resume.clone(),
            phases: Phases::new(&request),
            request,
            arrived,
            prefill_started: None,
            first_token: None,
            last_token: None,
            step_share_ms: 0.0,
            cached: 0,
            reuse: Reuse::default(),
            next_token: None,
            constraint: None,
            loop_guard: None,
            scores: Vec::new(),
            scored: 1,
            failure: None,
            encoded: None,
            images: SequenceImages::default(),
        }
    }

    /// Notes that it has got a row, which has `cached` of its tokens.
    pub(crate) fn note_admitted(&mut self, cached: u32, now: Duration) {
        // After a preemption its row lacks what a queued step wrote.
        self.next_token = None;
        if self.prefill_started.is_none() {
            self.prefill_started = Some(now);
            self.cached = cached.min(self.request.prompt.len() as u32);
            self.log_end_of_phase();
            self.phases.begin(Phase::Prefill);
        }
    }

    pub(crate) fn note_first_token(&mut self, now: Duration) {
        self.first_token = Some(now);
        self.log_end_of_phase();
        self.phases.begin(Phase::Decode);
    }

    pub(crate) fn log_end_of_phase(&self) {
        let resumed = self.request.resume.len();
        self.phases.log_end(match self.phases.current() {
            Phase::Queue | Phase::Prefill => self.request.prompt.len() + resumed,
            Phase::Decode => self.answer.len() - resumed,
        });
    }

    /// Whether its grammar allows no further token.
    pub(crate) fn has_complete_grammar(&self) -> bool {
        self.constraint.as_ref().is_some_and(Constraint::is_complete)
    }

    /// Whether log-probabilities of the prompt are still wanted: then it is read as a whole.
    pub(crate) fn is_scored(&self) -> bool {
        matches!(self.request.task, Task::Score) && (self.scored as usize) < self.request.prompt.len()
    }

    /// Whether the last layer's output is needed even without logits.
    pub(crate) fn needs_states(&self) -> bool {
        self.is_scored() || self.encoded.is_some()
    }

    /// Whether this is a probe of the node itself, which is not counted.
    pub(crate) fn is_canary(&self) -> bool {
        matches!(self.request.task, Task::Canary)
    }

    /// `len` known tokens from `start` on.
    pub(crate) fn known_tokens(&self, start: u32, len: u32) -> Vec<u32> {
        let prompt = &self.request.prompt;
        (start as usize..(start + len) as usize)
            .map(|i| match prompt.get(i) {
                Some(token) => *token,
                None => self.answer[i - prompt.len()],
            })
            .collect()
    }

    pub(crate) fn accounting(&self, now: Duration, knob_version: u64, build: &str) -> Accounting {
        let started = self.prefill_started.unwrap_or(now);
        let first = self.first_token.unwrap_or(now);
        Accounting {
            queue_ms: ms_between(self.arrived, started),
            prefill_ms: ms_between(started, first),
            decode_ms: ms_between(first, self.last_token.unwrap_or(first)),
            step_share_ms: self.step_share_ms,
            prompt_tokens: self.request.prompt.len() as u32,
            cached_tokens: self.cached,
            completion_tokens: self.answer.len() as u32,
            knob_version,
            node: None,
            build: build.to_owned(),
        }
    }
}

fn ms_between(from: Duration, to: Duration) -> f64 {
    to.saturating_sub(from).as_secs_f64() * 1e3
}
