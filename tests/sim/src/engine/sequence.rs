//! State of one request in an engine.

use pomona_common::machine::gate_counters::FirstToken;
use pomona_common::protocol::generation::{Chunk, GenerationEvent};
use pomona_common::{Class, Request};

use super::{EngineEvent, Requester};

pub(super) struct Sequence {
    pub(super) asked: (Requester, u64),
    pub(super) request: Request,
    /// Seed derived from the prompt, see [`tokens`](crate::tokens).
    pub(super) seed: u32,
    /// Tokens of the whole answer that are made.
    pub(super) emitted: u32,
    pub(super) arrived: u64,
    /// When it last told of its progress.
    pub(super) signalled: u64,
    /// When it was in a slot, and when its first token came.
    pub(super) started: Option<u64>,
    pub(super) began: Option<u64>,
    /// Prompt tokens from the prefix cache, once it has a slot.
    pub(super) cached: Option<u32>,
    /// Tokens not sent yet.
    pub(super) unsent: Vec<u32>,
}

impl Sequence {
    pub(super) fn first(&self, now: u64, given_up: bool) -> Option<FirstToken> {
        let took = now - self.arrived;
        (self.request.class == Class::Interactive).then(|| FirstToken {
            model: self.request.model.clone(),
            uncached: self.request.prompt.len() as u32 - self.cached.unwrap_or(0),
            ttft_ms: took as f32 / 1000.0,
            took_ms: (took / 1000) as u32,
            given_up,
        })
    }

    /// How long it waited for a slot.
    pub(super) fn waited_us(&self) -> u64 {
        self.started.unwrap_or(self.arrived) - self.arrived
    }

    /// From there to its first token.
    pub(super) fn prefilled_us(&self) -> u64 {
        self.began.map_or(0, |began| began - self.started.unwrap_or(self.arrived))
    }

    pub(super) fn chunk(&mut self) -> Option<EngineEvent> {
        if self.unsent.is_empty() {
            return None;
        }
        let tokens = std::mem::take(&mut self.unsent);
        let chunk = Chunk { position: self.emitted - tokens.len() as u32, tokens, logprobs: Vec::new() };
        Some((self.asked, GenerationEvent::Chunk(chunk)))
    }
}
