//! Messages between a node and its engine process.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;
use crate::machine::capacity::EngineCapacity;
use crate::machine::device_failure::DeviceFailure;
use crate::machine::report::{EngineBuild, EngineReport};
use crate::machine::speed::ModelSpeeds;
use crate::policy::knobs::EngineKnobs;
use crate::policy::slo::SloSet;
pub use crate::protocol::disk_cache::DiskCacheSettings;
use crate::protocol::generation::GenerationEvent;
use crate::request::Request;

/// Exit status of the engine for a model that it cannot load (`EX_DATAERR` of sysexits.h).
pub const CANNOT_LOAD: u8 = 65;

/// Sent by the node.
#[derive(Debug, Clone, PartialEq)]
pub enum EngineCommand {
    /// Load a model folder.
    Load {
        model: ModelName,
        /// The folder, as the node checked it.
        folder: String,
    },
    /// Drop a model; its sequences end with a failure.
    Unload(ModelName),
    /// Start a sequence under a number of the node's choice.
    Start {
        /// Names the sequence from here on.
        sequence: u64,
        request: Box<Request>,
    },
    /// End a sequence without an answer.
    Cancel {
        sequence: u64,
    },
    Knobs(EngineKnobs),
    Report,
    /// Work on batch for so many percent of the time, from 0 to 100.
    Pace(u32),
    Slos(Box<SloSet>),
    /// Whether the system is short of memory: then only interactive work starts.
    Short(bool),
    /// Derive the KV budget from the machine's memory instead of [`EngineKnobs::kv_budget_bytes`].
    AutomaticBudget {
        memory_bytes: u64,
    },
    /// Whether to draft tokens and verify them in one step. Off until this is sent.
    Speculation(bool),
    /// Where and for which keys to keep KV on disk; sent again after every change. No disk is used until this is sent.
    DiskCache(DiskCacheSettings),
    /// Sent just before the sequence's start. The engine connects when the sequence is admitted, and only if memory and
    /// disk lack enough of its KV.
    FetchKv {
        sequence: u64,
        /// A Unix socket on which the node listens, for this one transfer.
        socket: String,
    },
    /// Connect to the socket at once, and serve KV of only this model and [salt](crate::protocol::kv_permit::KvRequest::salt).
    ServeKv {
        /// A Unix socket on which the node listens, for this one transfer.
        socket: String,
        model: ModelName,
        /// Digest of the model's weights.
        weights: String,
        salt: u64,
    },
    /// Applies to the model's next `Load` only. Not sent for the default options.
    ModelOptions {
        model: ModelName,
        options: ModelOptions,
    },
    /// The folder of the [tuning records](crate::machine::tuning); sent before the first `Load`. Without it the engine
    /// computes with its defaults.
    TuningFolder(String),
    /// Whether the machine's power allows tuning now. It does not until this is sent.
    MayTune(bool),
    /// Asks for [`EngineEvent::Speeds`].
    ReportSpeeds,
    /// Sent just before the start of a sequence whose prompt several nodes prefill.
    FetchStages {
        sequence: u64,
        /// Unix sockets on which the node listens, one for each stage, in the order of their layers.
        sockets: Vec<String>,
    },
    /// Work on unmarked interactive requests for so many percent of the time, from 1 to 100.
    AgentPace(u32),
    /// Use so many percent of the usual memory budget. The reported contexts stay those of the usual one.
    MemoryShare(u32),
    /// Keep memory for a dormant model out of the budget, from its unload until its next load. Zero bytes end that.
    Reserve {
        model: ModelName,
        bytes: u64,
    },
}

/// How an engine runs one model.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelOptions {
    /// Bits of a quantised KV cache; `None` keeps the type of the model's activations.
    pub kv_bits: Option<u8>,
    /// Folder of a smaller model with the same tokenizer that drafts tokens.
    pub draft_folder: Option<String>,
}

/// Sent by the engine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum EngineEvent {
    /// First message: the engine is up.
    Ready(EngineBuild),
    /// Part of a model is loaded.
    Loading {
        model: ModelName,
        /// Bytes read so far.
        done: u64,
        /// Total size in bytes.
        total: u64,
    },
    /// A model answers from now on.
    Loaded { model: ModelName },
    /// A model could not be loaded. Of one that was loaded, it says that its weights are spoiled, and `Unloaded` follows.
    LoadFailed {
        model: ModelName,
        /// Why, in the user's terms.
        reason: String,
    },
    /// A model is gone.
    Unloaded(ModelName),
    /// News of a sequence.
    Sequence { sequence: u64, event: GenerationEvent },
    /// Sent in reply to [`EngineCommand::Report`].
    Report(Box<EngineReport>),
    /// Sent before every report: pieces of work (slices of steps, parts of loads) done since the start. An engine that
    /// has work and does not advance is stuck.
    Progress(u64),
    /// The process that does the work, where that is not the engine itself; none while it is not there.
    Serves(Option<u32>),
    /// Sent after every report by an engine that computes itself: speed of the latest steps in percent of the usual
    /// speed of similar ones, if known.
    Steadiness(Option<u32>),
    /// A step of an engine that computes itself, in which a person's prompt was, or a part of one.
    Prompt(PromptStep),
    /// The sequence with this number has left the queue and got a slot.
    Admitted(u64),
    /// Sent before `Loaded`, `Unloaded` and every report by an engine with a KV cache.
    Capacity(EngineCapacity),
    /// Sent in reply to [`EngineCommand::ReportSpeeds`].
    Speeds(ModelSpeeds),
    /// Last message before an engine ends for an error of the GPU. Only sent to a node that has set
    /// [`LAUNCH_LIMITS_VARIABLE`](crate::machine::launch_limits::LAUNCH_LIMITS_VARIABLE).
    DeviceFailed(DeviceFailure),
    /// Sent before `Capacity` under an [`EngineCommand::MemoryShare`] below 100: the contexts that it makes shorter.
    LimitedContexts(BTreeMap<ModelName, u32>),
}

/// Duration of a part of a prompt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromptStep {
    pub model: ModelName,
    /// Prompt tokens that were computed.
    pub tokens: u32,
    /// Tokens that were attended to.
    pub context: u64,
    /// Microseconds of the device alone.
    pub took_us: u64,
}
