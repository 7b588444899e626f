//! Versions of the protocol between nodes, coordinators and engines, and what each one brought.
//!
//! A message's `since` method returns one of these constants, and an older peer is not sent that message. The comment
//! above each group names the commits that brought it. Stored values have their own versions, in `pomona_wire::stored`.
//!
//! | release | commit | protocol | stored values |
//! |---|---|---|---|
//! | 0.1.0 | c3a581d | 13 | 12 |
//! | 0.2.0 | 4c73439 | 17 | 14 |
//! | 0.3.0 | 9e36af6a | 21 | 17 |
//! | 0.4.0 | 42811be1 | 26 | 20 |
//! | 0.5.0 | 4a3ec82e | 27 | 21 |
//! | 0.5.1 | 5daa619f | 28 | 21 |
//! | 0.6.0 | 2e98e16b | 29 | 21 |
//! | 0.7.0 | 3de84ea2 | 30 | 22 |
//! | 0.8.0 | f61c0310 | 30 | 22 |
//! | 0.9.0 | 2648d6a3 | 30 | 22 |
//! | 0.10.0 | b1e4bf00 | 30 | 23 |

/// The version that this program speaks.
pub const PROTOCOL: u16 = 30;
/// The version of 0.1.0. Older peers are refused.
pub const OLDEST_PROTOCOL: u16 = 13;

// 14: db91524
/// Answers that keep to a grammar (`Extension::Grammar` in `pomona_wire::legacy`), and `GenerationEvent::Part`.
pub const GRAMMARS_SINCE: u16 = 14;

// 15: 8ce983d
/// Aliases of models (`CoordinatorMessage::Aliases`).
pub const ALIASES_SINCE: u16 = 15;
/// What commands show on nodes' machines (`StreamRequest::AdminQuery`).
pub const ADMIN_QUERIES_SINCE: u16 = 15;

// 16: 392fc35
/// Log-probabilities of prompts (`GenerationEvent::Prompt`).
pub const PROMPT_LOGPROBS_SINCE: u16 = 16;

// 17: 09313d4
/// Progress of copies and loads (`NodeMessage::Progress`).
pub const LOAD_PROGRESS_SINCE: u16 = 17;
/// Usage records (`StreamRequest::FetchUsage`).
pub const USAGE_SINCE: u16 = 17;
/// Knobs on trial (`StreamRequest::TryKnobs`).
pub const TRIALS_SINCE: u16 = 17;

// 18: 6ea19ca
/// Memory and usable contexts (`NodeMessage::Capacity`, `CoordinatorMessage::Contexts`, `Failure::ContextExceeded`),
/// prompt boundaries (`Extension::Boundaries`), and progress of answers (`GenerationEvent::Progress`).
pub const CONTEXTS_SINCE: u16 = 18;

// 19: df85ce6
/// Sampling defaults (`StreamRequest::FetchSampling`) and their overrides (`CoordinatorMessage::Sampling`). This version
/// also brought requests of up to 64 MiB.
pub const SAMPLING_SINCE: u16 = 19;

// 20: 96b5511
/// Any admin call from a node (`StreamRequest::Admin`, `AdminFrame`).
pub const ADMIN_CALLS_SINCE: u16 = 20;
/// Pulls and removals on other nodes (`StreamRequest::Store`).
pub const STORE_REQUESTS_SINCE: u16 = 20;

// 21: beff140
/// Embeddings and reranking (`Extension::Encoding`, `GenerationEvent::Vectors`).
pub const ENCODINGS_SINCE: u16 = 21;
/// KV between nodes (`Extension::KvSource`, `StreamRequest::PermitKv`, `ExpectKv`, `WeightsRequest::Kv`), and warm-ups
/// before a move (`Extension::Seek`, `CoordinatorMessage::Draining`).
pub const KV_TRANSFERS_SINCE: u16 = 21;
/// Tokens from disk, peers and drafts (`GenerationEvent::Reuse`), and the engine's commands for them.
pub const REUSE_SINCE: u16 = 21;
/// Batch calls through a node (`StreamRequest::Batch`).
pub const BATCH_CALLS_SINCE: u16 = 21;
/// Blobs (`StreamRequest::Blob`).
pub const BLOBS_SINCE: u16 = 21;

// 22: 4dff2e32
/// The loop guard (`GenerationEvent::Looped`).
pub const LOOP_GUARD_SINCE: u16 = 22;
/// Failed steps (`Failure::StepFailed`).
pub const STEP_FAILURES_SINCE: u16 = 22;
/// Tuning (`EngineCommand::TuningFolder`, `MayTune`).
pub const TUNING_SINCE: u16 = 22;

// 23: e8b7719e to f41426dc
/// Versions of models (`NodeMessage::Versions`).
pub const MODEL_VERSIONS_SINCE: u16 = 23;
/// Keys on rented nodes (`CoordinatorMessage::KeysRequired`).
pub const KEYS_REQUIRED_SINCE: u16 = 23;
/// Models that cut long inputs (`CoordinatorMessage::Truncation`), and refusals of such inputs (`LengthRefusals`, in both
/// directions).
pub const TRUNCATION_SINCE: u16 = 23;
/// Settings after a restore (`CoordinatorMessage::Epoch`).
pub const EPOCHS_SINCE: u16 = 23;
/// Rerankers that answer `yes` or `no`, such as Qwen3's.
pub const YES_NO_SINCE: u16 = 23;

// 24: ba78bf00
/// Requests with named fields (`StreamRequest::Run`, `Spill`, `EngineCommand::Start`).
pub const NAMED_REQUESTS_SINCE: u16 = 24;

// 25: 3a64dfd6
/// Images (`StreamRequest::FetchVision`), and the protocol of a node's engine (`NodeMessage::EngineProtocol`).
pub const VISION_SINCE: u16 = 25;

// 26: 0c1fb688
/// Speeds of models (`NodeMessage::ModelSpeeds`, `EngineCommand::ReportSpeeds`), and routing by them.
pub const SPEEDS_SINCE: u16 = 26;
/// Standby copies (`Task::Copy`), and shared prefills (`Task::Stage`, `EngineCommand::FetchStages`,
/// `GenerationEvent::AwaitsStages`).
pub const STAGES_SINCE: u16 = 26;

// 27: 3463c768, aab123f3, 2e8bf34e, be2276bd
/// Models that take turns, and those that never give way (`CoordinatorMessage::Kept`). A node lets a replaced model
/// finish its answers.
pub const TURNS_SINCE: u16 = 27;
/// Default reasoning efforts, in `CoordinatorMessage::Sampling`.
pub const EFFORTS_SINCE: u16 = 27;
/// The pace of agents (`EngineCommand::AgentPace`).
pub const AGENT_PACE_SINCE: u16 = 27;
/// A node declines requests from other machines (`NodeMessage::Declines`, `Hints::origin`).
pub const SHARE_SINCE: u16 = 27;

// 28: 98f6ad8b
/// Progress of prefills (`GenerationEvent::Prefill`, `Hints::wants_prefill_progress`).
pub const PREFILLS_SINCE: u16 = 28;
/// Facts with named fields (`NodeMessage::Facts`), among them the cause of a stall.
pub const FACTS_SINCE: u16 = 28;
/// Requests that wait for their model on a node (`GenerationEvent::Parked`, `Hints::awaits_place`).
pub const PARKING_SINCE: u16 = 28;

// 29: 6e623ce4
/// The failures `Failure::DeviceFailed` and `Failure::SlowReader`.
pub const DEVICE_FAILURES_SINCE: u16 = 29;

// 30: 64868c94, c82c95f5, 676ad0e2, 7c7daf76
/// Temporary limits apart from contexts (`Failure::GpuLimited`, `EngineCommand::MemoryShare`,
/// `EngineEvent::LimitedContexts`).
pub const GPU_LIMITS_SINCE: u16 = 30;
/// A removed coordinator tells a node whether it has a quorum.
pub const QUORUM_SINCE: u16 = 30;
/// Defaults of 32 slots for batch and 20 for interactive work, in `NodeMessage::Configured`.
pub const FULL_TILES_SINCE: u16 = 30;
/// Models with an n-gram table, such as Qwen 4.
pub const NGRAM_TABLES_SINCE: u16 = 30;
