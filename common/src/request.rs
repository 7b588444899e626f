//! A request as it travels from an endpoint to an engine.
//!
//! A request's fields are sent by name, so the names here are part of the protocol. A field of [`Hints`] only makes an answer
//! faster or cheaper, and a peer that does not know it skips it. Every other field is a *need*: a peer that does not
//! know it refuses the request, so an optional one is sent only when it is set.

pub mod cache_scope;
pub mod context_fit;
pub mod encoding;
mod packed;
pub mod stage;
pub mod text_request;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalogue::ModelDigests;
use crate::failure::{Failure, InvalidCode};
use crate::id::{ModelName, NodeId, RequestId};
use crate::limits;
use crate::policy::callers::{CallerId, QueueClaim};
use crate::policy::class::{Class, ClassReason};
use crate::policy::role::Pools;
use crate::policy::sampling::Sampling;
use crate::request::cache_scope::CacheScope;
use crate::request::encoding::Encoding;
use crate::request::stage::{MAX_STAGES, Stage};
use crate::request::text_request::TextRequest;
use crate::vision::ImageSize;

/// Most boundaries that a peer may send: each one costs an engine a checkpoint.
const MAX_BOUNDARIES: usize = 8;
/// Most excluded nodes that a peer may send: each failover adds one.
const MAX_EXCLUDED: usize = 16;

/// One answer's work, resolved to token ids: any node with the same digests gives the same answer, and a stream can
/// be continued elsewhere.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Request {
    pub id: RequestId,
    /// Index among the answers of one client request.
    pub choice: u32,
    pub model: ModelName,
    /// Define the token ids: a node with other digests refuses.
    pub digests: ModelDigests,
    pub class: Class,
    pub class_reason: ClassReason,
    pub task: Task,
    /// Shared, because every attempt and every hop clones the request.
    #[serde(with = "packed")]
    pub prompt: Arc<[u32]>,
    /// All images of the prompt in order, cached or not, so that any node can compute it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<PromptImage>,
    /// Tokens already emitted by another node: prefilled with the prompt, counted as answer.
    #[serde(with = "packed")]
    pub resume: Vec<u32>,
    /// Longest answer, `resume` included.
    pub max_tokens: u32,
    /// Tokens that end the answer.
    #[serde(with = "packed")]
    pub stop_tokens: Vec<u32>,
    pub sampling: Sampling,
    /// Grammar that constrains the answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grammar: Option<Arc<str>>,
    /// Stands for the API key; 0 without one. Caches go by [`Self::cache_scope`].
    pub cache_salt: u64,
    /// Kinds of machine that may answer.
    pub pools: Pools,
    pub seek: Seek,
    #[serde(default)]
    pub hints: Hints,
}

/// An image in a prompt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromptImage {
    /// Index of its first token in the prompt.
    pub start: u32,
    /// Index after its last token. Some families put text tokens between its rows or tiles.
    pub end: u32,
    /// Pixels after resizing.
    pub width: u32,
    pub height: u32,
    /// As the client sent it.
    #[serde(with = "packed::bytes")]
    pub file: Arc<[u8]>,
}

impl PromptImage {
    pub fn size(&self) -> ImageSize {
        ImageSize { width: self.width, height: self.height }
    }
}

/// The work that a request asks for.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Continues the prompt.
    Generate,
    /// Returns the log-probabilities of the prompt's tokens, then continues it.
    Score,
    /// Returns a vector for each input of the prompt.
    Encode(Arc<Encoding>),
    /// Passes the request as text to another program's server. The prompt has no tokens.
    Forward(Arc<TextRequest>),
    /// Fills a target's cache before an answer moves there. Its one token is discarded.
    WarmUp {
        /// Token limit of the answer, which has to fit the target's context.
        max_tokens: u32,
    },
    /// Prefills the start of a conversation's next prompt while the engine is idle, in the KV of the request with the
    /// same id. Its stream ends at once, and it is not counted.
    Prewarm,
    /// Checks that a node's own engine computes. It is not counted, and leaves nothing in the cache.
    Canary,
    /// Copies the prompt's KV from another node to the disk cache. It computes nothing.
    Copy { source: NodeId },
    /// Prefills the prompt through some layers, for the request with the same id.
    Stage(Stage),
}

/// Acceptable targets for an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Seek {
    /// Any target that accepts the request.
    #[default]
    Any,
    /// A target that starts at once and is not shedding, draining or excluded; for non-batch work not a personal machine
    /// either. Otherwise the current target keeps the answer.
    Better,
    /// As `Better`, but only this node, which was warmed up.
    At(NodeId),
}

/// The place of an answer, or of a list's part, among those of one client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AnswerPlace {
    /// The client's request begins with it.
    #[default]
    First,
    /// The client's request has begun.
    Later,
    /// As `Later`, and [`GUARANTEED_CHOICES`](crate::limits::GUARANTEED_CHOICES) earlier answers are still running.
    Surplus,
}

impl AnswerPlace {
    pub fn is_first(&self) -> bool {
        *self == Self::First
    }
}

/// The parts of a request that a peer may ignore.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hints {
    /// Ascending lengths of the prompt's prefixes that later prompts are expected to share: system prompt and tools,
    /// the last user message, and the last message.
    pub boundaries: Vec<u32>,
    /// Whether the prompt is a chat without an earlier answer. Most such chats are never continued.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_first_turn: bool,
    /// Whether the prompt ends with a long message of the user, such as a document with a question.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_long_question: bool,
    /// A node that probably has KV of `prompt` and `resume`.
    pub kv_source: Option<NodeId>,
    /// Whether to end the answer when it repeats itself.
    pub loop_guard: bool,
    /// Nodes that are not asked, such as those where a [step failed](Failure::StepFailed).
    pub excluded: Vec<NodeId>,
    /// The only nodes that are asked, as in an acceptance run. An empty list allows all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub only_nodes: Vec<NodeId>,
    /// Nodes that prefill the prompt together, in the order of their layers. The last one answers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stages: Vec<NodeId>,
    /// The stages are used only if the caches restore fewer tokens than this.
    #[serde(skip_serializing_if = "is_zero")]
    pub stages_below: u32,
    /// For a request that seeks a better target: the longest expected time at which a target counts as one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finish_within_ms: Option<u32>,
    /// Tokens that `kv_source` has, if known. With `finish_within_ms`, their transfer counts instead of their prefill.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kv_source_tokens: Option<u32>,
    /// For a [copy](Task::Copy): its conversation is idle, so no tail is left for a later turn.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_final_copy: bool,
    /// The node on the client's machine. Without it, a node that does not share takes the request for another person's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<NodeId>,
    /// For a client elsewhere: the node on the machine whose endpoint it called.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress: Option<NodeId>,
    /// Set by a laptop for its engine, which then saves none of another person's KV.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stays_off_disk: bool,
    /// A more urgent class uses the models in its way. The node parks it, although no plan has its model there yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_place: bool,
    /// The request is a line of a batch job, which runs a refused line again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_job_line: bool,
    /// The request is a part of a list whose batch class is only a guess, and its key allows background work.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_background_share: bool,
    #[serde(skip_serializing_if = "AnswerPlace::is_first")]
    pub place: AnswerPlace,
    /// The nodes on which the request has [ended an engine](Failure::DeviceFailed).
    #[serde(skip_serializing_if = "is_zero")]
    pub failed_devices: u32,
    /// Set by a router for one node, which has not failed the request before. An unwell engine then gives it up at its
    /// first failure, and a silent one's node grants it, since the router moves it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub can_go_elsewhere: bool,
    /// Set by a node for a coordinator: the node's own engine has refused or failed the request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_tried_at_ingress: bool,
    /// The request has left a silent engine, and has had no token since. It may be the cause, so it leaves no other.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_left_silent_engine: bool,
    /// Nodes whose engines ended an earlier attempt of this prompt. They are asked last.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost_on: Vec<NodeId>,
    /// For a request that leaves a silent engine: the time until that engine's kill. A slower prefill is no better.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefill_within_ms: Option<u32>,
}

impl Hints {
    /// The request header for [`Self::only_nodes`]: ids with commas between them.
    pub const NODES_HEADER: &str = "x-pomona-nodes";

    /// Whether a node may be asked.
    pub fn allow(&self, node: NodeId) -> bool {
        !self.excluded.contains(&node) && (self.only_nodes.is_empty() || self.only_nodes.contains(&node))
    }
}

/// Length of the common prefix of two token lists.
pub fn common_prefix(a: &[u32], b: &[u32]) -> u32 {
    a.iter().zip(b).take_while(|(a, b)| a == b).count() as u32
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(value: &u32) -> bool {
    *value == 0
}

impl Request {
    /// An interactive request for one greedy token, with the smallest prompt that every vocabulary has.
    pub fn new(model: ModelName) -> Self {
        Self {
            id: RequestId::from_bits(0),
            choice: 0,
            model,
            digests: ModelDigests::default(),
            class: Class::Interactive,
            class_reason: ClassReason::Header,
            task: Task::Generate,
            prompt: Arc::new([0]),
            images: Vec::new(),
            resume: Vec::new(),
            max_tokens: 1,
            stop_tokens: Vec::new(),
            sampling: Sampling::greedy(),
            grammar: None,
            cache_salt: 0,
            pools: Pools::default(),
            seek: Seek::Any,
            hints: Hints::default(),
        }
    }

    /// The health check of a node for its own engine.
    pub fn canary(model: ModelName) -> Self {
        Self { class_reason: ClassReason::Canary, task: Task::Canary, ..Self::new(model) }
    }

    /// Whether nothing chose its class, as for most agents' requests.
    pub fn has_default_class(&self) -> bool {
        self.class_reason == ClassReason::Default
    }

    /// Whether an engine ranks it apart from the requests that named its class: an agent's, or a list.
    pub fn is_scheduled_as_unmarked(&self) -> bool {
        match self.class {
            Class::Batch => self.hints.has_background_share,
            Class::Interactive | Class::Background => self.has_default_class(),
        }
    }

    /// Whether the request is a list's further answer that has not begun, which loses nothing by a refusal.
    pub fn is_surplus(&self) -> bool {
        self.hints.place == AnswerPlace::Surplus && self.resume.is_empty()
    }

    /// Whether the request generates text and is marked as interactive. Other requests must never keep it out.
    pub fn is_editors(&self) -> bool {
        let is_answer =
            matches!(self.task, Task::Generate | Task::Score | Task::Forward(_) | Task::WarmUp { .. });
        is_answer && self.class.is_editors(self.class_reason)
    }

    /// A key that sorts the most urgent request first: by class, and an editor's before others.
    pub fn urgency(&self) -> impl Ord + use<> {
        (self.class, !self.is_editors())
    }

    pub fn caller(&self) -> CallerId {
        CallerId::new(self.cache_salt, self.hints.origin)
    }

    /// Only prompts of one scope share a KV prefix, so that no answer reveals another caller's prompts.
    pub fn cache_scope(&self) -> CacheScope {
        CacheScope::of(self.caller())
    }

    /// Whether the client called an endpoint on this node's machine.
    pub fn came_to(&self, node: NodeId) -> bool {
        self.hints.origin.or(self.hints.ingress) == Some(node)
    }

    pub fn queue_claim(&self) -> QueueClaim {
        let is_internal = matches!(self.task, Task::Canary | Task::Copy { .. } | Task::Stage(_));
        let is_rest = self.hints.is_job_line || !self.hints.place.is_first() || !self.resume.is_empty();
        QueueClaim {
            caller: self.caller(),
            is_accepted: is_internal || is_rest,
            request: Some(self.id),
            is_later_answer: !self.hints.place.is_first() && self.task.encoding().is_none(),
        }
    }

    /// Tokens of the prompt and of the answer so far.
    pub fn length(&self) -> u32 {
        u32::try_from(self.prompt.len() + self.resume.len()).unwrap_or(u32::MAX)
    }

    /// Whether its KV is worth copying to another node.
    pub fn has_long_context(&self) -> bool {
        self.task.reads_cache() && self.prompt.len() + self.resume.len() >= limits::KV_TRANSFER_TOKENS
    }

    /// Whether an image lies beyond a cached prefix. The tower's time is then part of the prefill's.
    pub fn computes_images(&self, cached_tokens: u32) -> bool {
        self.images.last().is_some_and(|image| image.end > cached_tokens)
    }

    /// Checks the encoding of a peer's request, if it has one.
    ///
    /// # Errors
    /// The encoding does not divide the prompt, or comes with tokens of an answer.
    pub fn check_encoding(&self) -> Result<(), Failure> {
        let Some(encoding) = self.task.encoding() else {
            return Ok(());
        };
        if !self.resume.is_empty() {
            let why = "an encoding has neither text nor tokens of an answer";
            return Err(Failure::invalid("", InvalidCode::InvalidValue, why));
        }
        encoding.check(self.prompt.len())
    }

    /// Drops the hints of a peer's request that are impossible or too many.
    pub fn limit_hints(&mut self) {
        let prompt_tokens = self.prompt.len();
        let boundaries = &mut self.hints.boundaries;
        boundaries.retain(|at| (1..=prompt_tokens).contains(&(*at as usize)));
        boundaries.truncate(MAX_BOUNDARIES);
        boundaries.sort_unstable();
        boundaries.dedup();
        self.hints.excluded.truncate(MAX_EXCLUDED);
        self.hints.only_nodes.truncate(limits::NODES);
        if self.hints.stages.len() > MAX_STAGES {
            self.hints.stages.clear();
        }
    }
}

impl Task {
    pub fn encoding(&self) -> Option<&Encoding> {
        match self {
            Task::Encode(encoding) => Some(encoding),
            _ => None,
        }
    }

    /// The request that is forwarded as text.
    pub fn text(&self) -> Option<&TextRequest> {
        match self {
            Task::Forward(text) => Some(text),
            _ => None,
        }
    }

    pub fn stage(&self) -> Option<Stage> {
        match self {
            Task::Stage(stage) => Some(*stage),
            _ => None,
        }
    }

    pub fn is_warm_up(&self) -> bool {
        matches!(self, Task::WarmUp { .. })
    }

    /// Whether cached KV can replace a part of the prompt. Scores need every position computed, and the KV of an
    /// encoding depends on where its inputs begin.
    pub fn reads_cache(&self) -> bool {
        match self {
            Task::Generate | Task::WarmUp { .. } | Task::Prewarm | Task::Canary => true,
            Task::Score | Task::Encode(_) | Task::Forward(_) | Task::Copy { .. } | Task::Stage(_) => false,
        }
    }

    /// The name in logs and on the wire.
    pub const fn name(&self) -> &'static str {
        match self {
            Task::Generate => "generate",
            Task::Score => "score",
            Task::Encode(_) => "encode",
            Task::Forward(_) => "forward",
            Task::WarmUp { .. } => "warm_up",
            Task::Prewarm => "prewarm",
            Task::Canary => "canary",
            Task::Copy { .. } => "copy",
            Task::Stage(_) => "stage",
        }
    }
}

impl Seek {
    /// Whether the request has a target already, which keeps it unless a better one is found.
    pub fn is_optional(self) -> bool {
        self != Seek::Any
    }

    /// The only acceptable node, if there is just one.
    pub fn node(self) -> Option<NodeId> {
        match self {
            Seek::Any | Seek::Better => None,
            Seek::At(node) => Some(node),
        }
    }
}
