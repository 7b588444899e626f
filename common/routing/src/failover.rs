//! Failover of one answer's stream: what to pass on to the client, and when to continue on another target. Sans-IO: the
//! caller feeds it the events of a target and does what it returns.
//!
//! A coordinator's targets are nodes. Those of a node's own endpoint are its engine and the coordinators, each of which
//! has a relay of its own.
//!
//! Each token is a function of prompt, seed and position, so another replica can continue where the last one stopped:
//! it prefills the prompt and the emitted tokens, and its first token has the next position. No token is lost or
//! repeated. The tokens are those of an undisturbed run as far as design and rounding allow (docs/routing.md).
//!
//! An encoding is repeated as a whole until its vectors have been passed on.

use pomona_common::protocol::generation::{Chunk, GenerationEvent};
use pomona_common::{
    Accounting, Energy, Failure, FinishReason, Generation, NodeId, Reuse, Seek, Vectors, limits,
};

/// Limit on failovers of one answer. More of them mean that something is wrong with the request itself.
pub const MAX_FAILOVERS: u32 = 3;

/// What the caller does next.
#[derive(Debug, Clone, PartialEq)]
pub enum Next {
    /// Pass this on; it is not the last event.
    Pass(GenerationEvent),
    /// Pass this on; nothing follows.
    Last(GenerationEvent),
    /// Nothing to pass on.
    Wait,
    /// Ask another target to continue with [`FailoverStream::rest`].
    Move,
}

#[derive(Debug, Clone)]
pub struct FailoverStream<P> {
    generation: Generation,
    /// Target that answers now.
    target: P,
    /// Node that generates the answer now.
    node: NodeId,
    /// Targets that failed it; asked again when no others are left.
    failed: Vec<P>,
    failovers: u32,
    /// Whether the last target left because the request exceeds its context.
    was_too_small: bool,
    /// Whether the current target has sent a token, known before or not.
    has_begun: bool,
    /// Whether the current target has generated it from its first token on.
    is_whole: bool,
    /// Whether any target has sent text.
    said_text: bool,
    /// Whether the vectors of an encoding were passed on.
    has_vectors: bool,
    /// Number of migrations from a target that was still generating.
    migrations: u32,
    /// Energy that the current target has reported for it.
    energy: Option<Energy>,
    reuse: Option<Reuse>,
    /// Tokens of the prompt whose log-probabilities were passed on; the first has none.
    scored: u32,
}

impl<P: Copy + Eq> FailoverStream<P> {
    /// An answer that `target` has granted and `node` generates. Tokens that another router has emitted are in
    /// `generation.resume` already.
    pub fn new(generation: Generation, target: P, node: NodeId) -> Self {
        Self {
            is_whole: generation.resume.is_empty(),
            generation: Generation {
                // The previous target stops now, so the next one need not be better.
                seek: Seek::Any,
                ..generation
            },
            target,
            node,
            failed: Vec::new(),
            failovers: 0,
            was_too_small: false,
            has_begun: false,
            said_text: false,
            has_vectors: false,
            migrations: 0,
            energy: None,
            reuse: None,
            scored: 1,
        }
    }

    /// What is to be generated; the answer so far is in `resume`.
    pub fn rest(&self) -> &Generation {
        &self.generation
    }

    pub fn target(&self) -> P {
        self.target
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Whether the last target left because the request exceeds its context.
    pub fn was_too_small(&self) -> bool {
        self.was_too_small
    }

    /// Whether no target has sent any token yet.
    pub fn is_silent(&self) -> bool {
        !self.has_begun && self.generation.resume.is_empty()
    }

    /// Whether the accounting is of one machine that generated the whole answer: the one that the current target named.
    pub fn is_whole(&self, accounting: &Accounting) -> bool {
        self.is_whole && accounting.node == Some(self.node)
    }

    /// Whether it may migrate while the current target still generates. Not after too many migrations, and not once
    /// text was sent, which no other target can continue, or vectors.
    pub fn may_migrate(&self) -> bool {
        self.migrations < MAX_FAILOVERS && !self.said_text && !self.has_vectors
    }

    /// Records such a migration.
    pub fn migrate(&mut self) {
        self.migrations += 1;
    }

    /// Targets that failed this answer, the latest last.
    pub fn failed(&self) -> &[P] {
        &self.failed
    }

    /// Another target has granted the rest.
    pub fn failed_over(&mut self, target: P, node: NodeId) {
        self.target = target;
        self.node = node;
        self.has_begun = false;
        self.is_whole = self.generation.resume.is_empty();
        self.energy = None;
        self.reuse = None;
    }

    /// Energy that the last target reported, to be sent before the last event.
    pub fn energy(&mut self) -> Option<Energy> {
        self.energy.take()
    }

    /// Reuse that the last target reported, to be sent before its accounting.
    pub fn reuse(&mut self, accounting: &Accounting) -> Option<Reuse> {
        let reuse = self.reuse.take()?.within(accounting);
        (!reuse.is_empty()).then_some(reuse)
    }

    /// The target sent an event.
    pub fn on_event(&mut self, event: GenerationEvent) -> Next {
        let is_encoding = self.generation.encoding.is_some();
        match event {
            GenerationEvent::Granted | GenerationEvent::GrantedBy(_) => Next::Wait,
            GenerationEvent::Progress => Next::Pass(event),
            GenerationEvent::Vectors(vectors) => self.on_vectors(vectors),
            GenerationEvent::Chunk(_) if is_encoding => self.leave(Failure::NodeLost),
            GenerationEvent::Chunk(chunk) => self.on_chunk(chunk),
            GenerationEvent::Prompt(chunk) => self.on_prompt(chunk),
            GenerationEvent::Text(_) | GenerationEvent::Part(_) if self.generation.text.is_some() => {
                self.has_begun = true;
                self.said_text = true;
                Next::Pass(event)
            }
            // Only tokens were asked for, and of a node.
            GenerationEvent::Text(_) | GenerationEvent::Part(_) | GenerationEvent::GrantedByCloud(_) => {
                self.leave(Failure::NodeLost)
            }
            GenerationEvent::Energy(energy) => {
                self.energy = energy.plausible();
                Next::Wait
            }
            GenerationEvent::Reuse(reuse) => {
                self.reuse = Some(reuse);
                Next::Wait
            }
            GenerationEvent::Finished {
                reason: FinishReason::Stop | FinishReason::Length,
                ..
            } if is_encoding && !self.has_vectors => self.leave(Failure::NodeLost),
            GenerationEvent::Finished { .. } => Next::Last(event),
            // The node has retried by itself. A request that kills engines before its first token must not do so
            // everywhere.
            GenerationEvent::Failed(Failure::EngineLost) if !self.has_begun => {
                Next::Last(GenerationEvent::Failed(Failure::EngineLost))
            }
            GenerationEvent::Failed(failure) if failure.is_retryable() => self.leave(failure),
            // A node that was still loading the model granted it without knowing its context.
            GenerationEvent::Failed(failure @ Failure::ContextExceeded { .. }) => self.leave(failure),
            GenerationEvent::Failed(_) => Next::Last(event),
        }
    }

    /// The target is gone, or the stream broke.
    pub fn on_lost(&mut self) -> Next {
        self.leave(Failure::NodeLost)
    }

    fn on_chunk(&mut self, mut chunk: Chunk) -> Next {
        let have = self.generation.resume.len() as u32;
        let Some(known) = have.checked_sub(chunk.position) else {
            // Tokens are missing: this target cannot be trusted with the rest.
            return self.leave(Failure::NodeLost);
        };
        self.has_begun |= !chunk.tokens.is_empty();
        let known = (known as usize).min(chunk.tokens.len());
        chunk.tokens.drain(..known);
        chunk.logprobs.drain(..known.min(chunk.logprobs.len()));
        if chunk.tokens.is_empty() {
            return Next::Wait;
        }
        chunk.position = have;
        let wanted = self.generation.max_tokens.saturating_sub(have) as usize;
        if chunk.tokens.len() > wanted {
            // A target that exceeds the token limit may never end.
            return self.leave(Failure::NodeLost);
        }
        chunk.logprobs.truncate(chunk.tokens.len());
        for logprob in &mut chunk.logprobs {
            logprob.top.truncate(limits::TOP_LOGPROBS as usize);
        }
        self.generation.resume.extend(&chunk.tokens);
        Next::Pass(GenerationEvent::Chunk(chunk))
    }

    fn on_vectors(&mut self, vectors: Vectors) -> Next {
        let Some(encoding) = &self.generation.encoding else {
            return self.leave(Failure::NodeLost);
        };
        if !vectors.is_valid_for(encoding) {
            let detail = "the engine did not return one finite vector for each input".to_owned();
            return self.leave(Failure::Internal { detail });
        }
        self.has_begun = true;
        // A migration may have been under way when the first ones came.
        match std::mem::replace(&mut self.has_vectors, true) {
            true => Next::Wait,
            false => Next::Pass(GenerationEvent::Vectors(vectors)),
        }
    }

    /// Drops known tokens: another target sends them from the beginning.
    fn on_prompt(&mut self, mut chunk: Chunk) -> Next {
        if !self.generation.scores_prompt {
            return Next::Wait;
        }
        let prompt = &self.generation.prompt;
        let tokens = prompt.get(chunk.position as usize..).unwrap_or_default();
        if !tokens.starts_with(&chunk.tokens)
            || chunk.logprobs.len() != chunk.tokens.len()
            || chunk.position > self.scored
        {
            return self.leave(Failure::NodeLost);
        }
        let known = ((self.scored - chunk.position) as usize).min(chunk.tokens.len());
        chunk.tokens.drain(..known);
        chunk.logprobs.drain(..known);
        if chunk.tokens.is_empty() {
            return Next::Wait;
        }
        chunk.position = self.scored;
        self.scored += chunk.tokens.len() as u32;
        self.generation.scores_prompt = (self.scored as usize) < prompt.len();
        Next::Pass(GenerationEvent::Prompt(chunk))
    }

    fn leave(&mut self, failure: Failure) -> Next {
        self.was_too_small = matches!(failure, Failure::ContextExceeded { .. });
        let emitted = self.generation.resume.len() as u32;
        let (is_complete, reason) = match self.generation.encoding {
            Some(_) => (self.has_vectors, FinishReason::Stop),
            None => (emitted >= self.generation.max_tokens, FinishReason::Length),
        };
        if is_complete {
            // Only the last event is missing.
            let accounting = Accounting {
                prompt_tokens: self.generation.prompt.len() as u32,
                completion_tokens: emitted,
                node: Some(self.node),
                ..Accounting::default()
            };
            return Next::Last(GenerationEvent::Finished { reason, accounting });
        }
        // Text cannot be continued: other servers, or this one on a retry, would generate something else.
        if self.failovers == MAX_FAILOVERS || self.said_text {
            return Next::Last(GenerationEvent::Failed(failure));
        }
        self.failovers += 1;
        self.failed.retain(|target| *target != self.target);
        self.failed.push(self.target);
        Next::Move
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::generation::TokenLogprob;
    use pomona_common::{Class, ClassReason, EncoderInput, Encoding, ModelDigests, RequestId, Sampling};
    use proptest::prelude::*;

    use super::*;

    fn generation(max_tokens: u32) -> Result<Generation, pomona_common::id::IdError> {
        Ok(Generation {
            request: RequestId::from_bits(1),
            choice: 0,
            model: "m".parse()?,
            digests: ModelDigests {
                weights: "w".into(),
                tokenizer: "t".into(),
                template: "c".into(),
            },
            class: Class::Interactive,
            class_reason: ClassReason::Default,
            prompt: [1, 2, 3].into(),
            resume: Vec::new(),
            max_tokens,
            stop_tokens: Vec::new(),
            sampling: Sampling::greedy(),
            cache_salt: 0,
            pools: pomona_common::Pools::default(),
            text: None,
            seek: pomona_common::Seek::Any,
            grammar: None,
            scores_prompt: false,
            boundaries: Vec::new(),
            encoding: None,
            kv_source: None,
        })
    }

    /// Token at a position: what every replica agrees on.
    fn token(position: u32) -> u32 {
        1000 + position * 7
    }

    fn chunk(position: u32, len: u32) -> GenerationEvent {
        GenerationEvent::Chunk(Chunk {
            position,
            tokens: (position..position + len).map(token).collect(),
            logprobs: Vec::new(),
        })
    }

    proptest! {
        /// However nodes die, repeat themselves, skip tokens or refuse, the client gets the
        /// tokens of an undisturbed run from the first on, each once, and exactly one end.
        #[test]
        fn no_token_is_lost_or_repeated(
            max_tokens in 1..60u32,
            script in prop::collection::vec((0..8u8, 1..5u32, 0..4u32), 1..200),
        ) {
            let mut relay = FailoverStream::new(generation(max_tokens).map_err(|e| TestCaseError::fail(e.to_string()))?, 0, NodeId::from_bits(0));
            let (mut got, mut ended, mut failovers) = (Vec::new(), false, 0u32);
            let (mut at, mut spoke) = (0, false);
            for (what, len, back) in script {
                let len = len.min(max_tokens - at.min(max_tokens));
                let without_a_token = what == 1 && !spoke;
                let next = match what {
                    0 => relay.on_lost(),
                    1 => relay.on_event(GenerationEvent::Failed(Failure::EngineLost)),
                    2 => relay.on_event(chunk(at + 1 + back, 1)),
                    3 => relay.on_event(GenerationEvent::Granted),
                    4 => {
                        spoke |= back.min(at) > 0;
                        relay.on_event(chunk(at.saturating_sub(back), back.min(at)))
                    }
                    _ if at == max_tokens => relay.on_event(GenerationEvent::Finished {
                        reason: FinishReason::Length,
                        accounting: Accounting::default(),
                    }),
                    _ => {
                        let from = at.saturating_sub(back);
                        spoke |= at - from + len > 0;
                        relay.on_event(chunk(from, at - from + len))
                    }
                };
                match next {
                    Next::Pass(GenerationEvent::Chunk(chunk)) => {
                        prop_assert_eq!(chunk.position as usize, got.len());
                        got.extend(chunk.tokens);
                    }
                    Next::Pass(other) => return Err(TestCaseError::fail(format!("{other:?} passed"))),
                    Next::Last(GenerationEvent::Finished { accounting, .. }) => {
                        if accounting.completion_tokens > 0 {
                            prop_assert_eq!(accounting.completion_tokens, max_tokens);
                        }
                        prop_assert_eq!(got.len() as u32, max_tokens);
                        ended = true;
                    }
                    Next::Last(_) => {
                        prop_assert!(failovers == MAX_FAILOVERS || without_a_token, "given up before its time");
                        ended = true;
                    }
                    Next::Wait => {}
                    Next::Move => {
                        failovers += 1;
                        prop_assert_eq!(relay.rest().resume.len(), got.len());
                        prop_assert!(!without_a_token, "it would kill another engine");
                        relay.failed_over(failovers, NodeId::from_bits(failovers.into()));
                        spoke = false;
                    }
                }
                at = got.len() as u32;
                if ended {
                    break;
                }
            }
            prop_assert!(failovers <= MAX_FAILOVERS);
            let undisturbed: Vec<u32> = (0..got.len() as u32).map(token).collect();
            prop_assert_eq!(got, undisturbed);
        }
    }

    #[test]
    fn a_target_that_exceeds_max_tokens_is_abandoned() -> Result<(), pomona_common::id::IdError> {
        let mut relay = FailoverStream::new(generation(3)?, 0, NodeId::from_bits(0));
        assert!(matches!(relay.on_event(chunk(0, 2)), Next::Pass(_)));
        assert_eq!(relay.on_event(chunk(2, 2)), Next::Move);
        assert_eq!(relay.rest().resume.len(), 2);
        Ok(())
    }

    #[test]
    fn prompt_logprobs_are_not_repeated_after_failover() -> Result<(), pomona_common::id::IdError> {
        let asked = Generation {
            prompt: [5, 6, 7, 8].into(),
            scores_prompt: true,
            ..generation(3)?
        };
        let scores = |position: u32, tokens: &[u32]| {
            let logprob = |token: &u32| TokenLogprob {
                logprob: -(*token as f32),
                top: Vec::new(),
            };
            GenerationEvent::Prompt(Chunk {
                position,
                tokens: tokens.to_vec(),
                logprobs: tokens.iter().map(logprob).collect(),
            })
        };
        let mut relay = FailoverStream::new(asked, 0, NodeId::from_bits(0));
        assert_eq!(relay.on_event(scores(1, &[6, 7])), Next::Pass(scores(1, &[6, 7])));
        assert_eq!(relay.on_lost(), Next::Move);
        assert!(relay.rest().scores_prompt);
        relay.failed_over(1, NodeId::from_bits(1));
        assert_eq!(relay.on_event(scores(1, &[6])), Next::Wait);
        assert_eq!(relay.on_event(scores(2, &[7, 8])), Next::Pass(scores(3, &[8])));
        assert!(!relay.rest().scores_prompt, "nobody else is asked again");
        let mut relay = FailoverStream::new(relay.rest().clone(), 0, NodeId::from_bits(0));
        assert_eq!(relay.on_event(scores(1, &[6])), Next::Wait, "nobody asked");
        Ok(())
    }

    #[test]
    fn reuse_is_that_of_the_last_target_and_within_its_accounting() -> Result<(), pomona_common::id::IdError>
    {
        let reuse = |disk_tokens, accepted_tokens| Reuse {
            disk_tokens,
            drafted_tokens: 4,
            accepted_tokens,
            peer_tokens: 0,
        };
        let accounting = Accounting {
            cached_tokens: 2,
            ..Accounting::default()
        };
        let mut relay = FailoverStream::new(generation(9)?, 0, NodeId::from_bits(0));
        assert_eq!(relay.on_event(GenerationEvent::Reuse(reuse(1, 1))), Next::Wait);
        relay.failed_over(1, NodeId::from_bits(1));
        assert_eq!(relay.reuse(&accounting), None);
        assert_eq!(relay.on_event(GenerationEvent::Reuse(reuse(9, 9))), Next::Wait);
        assert_eq!(relay.reuse(&accounting), Some(reuse(2, 4)));
        Ok(())
    }

    /// The stream of an encoding of two inputs.
    fn encoding_stream() -> Result<FailoverStream<u8>, pomona_common::id::IdError> {
        let inputs = [1, 2].map(EncoderInput::single).into();
        let asked = Generation {
            encoding: Some(Encoding { inputs }.into()),
            ..generation(1)?
        };
        Ok(FailoverStream::new(asked, 0, NodeId::from_bits(0)))
    }

    fn vectors_of(values: &[f32]) -> GenerationEvent {
        GenerationEvent::Vectors(Vectors {
            width: 1,
            values: values.to_vec(),
        })
    }

    #[test]
    fn an_encoding_is_repeated_until_its_vectors_are_passed_on_once() -> Result<(), pomona_common::id::IdError>
    {
        let (mut stream, vectors) = (encoding_stream()?, vectors_of(&[0.5, 0.25]));
        assert_eq!(stream.on_lost(), Next::Move);
        assert!(stream.rest().encoding.is_some());
        stream.failed_over(1, NodeId::from_bits(1));
        assert_eq!(stream.on_event(vectors.clone()), Next::Pass(vectors.clone()));
        assert!(!stream.may_migrate());
        assert_eq!(stream.on_event(vectors), Next::Wait);
        let finished = GenerationEvent::Finished {
            reason: FinishReason::Stop,
            accounting: Accounting {
                prompt_tokens: 3,
                node: Some(NodeId::from_bits(1)),
                ..Accounting::default()
            },
        };
        assert_eq!(stream.on_lost(), Next::Last(finished));
        Ok(())
    }

    #[test]
    fn a_target_without_valid_vectors_is_abandoned() -> Result<(), pomona_common::id::IdError> {
        let finished = GenerationEvent::Finished {
            reason: FinishReason::Stop,
            accounting: Accounting::default(),
        };
        for event in [
            vectors_of(&[0.5]),
            vectors_of(&[0.5, f32::NAN]),
            chunk(0, 1),
            finished,
        ] {
            assert_eq!(
                encoding_stream()?.on_event(event.clone()),
                Next::Move,
                "{event:?}"
            );
        }
        let mut chat = FailoverStream::new(generation(5)?, 0, NodeId::from_bits(0));
        assert_eq!(chat.on_event(vectors_of(&[0.5])), Next::Move);
        Ok(())
    }

    #[test]
    fn client_errors_are_passed_through() -> Result<(), pomona_common::id::IdError> {
        let mut relay = FailoverStream::new(generation(5)?, 0, NodeId::from_bits(0));
        let failed = GenerationEvent::Failed(Failure::TooLarge { needed: 2, budget: 1 });
        assert_eq!(relay.on_event(failed.clone()), Next::Last(failed));
        Ok(())
    }

    #[test]
    fn progress_is_not_output_and_context_overflow_fails_over() -> Result<(), pomona_common::id::IdError> {
        let mut relay = FailoverStream::new(generation(5)?, 0, NodeId::from_bits(0));
        assert_eq!(
            relay.on_event(GenerationEvent::Progress),
            Next::Pass(GenerationEvent::Progress)
        );
        assert!(relay.is_silent());
        let exceeded = Failure::ContextExceeded {
            tokens: 3,
            context: 2,
        };
        assert_eq!(relay.on_event(GenerationEvent::Failed(exceeded)), Next::Move);
        Ok(())
    }
}
