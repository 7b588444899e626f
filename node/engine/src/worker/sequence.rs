//! One request in the engine.

use std::ops::Range;
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::{Accounting, Chunk, EncoderInput, Encoding, Failure, Request, Reuse, Task, Vectors};
use pomona_grammar::Constraint;
use pomona_sched::{Admission, LoopGuard, PrefillSoFar};

use crate::sampler::penalties::Penalties;
use crate::worker::images::SequenceImages;
use crate::worker::phases::{Phase, Phases};
use crate::worker::stage::StageWork;

/// What the engine knows of a sequence beyond the scheduler's counts. Times are since the
/// engine started.
#[derive(Debug)]
pub(crate) struct Sequence {
    pub(crate) request: Request,
    /// Tokens emitted, here or by the node that it is resumed from.
    pub(crate) answer: Vec<u32>,
    pub(crate) arrived: Duration,
    /// Time of its first admission, plus its later waits in the queue before the first token.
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
    /// Made at its first draw, if it has biases or penalties.
    penalties: Option<Penalties>,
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
    /// Set if it computes a range of layers for another sequence.
    pub(crate) stage: Option<StageWork>,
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
            penalties: None,
            loop_guard: None,
            scores: Vec::new(),
            scored: 1,
            failure: None,
            encoded: None,
            images: SequenceImages::default(),
            stage: None,
        }
    }

    /// Notes that it has got a row.
    pub(crate) fn note_admitted(&mut self, admission: Admission, now: Duration) {
        // After a preemption its row lacks what a queued step wrote.
        self.next_token = None;
        // A failed step may have left their counts without values.
        self.penalties = None;
        match self.prefill_started {
            None => {
                self.prefill_started = Some(now);
                self.cached = admission.cached.min(self.request.prompt.len() as u32);
                self.log_end_of_phase();
                self.phases.begin(Phase::Prefill);
            }
            Some(started) if self.first_token.is_none() => {
                self.prefill_started = Some(started + admission.waited);
                self.limit_cached(admission.cached);
            }
            Some(_) => {}
        }
    }

    /// Forgets the hits that its new row lacks, the last ones first: from a peer, from disk, from memory. What the row has
    /// beyond them is its own prefill.
    fn limit_cached(&mut self, kept: u32) {
        let lost = self.cached.saturating_sub(kept);
        let lost_of_peer = lost.min(self.reuse.peer_tokens);
        self.cached -= lost;
        self.reuse.peer_tokens -= lost_of_peer;
        self.reuse.disk_tokens = self.reuse.disk_tokens.saturating_sub(lost - lost_of_peer);
    }

    /// `None` unless the sequence is in its prefill, and [shows that](Self::shows_prefill).
    pub(crate) fn prefill_so_far(&self, share_of_step: f64, now: Duration) -> Option<PrefillSoFar> {
        let is_wanted = self.shows_prefill() && self.first_token.is_none();
        let started = self.prefill_started.filter(|_| is_wanted)?;
        Some(PrefillSoFar { cached: self.cached, elapsed: now.saturating_sub(started), share_of_step })
    }

    /// Whether a client may wait for the prefill's progress.
    pub(crate) fn shows_prefill(&self) -> bool {
        matches!(self.request.task, Task::Generate | Task::Score)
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

    pub(crate) fn log_end(&self) {
        self.log_end_of_phase();
        if let Some(stage) = &self.stage {
            let _in_request = self.phases.enter();
            let (first_layer, end_layer) = (stage.layers().start, stage.layers().end);
            tracing::info!(tokens = stage.computed(), first_layer, end_layer, "stage ended");
        }
    }

    /// Its biases and penalties after the answer so far; `None` if it has neither.
    pub(crate) fn penalties(&mut self, vocab: u32) -> Result<Option<Penalties>, Exception> {
        let Request { sampling, prompt, .. } = &self.request;
        if !sampling.changes_logits() {
            return Ok(None);
        }

        let penalties = self.penalties.get_or_insert_with(|| Penalties::new(sampling, prompt, vocab));
        penalties.follow(&self.answer)?;
        Ok(Some(penalties.clone()))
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

    /// Whether a client has asked for it, so that reports count it.
    pub(crate) fn is_counted(&self) -> bool {
        !matches!(self.request.task, Task::Canary | Task::Prewarm)
    }

    /// Whether this engine has computed tokens or scores for it, which another attempt would build on.
    pub(crate) fn has_output(&self) -> bool {
        self.first_token.is_some() || self.scored > 1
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
        let computed = self.stage.as_ref().map(StageWork::computed);
        Accounting {
            queue_ms: ms_between(self.arrived, started),
            prefill_ms: ms_between(started, first),
            decode_ms: ms_between(first, self.last_token.unwrap_or(first)),
            step_share_ms: self.step_share_ms,
            prompt_tokens: computed.unwrap_or(self.request.prompt.len() as u32),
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

/// The inputs of a sequence that asks for vectors, and the vectors so far, which survive its preemption.
#[derive(Debug)]
pub(crate) struct Encoded {
    /// Each input with its place in the prompt.
    inputs: Vec<(EncoderInput, Range<u32>)>,
    vectors: Vec<Vec<f32>>,
}

impl Encoded {
    pub(crate) fn new(encoding: &Encoding) -> Self {
        let mut end = 0;
        let place = |input: &EncoderInput| {
            end += input.tokens;
            (*input, end - input.tokens..end)
        };
        Self { inputs: encoding.inputs.iter().map(place).collect(), vectors: Vec::new() }
    }

    /// The inputs without a vector, in order.
    pub(crate) fn pending(&self) -> &[(EncoderInput, Range<u32>)] {
        self.inputs.get(self.vectors.len()..).unwrap_or_default()
    }

    /// Adds the vector of the first pending input.
    pub(crate) fn push(&mut self, vector: Vec<f32>) {
        self.vectors.push(vector);
    }

    pub(crate) fn vectors(&self) -> Vectors {
        Vectors { width: self.vectors.first().map_or(0, Vec::len) as u32, values: self.vectors.concat() }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::Sampling;

    use super::*;
    use crate::worker::harness::{letters, request};

    const SECOND: Duration = Duration::from_secs(1);

    fn sequence() -> Sequence {
        Sequence::new(request(&letters(1000), Sampling::greedy()), Duration::ZERO)
    }

    fn admission(cached: u32, waited: Duration) -> Admission {
        Admission { id: 0, cached, waited }
    }

    #[test]
    fn a_second_wait_before_the_first_token_is_queue_time() {
        let mut sequence = sequence();
        sequence.note_admitted(admission(300, SECOND), SECOND);
        sequence.note_admitted(admission(300, 60 * SECOND), 63 * SECOND);
        sequence.note_first_token(64 * SECOND);
        sequence.note_admitted(admission(0, 5 * SECOND), 70 * SECOND);
        let accounting = sequence.accounting(71 * SECOND, 0, "");
        assert_eq!((accounting.queue_ms, accounting.prefill_ms), (61_000.0, 3000.0));
        assert_eq!(accounting.cached_tokens, 300);
    }

    #[test]
    fn neither_evicted_hits_nor_its_own_prefill_count_as_cached() {
        for (kept, expected) in
            [(900, (600, 200, 100)), (550, (550, 200, 50)), (400, (400, 100, 0)), (0, (0, 0, 0))]
        {
            let mut sequence = sequence();
            sequence.note_admitted(admission(300, Duration::ZERO), SECOND);
            // Restores have added to its hit in memory.
            (sequence.cached, sequence.reuse.disk_tokens, sequence.reuse.peer_tokens) = (600, 200, 100);
            sequence.note_admitted(admission(kept, SECOND), 2 * SECOND);
            let reuse = sequence.reuse;
            assert_eq!((sequence.cached, reuse.disk_tokens, reuse.peer_tokens), expected);
        }
    }
}
