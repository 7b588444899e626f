//! The events that answer a [`Request`](crate::Request).

use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::id::{ModelName, NodeId};
use crate::policy::cloud::CloudName;
use crate::protocol::prefill::PrefillProgress;
use crate::request::encoding::Vectors;
use crate::request::text_request::TextPart;

/// One step of an answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Chunk {
    /// Index of the first token of this chunk within the answer.
    pub position: u32,
    pub tokens: Vec<u32>,
    /// One entry a token when the request asked for log-probabilities, else empty.
    pub logprobs: Vec<TokenLogprob>,
}

/// Natural log-probabilities of a token and its likeliest alternatives, before temperature and filters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TokenLogprob {
    /// Log-probability of the chosen token.
    pub logprob: f32,
    /// The likeliest tokens, likeliest first.
    pub top: Vec<(u32, f32)>,
}

/// Why an answer ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinishReason {
    /// A stop token or a stop string.
    Stop,
    /// `max_tokens`, the end of the context, or the [loop guard](GenerationEvent::Looped).
    Length,
    /// The client went away.
    Cancelled,
}

/// Cost of an answer, sent with its last frame.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Accounting {
    /// From arrival at the engine to the first prefill step, in milliseconds.
    pub queue_ms: f64,
    /// From the first prefill step to the first token.
    pub prefill_ms: f64,
    /// From the first token to the last.
    pub decode_ms: f64,
    /// Engine time of all steps it took part in, each divided by the tokens that shared it.
    pub step_share_ms: f64,
    pub prompt_tokens: u32,
    /// Prompt tokens found in a shared prefix instead of computed.
    pub cached_tokens: u32,
    pub completion_tokens: u32,
    /// Version of the knobs that served it.
    pub knob_version: u64,
    /// Node that served it; the engine does not know and leaves it empty.
    pub node: Option<NodeId>,
    /// Engine build that served it.
    pub build: String,
}

/// Source of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnswerSource {
    Node(NodeId),
    Cloud(CloudName),
}

impl AnswerSource {
    /// The node, if it is one.
    pub const fn node(&self) -> Option<NodeId> {
        match self {
            AnswerSource::Node(node) => Some(*node),
            AnswerSource::Cloud(_) => None,
        }
    }

    /// The cloud, if it is one.
    pub const fn cloud(&self) -> Option<&CloudName> {
        match self {
            AnswerSource::Node(_) => None,
            AnswerSource::Cloud(cloud) => Some(cloud),
        }
    }
}

/// Events of one generation, in this order: `Granted` or a form of it, any number of `Chunk`s or `Text`s or one
/// `Vectors`, and one `Finished` or `Failed`. `Failed` may come first: a refusal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum GenerationEvent {
    /// The request is accepted. Repeated when it has left the queue and got a slot.
    Granted,
    /// More of the answer.
    Chunk(Chunk),
    Finished {
        reason: FinishReason,
        accounting: Accounting,
    },
    /// The end, without the rest of the answer.
    Failed(Failure),
    /// A slot is reserved by this node; the sender forwards its answer.
    GrantedBy(NodeId),
    /// This cloud has begun to answer; the sender forwards it. Sent only when a cloud was asked for.
    GrantedByCloud(CloudName),
    /// More of the answer, as text.
    Text(String),
    /// Energy that the answer took. Sent before its end.
    Energy(Energy),
    /// More of the answer of a server that takes text.
    Part(TextPart),
    /// Prompt tokens with their log-probabilities, in order, before the answer. The first token has none.
    Prompt(Chunk),
    /// The engine advances toward the next token: it prefills the prompt, or runs the sequences whose memory this one
    /// waits for.
    Progress,
    /// The vectors of all inputs of an [encoding](crate::Task::Encode), once, instead of chunks.
    Vectors(Vectors),
    /// Work that the disk cache, other nodes and speculation saved, if any. Sent once, before `Finished`.
    Reuse(Reuse),
    /// The loop guard ends the answer, which repeats a cycle of this length. Sent once, before `Finished`.
    Looped {
        cycle_tokens: u32,
    },
    /// The caches lack the prompt, so the engine waits for its [stages](crate::request::Hints::stages). The coordinator
    /// starts them, and does not pass this on.
    AwaitsStages,
    /// Takes the place of `Progress` during a prefill, and comes once more before the first token.
    Prefill {
        progress: PrefillProgress,
        /// Time of the whole prefill at the best speed since the model's load; `None` until one is measured.
        best_ms: Option<u32>,
    },
    /// The node has granted the request, but no engine has it yet. Any sign of the engine ends that.
    Parked {
        /// A model whose memory it waits for; `None` if it waits only for a load or an engine.
        behind: Option<ModelName>,
    },
}

/// Tokens of one answer that came from the disk cache, another node or drafts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reuse {
    /// Prompt tokens that were read from disk; part of [`Accounting::cached_tokens`].
    pub disk_tokens: u32,
    pub drafted_tokens: u32,
    /// Drafted tokens that became part of the answer.
    pub accepted_tokens: u32,
    /// Prompt tokens whose KV came from another node; part of [`Accounting::cached_tokens`], beside `disk_tokens`.
    pub peer_tokens: u32,
}

impl Reuse {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Limits each part to its whole, since a peer may report anything.
    #[must_use]
    pub fn within(self, accounting: &Accounting) -> Self {
        let disk_tokens = self.disk_tokens.min(accounting.cached_tokens);
        Self {
            disk_tokens,
            peer_tokens: self.peer_tokens.min(accounting.cached_tokens - disk_tokens),
            accepted_tokens: self.accepted_tokens.min(self.drafted_tokens),
            ..self
        }
    }
}

/// Energy used for one answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Energy {
    /// The request's share of the machine's energy while it held a slot.
    pub joules: f64,
    /// Source of the power reading; `scripted` is no measurement.
    pub source: String,
}

/// Longest name of a power source, in characters.
const SOURCE_CHARS: usize = 64;

impl Energy {
    /// Rejects impossible energies and shortens the source.
    pub fn plausible(self) -> Option<Self> {
        let Self { joules, source } = self;
        let source = source.chars().take(SOURCE_CHARS).collect();
        (joules.is_finite() && joules >= 0.0).then_some(Self { joules, source })
    }
}

impl GenerationEvent {
    /// Whether it shows that an engine has given the request a slot, so that it is no longer parked.
    pub const fn is_from_engine(&self) -> bool {
        !matches!(self, Self::Parked { .. } | Self::GrantedBy(_) | Self::GrantedByCloud(_) | Self::Failed(_))
    }
}
