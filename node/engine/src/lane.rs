//! One loaded model with its memory, and the sequences that run on it.

use std::time::Duration;

use pomona_common::failure::InvalidCode;
use pomona_common::protocol::generation::Chunk;
use pomona_common::{Accounting, ClassReason, Failure, Generation, Reuse};

use pomona_grammar::{Constraint, GrammarError, Vocabulary};
use pomona_sched::LoopGuard;
use pomona_store::EncoderConfig;

use crate::decoder::Decoder;
use crate::draft_model::DraftModel;
use crate::encoded::Encoded;
use crate::encoder::Encoder;
use crate::kv::KvSlabs;
use crate::recovery::Recovery;

/// A loaded model with its KV cache.
#[derive(Debug)]
pub(crate) struct Lane {
    pub(crate) decoder: Decoder,
    pub(crate) kv: KvSlabs,
    /// With the weights and the KV cache of a draft model.
    pub(crate) weight_bytes: u64,
    pub(crate) vocab: u32,
    /// For answers that keep to a grammar.
    pub(crate) vocabulary: Result<Vocabulary, GrammarError>,
    /// Set for a decoder that makes vectors instead of text.
    pub(crate) embeds: Option<EncoderConfig>,
    pub(crate) drafter: Option<Drafter>,
    pub(crate) recovery: Recovery,
}

impl Lane {
    /// Grammar constraint of an answer, advanced past the tokens that it has already.
    pub(crate) fn constraint(
        &self,
        generation: &Generation,
        answer: &[u32],
    ) -> Result<Option<Constraint>, Failure> {
        let Some(grammar) = &generation.grammar else {
            return Ok(None);
        };
        let constraint = self.vocabulary.as_ref().map_err(Clone::clone);
        let constraint = constraint.and_then(|vocabulary| {
            let mut constraint = Constraint::new(vocabulary, grammar, &generation.stop_tokens)?;
            constraint.accept(answer)?;
            Ok(constraint)
        });
        constraint.map(Some).map_err(unconstrained)
    }
}

/// Failure for a grammar that this model or engine cannot follow.
pub(crate) fn unconstrained(error: GrammarError) -> Failure {
    Failure::invalid("response_format", InvalidCode::Unsupported, error.to_string())
}

/// Source of drafts for text that the n-gram lookup does not find.
#[derive(Debug)]
pub(crate) enum Drafter {
    /// The head in the lane's decoder.
    MtpHead,
    Model(Box<DraftModel>),
}

/// A loaded encoder, which has no KV cache.
#[derive(Debug)]
pub(crate) struct EncoderLane {
    pub(crate) encoder: Encoder,
    pub(crate) weight_bytes: u64,
}

/// What the engine knows of a sequence beyond the scheduler's counts. Times are since the
/// engine started.
#[derive(Debug)]
pub(crate) struct Sequence {
    pub(crate) generation: Generation,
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
    /// Set if it asks for vectors.
    pub(crate) encoded: Option<Encoded>,
}

impl Sequence {
    pub(crate) fn new(generation: Generation, arrived: Duration) -> Self {
        Self {
            answer: generation.resume.clone(),
            encoded: generation.encoding.as_deref().map(Encoded::new),
            generation,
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
        }
    }

    /// Whether log-probabilities of the prompt are still wanted: then it is read as a whole.
    pub(crate) fn is_scored(&self) -> bool {
        self.generation.scores_prompt && (self.scored as usize) < self.generation.prompt.len()
    }

    /// Whether the last layer's output is needed even without logits.
    pub(crate) fn needs_states(&self) -> bool {
        self.is_scored() || self.encoded.is_some()
    }

    /// Whether this is a probe of the node itself, which is not counted.
    pub(crate) fn is_canary(&self) -> bool {
        self.generation.class_reason == ClassReason::Canary
    }

    /// `len` known tokens from `start` on.
    pub(crate) fn span(&self, start: u32, len: u32) -> Vec<u32> {
        let prompt = &self.generation.prompt;
        (start as usize..(start + len) as usize)
            .map(|i| match prompt.get(i) {
                Some(token) => *token,
                None => self.answer[i - prompt.len()],
            })
            .collect()
    }

    pub(crate) fn accounting(&self, now: Duration, knob_version: u64, build: &str) -> Accounting {
        let ms = |from: Duration, to: Duration| to.saturating_sub(from).as_secs_f64() * 1e3;
        let started = self.prefill_started.unwrap_or(now);
        let first = self.first_token.unwrap_or(now);
        Accounting {
            queue_ms: ms(self.arrived, started),
            prefill_ms: ms(started, first),
            decode_ms: ms(first, self.last_token.unwrap_or(first)),
            step_share_ms: self.step_share_ms,
            prompt_tokens: self.generation.prompt.len() as u32,
            cached_tokens: self.cached,
            completion_tokens: self.answer.len() as u32,
            knob_version,
            node: None,
            build: build.to_owned(),
        }
    }
}
