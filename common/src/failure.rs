//! Failures of requests, shared by all layers. `pomona-api` turns them into HTTP.

use serde::{Deserialize, Serialize};

use crate::id::ModelName;
use crate::limits;
use crate::policy::cloud::CloudName;

/// A failure in the user's terms.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    /// The request itself is wrong.
    #[error("{message}")]
    Invalid {
        /// What is wrong and what would be right.
        message: String,
        /// The field at fault.
        parameter: Option<String>,
        /// Stable code for programs.
        code: InvalidCode,
    },
    /// No such model in the catalogue; nothing is ever loaded because a client asked.
    #[error("the model `{model}` does not exist: `pomona models` lists what this cluster serves")]
    UnknownModel {
        /// As the client wrote it, shortened.
        model: String,
    },
    /// The model is in the catalogue, and no node serves it at the moment.
    #[error("the model `{model}` {}: {detail}", .cause.predicate())]
    ModelNotLoaded { model: String, cause: Absence, detail: String },
    /// Queue full or waited too long.
    #[error("the service is at capacity: {detail}")]
    Overloaded {
        /// Which bound was hit.
        detail: String,
        retry_after_s: u32,
    },
    /// The engine died under the request.
    #[error("the engine stopped while answering; send the request again")]
    EngineLost,
    /// The node's session broke under the request.
    #[error("the node disconnected while answering; send the request again")]
    NodeLost,
    /// The request stalled for longer than its progress timeout.
    #[error("the request made no progress for {limit_s} s")]
    TimedOut { limit_s: u64 },
    /// A bug of ours; the log has the detail.
    #[error("internal error: {detail}")]
    Internal {
        /// Without secrets or prompts.
        detail: String,
    },
    /// No cloud answers. Only sent if one was asked for.
    #[error("cloud fallback failed: {detail}")]
    NoCloud {
        /// Reason of each cloud.
        detail: String,
        /// Whether a cloud got the request: it may charge for it, so it is not sent again.
        asked: bool,
    },
    /// A cloud's answer broke off; no other target can resume it.
    #[error("cloud:{cloud} failed mid-response: {detail}; send the request again")]
    CloudLost { cloud: CloudName, detail: String },
    /// The sequence exceeds this node's usable context; a node with more memory may hold it.
    #[error("the prompt has {tokens} tokens, but the model's usable context is {context} tokens")]
    ContextExceeded { tokens: u32, context: u32 },
    /// A step gave NaN or infinity, also on plain operations, or an adopted server fails only this request. The same
    /// node would fail again; another one may not.
    #[error("the engine could not compute the answer: {detail}")]
    StepFailed { detail: String },
    /// The model is on other machines, and this node reaches no coordinator. Never sent to a peer.
    #[error(
        "the model `{model}` is on the cluster, which is unreachable from this machine: `pomona models` shows which models answer here"
    )]
    Unreachable { model: String },
    /// As [`Self::Unreachable`], because another process has this node's identity. Never sent to a peer.
    #[error("the model `{model}` is on the cluster, which refuses this machine, as {detail}")]
    DuplicateNode { model: String, detail: String },
    /// The GPU failed at this request, and the engine ended. The router that gets this counts the node, and passes on
    /// [`Failure::for_clients`].
    #[error("the engine could not compute the answer: {detail}")]
    DeviceFailed { detail: String },
    /// The client has fallen so far behind its stream that the endpoint's buffer is full.
    #[error("the client reads the answer too slowly: read faster, or send the request without streaming")]
    SlowReader,
    /// The node's GPU has failed, so the node refuses this length for a while. Its usable context is larger.
    #[error("{0}")]
    GpuLimited(GpuRefusal),
    /// The model has ended its answer in a way that the client cannot use. Never sent to a peer.
    #[error("{0}")]
    BadAnswer(AnswerFault),
    /// The node cannot tell yet whether a model of this name exists. Never sent to a peer.
    #[error("this machine does not know the model `{model}` yet: {detail}")]
    NodeNotReady { model: String, detail: String },
    /// The endpoint refuses a prompt that has crashed engines on two Macs. Never sent to a peer.
    #[error(
        "this prompt has crashed the engines of two Macs, so it is refused for {minutes} min: change it, and see `pomona logs` on those Macs"
    )]
    CrashesEngines { minutes: u32 },
    /// The output so far may come from spoiled weights, so the answer can only start again from nothing.
    #[error(
        "internal error: the model's weights were found spoiled during this answer, so it may be wrong; send the request again"
    )]
    SpoiledAnswer,
    /// A healthy engine crashed again and again, and this request is the only suspect. Its endpoint counts the Mac.
    #[error("internal error: the engine stopped at each attempt of this prompt")]
    SuspectedPrompt,
}

/// Why a model of the catalogue does not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Absence {
    NotLoaded,
    /// The model needs a plan, which the coordinators have no majority to commit. A node then loads the model by itself.
    Unplanned,
    /// The owner of the machine with the model declines other people's requests.
    Declined,
    /// The adopted server with the model has failed.
    AdoptedServer,
}

impl Absence {
    const fn predicate(self) -> &'static str {
        match self {
            Self::NotLoaded | Self::Unplanned => "is not loaded on any node yet",
            Self::Declined | Self::AdoptedServer => "is unavailable",
        }
    }
}

/// The refusal of a request by a [temporary limit](crate::machine::gpu_limits).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "a GPU has failed, so its machine refuses {limit} tokens or more during the next {} min; `pomona status` names it",
    retry_after_s.saturating_sub(1).div_ceil(60).max(1)
)]
pub struct GpuRefusal {
    /// The request's length.
    pub tokens: u32,
    pub limit: u32,
    pub retry_after_s: u32,
    /// False if the limit has recurred after its expiry.
    pub is_first: bool,
    /// Whether waiting is unlikely to help, so that the client gets the error at which agents compact.
    pub should_shorten: bool,
    /// Whether the GPU failed at this very request, as with [`Failure::DeviceFailed`].
    pub has_ended_engine: bool,
}

/// A mistake of the model, which says nothing about the cluster's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AnswerFault {
    #[error("the model produced a malformed tool call: send the request again")]
    MalformedCall,
    #[error(
        "the model only called a tool that `tool_choice` forbids: send the request again, or leave that tool out"
    )]
    ForbiddenCall,
    #[error("the model ended within its reasoning, and gave no answer: send the request again")]
    OnlyReasoning,
}

/// Stable codes of invalid requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum InvalidCode {
    /// The body is not JSON.
    InvalidJson,
    /// A field has the wrong type.
    InvalidType,
    /// A field is out of its range.
    InvalidValue,
    /// A required field is missing.
    MissingField,
    /// A field this server does not offer.
    Unsupported,
    /// Prompt and answer do not fit the context.
    ContextLengthExceeded,
    /// The body is over its limit.
    BodyTooLarge,
}

impl InvalidCode {
    /// The code as clients see it.
    pub const fn as_str(self) -> &'static str {
        match self {
            InvalidCode::InvalidJson => "invalid_json",
            InvalidCode::InvalidType => "invalid_type",
            InvalidCode::InvalidValue => "invalid_value",
            InvalidCode::MissingField => "missing_required_parameter",
            InvalidCode::Unsupported => "unsupported_parameter",
            InvalidCode::ContextLengthExceeded => "context_length_exceeded",
            InvalidCode::BodyTooLarge => "request_too_large",
        }
    }
}

impl Failure {
    /// An invalid request, with the field at fault.
    pub fn invalid(parameter: &str, code: InvalidCode, message: impl Into<String>) -> Self {
        Failure::Invalid {
            message: message.into(),
            parameter: (!parameter.is_empty()).then(|| parameter.to_owned()),
            code,
        }
    }

    /// No model of this name, which is a client's text and may be long.
    pub fn unknown_model(name: &str) -> Self {
        Failure::UnknownModel { model: shortened(name) }
    }

    /// As [`Self::unknown_model`], at a node whose list of models is incomplete.
    pub fn node_not_ready(name: &str, detail: &str) -> Self {
        Failure::NodeNotReady { model: shortened(name), detail: detail.to_owned() }
    }

    /// A model of the catalogue that cannot answer here at the moment.
    pub fn not_loaded(model: &ModelName, detail: impl Into<String>) -> Self {
        Failure::absent(model, Absence::NotLoaded, detail)
    }

    pub fn absent(model: &ModelName, cause: Absence, detail: impl Into<String>) -> Self {
        Failure::ModelNotLoaded { model: model.to_string(), cause, detail: detail.into() }
    }

    pub fn unplanned(model: &ModelName) -> Self {
        Failure::absent(model, Absence::Unplanned, "the coordinators have no majority to place it")
    }

    pub const fn is_unplanned(&self) -> bool {
        matches!(self, Failure::ModelNotLoaded { cause: Absence::Unplanned, .. })
    }

    /// The refusal of a request by the owner of the machine that has its model.
    pub fn declined(model: &ModelName, machine: &str) -> Self {
        let detail = format!(
            "the owner of {machine} declined other people's requests (`node.share`); pull it on another machine"
        );
        Failure::absent(model, Absence::Declined, detail)
    }

    /// A bug of ours. The detail must hold no secret and no prompt.
    pub fn internal(detail: impl Into<String>) -> Self {
        Failure::Internal { detail: detail.into() }
    }

    /// Replaces [`Failure::DeviceFailed`] by the error on which clients act.
    #[must_use]
    pub fn for_clients(self) -> Self {
        match self {
            Failure::DeviceFailed { detail } => Failure::StepFailed { detail },
            other => other,
        }
    }

    /// Whether clients see an internal error, whose cause the log should have.
    pub const fn is_internal(&self) -> bool {
        matches!(self, Failure::Internal { .. } | Failure::SpoiledAnswer | Failure::SuspectedPrompt)
    }

    /// Whether the request is too long for the node that was asked, for good or for a while.
    pub const fn refuses_length(&self) -> bool {
        matches!(self, Failure::ContextExceeded { .. } | Failure::GpuLimited(_))
    }

    /// Whether a cloud may answer instead.
    pub fn may_spill(&self) -> bool {
        match self {
            Failure::ModelNotLoaded { .. }
            | Failure::Overloaded { .. }
            | Failure::ContextExceeded { .. }
            | Failure::GpuLimited(_)
            | Failure::EngineLost
            | Failure::NodeLost => true,
            Failure::Invalid { .. }
            | Failure::UnknownModel { .. }
            | Failure::TimedOut { .. }
            | Failure::SpoiledAnswer
            | Failure::SuspectedPrompt
            | Failure::Internal { .. }
            | Failure::StepFailed { .. }
            | Failure::Unreachable { .. }
            | Failure::DuplicateNode { .. }
            | Failure::NodeNotReady { .. }
            | Failure::DeviceFailed { .. }
            | Failure::SlowReader
            | Failure::BadAnswer(_)
            | Failure::CrashesEngines { .. }
            | Failure::NoCloud { .. }
            | Failure::CloudLost { .. } => false,
        }
    }

    /// Adds why no cloud answers either, if the failure has a detail.
    #[must_use]
    pub fn and_no_cloud(mut self, why: &str) -> Self {
        if let Failure::Overloaded { detail, .. } | Failure::ModelNotLoaded { detail, .. } = &mut self {
            *detail = with_no_cloud(detail, why);
        }
        self
    }

    /// Turns it into `Overloaded`: a full cloud has room again after `retry_after_s`.
    #[must_use]
    pub fn and_full_clouds(self, why: &str, retry_after_s: u32) -> Self {
        let (detail, retry_after_s) = match self {
            // Requests that end engines are not retried.
            Failure::EngineLost => return self,
            Failure::Overloaded { detail, retry_after_s: before } => (detail, before.min(retry_after_s)),
            other if other.may_spill() => (other.to_string(), retry_after_s),
            other => return other,
        };
        Failure::Overloaded { detail: with_no_cloud(&detail, why), retry_after_s }
    }

    /// Whether another replica, or the same one a moment later, may answer instead, given that
    /// nothing was sent to the client.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Failure::EngineLost | Failure::NodeLost | Failure::ModelNotLoaded { .. } => true,
            Failure::Overloaded { .. }
            | Failure::Invalid { .. }
            | Failure::UnknownModel { .. }
            | Failure::ContextExceeded { .. }
            | Failure::TimedOut { .. }
            | Failure::StepFailed { .. }
            | Failure::Unreachable { .. }
            | Failure::DuplicateNode { .. }
            | Failure::NodeNotReady { .. }
            | Failure::DeviceFailed { .. }
            | Failure::SlowReader
            | Failure::GpuLimited(_)
            | Failure::BadAnswer(_)
            | Failure::CrashesEngines { .. }
            | Failure::SpoiledAnswer
            | Failure::SuspectedPrompt
            | Failure::Internal { .. }
            | Failure::NoCloud { .. }
            | Failure::CloudLost { .. } => false,
        }
    }
}

fn shortened(name: &str) -> String {
    name.chars().take(limits::MODEL_NAME_CHARS).collect()
}

fn with_no_cloud(detail: &str, why: &str) -> String {
    format!("{detail}; cloud fallback also failed: {why}")
}
