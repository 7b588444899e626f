//! Messages between a node and its engine process. Both are of one build, so these types change freely.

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
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum EngineCommand {
    /// Replace the settings. Sent whenever one of them changes.
    Configure(Box<EngineSettings>),
    /// Load a model folder.
    Load {
        model: ModelName,
        /// The folder, as the node checked it.
        folder: String,
        options: ModelOptions,
    },
    /// Drop a model; its sequences end with a failure.
    Unload(ModelName),
    /// End a sequence without an answer.
    Cancel { sequence: u64 },
    /// Asks for [`EngineEvent::Report`].
    Report,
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
    /// Sent just before the start of a sequence whose prompt several nodes prefill.
    FetchStages {
        sequence: u64,
        /// Unix sockets on which the node listens, one for each stage, in the order of their layers.
        sockets: Vec<String>,
    },
    /// Keep memory for a dormant model out of the budget, from its unload until its next load. Zero bytes end that.
    Reserve { model: ModelName, bytes: u64 },
    /// Start a sequence under a number of the node's choice. `pomona_wire` encodes this variant itself. It stays last,
    /// because serde numbers the variants after a skipped one differently when it reads.
    #[serde(skip)]
    Start {
        /// Names the sequence from here on.
        sequence: u64,
        request: Box<Request>,
    },
}

/// All of an engine's time or memory budget, in percent.
pub const FULL_SHARE: u32 = 100;

/// How an engine works. A new engine has the default.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EngineSettings {
    pub knobs: EngineKnobs,
    pub slos: SloSet,
    /// Share of the time for batch work, from 0 to 100 percent.
    pub batch_pace: u32,
    /// Share of the time for unmarked interactive requests, from 1 to 100 percent.
    pub agent_pace: u32,
    /// While the system is short of memory, only interactive work starts.
    pub is_short_of_memory: bool,
    /// The machine's memory, if the KV budget follows from that and not from [`EngineKnobs::kv_budget_bytes`].
    pub automatic_budget_of: Option<u64>,
    /// Percent of the usual memory budget. The reported contexts stay those of the usual budget.
    pub memory_share: u32,
    /// Whether to draft tokens and verify them in one step.
    pub speculates: bool,
    /// `None` until the node first allows KV on disk. Empty [scopes](DiskCacheSettings::scopes) end that.
    pub disk_cache: Option<DiskCacheSettings>,
    /// The folder of the [tuning records](crate::machine::tuning). Without one, the engine computes with its defaults.
    pub tuning_folder: Option<String>,
    /// Whether the machine's power allows tuning now.
    pub may_tune: bool,
}

impl Default for EngineSettings {
    fn default() -> Self {
        Self {
            knobs: EngineKnobs::default(),
            slos: SloSet::default(),
            batch_pace: FULL_SHARE,
            agent_pace: FULL_SHARE,
            is_short_of_memory: false,
            automatic_budget_of: None,
            memory_share: FULL_SHARE,
            speculates: false,
            disk_cache: None,
            tuning_folder: None,
            may_tune: false,
        }
    }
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
    Report(Box<EngineReadings>),
    /// The process that does the work, where that is not the engine itself; none while it is not there.
    Serves(Option<u32>),
    /// A step of an engine that computes itself, in which a person's prompt was, or a part of one.
    Prompt(PromptStep),
    /// The sequence with this number has left the queue and got a slot.
    Admitted(u64),
    /// Sent before `Loaded`, `Unloaded` and every report by an engine with a KV cache.
    Capacity(EngineCapacity),
    /// Last message before an engine ends for an error of the GPU.
    DeviceFailed(DeviceFailure),
    /// Sent before `Capacity` while [`EngineSettings::memory_share`] is below 100: the contexts that are shorter then.
    LimitedContexts(BTreeMap<ModelName, u32>),
}

/// The answer to [`EngineCommand::Report`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct EngineReadings {
    pub report: EngineReport,
    /// Pieces of work (slices of steps, parts of loads) done since the start. An engine that has work and does not
    /// advance is stuck.
    pub progress: u64,
    pub speeds: ModelSpeeds,
    /// Speed of the latest steps in percent of the usual speed of similar steps, if known.
    pub steadiness: Option<u32>,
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
