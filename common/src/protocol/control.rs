//! Messages on the control stream between a node and a coordinator.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::catalogue::ModelRecord;
use crate::id::{KeyId, ModelName, NodeId};
use crate::machine::capacity::NodeCapacity;
use crate::machine::gate_counters::{GateCounters, Speeds};
use crate::machine::report::{ModelProgress, NodeReport};
use crate::machine::speed::ModelSpeeds;
use crate::model_versions::ModelVersions;
use crate::policy::alias::Aliases;
use crate::policy::fallback::Fallbacks;
use crate::policy::key::KeyRecord;
use crate::policy::knobs::KnobSet;
use crate::policy::plan::NodeTarget;
use crate::policy::role::MachineRole;
use crate::policy::sampling_overrides::SamplingOverrides;
use crate::policy::shedding::Shedding;
use crate::policy::slo::SloSet;
use crate::policy::spending::{Account, Batch, Charged, Windows};
use crate::policy::truncation::{LengthRefusals, Truncation};
use crate::protocol::coordinator_facts::CoordinatorFacts;
use crate::protocol::node_facts::NodeFacts;
use crate::store_key::StoreKey;
use crate::unit::Watts;

/// Sent by the node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum NodeMessage {
    /// First message of a session.
    Hello {
        name: String,
        /// Version of the program.
        version: String,
        /// Drawn at random when the process started: two machines with one identity differ here.
        instance: u64,
        /// Models in its store.
        models: Vec<ModelRecord>,
    },
    /// Sent whenever the store changes.
    Store {
        models: Vec<ModelRecord>,
    },
    /// The state of the node, once a second.
    Report(Box<NodeReport>),
    /// Asks for a fresh certificate for the key that this session proved.
    Renew {
        /// That key: a point of P-256, uncompressed.
        public_key: Vec<u8>,
    },
    /// The node gives weights to other nodes on this UDP port, at the address of this session.
    Serves {
        port: u16,
    },
    /// First report of a session that follows a sleep of the machine.
    Woke {
        slept_ms: u64,
    },
    /// The node has destroyed what it held, as [`CoordinatorMessage::Evict`] asked.
    Evicted,
    /// Free disk space for models, sent after every large change.
    Room {
        /// Free bytes of the disk with the store.
        free_bytes: u64,
    },
    /// Gate counters, after each report.
    GateCounters(Box<GateCounters>),
    /// API key usage at the node's own endpoint; repeated in later sessions until [`CoordinatorMessage::Spent`]
    /// confirms it.
    Spent(Batch),
    Speeds(Speeds),
    /// The knobs that it was configured with: in force until the cluster agrees on some.
    Configured(Box<KnobSet>),
    /// System's reason for the latest engine kill, by the responsible model; sent before the [`GateCounters`] that count it.
    KillCauses(BTreeMap<ModelName, String>),
    /// Models that are being copied or loaded, after each report while there are any.
    Progress(Vec<ModelProgress>),
    /// Memory of its engine, before each report.
    Capacity(Box<NodeCapacity>),
    /// Its versions of one model, before the first report and after every change.
    Versions(ModelName, Box<ModelVersions>),
    /// Refusals of long inputs that it knows, after each report while there are any.
    LengthRefusals(LengthRefusals),
    /// Reserved: it is ignored, and keeps the positions of the later variants.
    EngineProtocol(u16),
    /// Speeds of its loaded models, before each report. They replace the earlier ones.
    ModelSpeeds(ModelSpeeds),
    /// Whether its owner declines other people's requests and copies of its models now; sent before each report.
    Declines(bool),
    /// Sent before each report; they replace the earlier ones. `pomona_wire` encodes them by name, under a tag of their
    /// own. This variant stays last, because serde numbers the variants after a skipped one differently when it reads.
    #[serde(skip)]
    Facts(Box<NodeFacts>),
}

/// Sent by the coordinator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CoordinatorMessage {
    /// Sent in reply to [`NodeMessage::Hello`].
    Welcome {
        /// Version of the program.
        version: String,
    },
    Target(NodeTarget),
    /// Sent in reply to [`NodeMessage::Renew`].
    Renewed {
        /// The new certificate as PEM.
        certificate: String,
    },
    /// All coordinators and their addresses, after the welcome and every change.
    Coordinators(Vec<(u64, SocketAddr)>),
    /// Models of the cluster, after the welcome and every change.
    Catalogue {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        models: Vec<ModelRecord>,
    },
    /// Nodes that may connect for weights and KV.
    Members(Vec<NodeId>),
    /// A model of the node's target that it has to fetch, and its sources; no sources cancel the fetch.
    Fetch {
        record: ModelRecord,
        /// Nodes that have it.
        sources: Vec<SocketAddr>,
    },
    /// End of the node's lease; it leaves by itself then.
    Lease {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        /// The end, in seconds since 1970; none for a node that stays.
        ends_s: Option<u64>,
    },
    /// Ends the lease: the node destroys all data of the cluster and confirms it.
    Evict,
    /// A model as in [`CoordinatorMessage::Fetch`], which this coordinator relays because the node may not reach its
    /// sources: on a session for [relayed weights](crate::protocol::weights).
    Through(ModelRecord),
    /// Asks the node to open a session for weights that this coordinator relays.
    Give,
    /// The key of a rented node's store, after the welcome. It is kept in memory only.
    StoreKey(StoreKey),
    /// How much batch work the node sheds, after the welcome and every change.
    Shedding {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        shedding: Shedding,
    },
    /// Knobs that the cluster agreed on, after the welcome and every change; not sent while there are none.
    Knobs(Box<KnobSet>),
    /// All valid API keys, and the node's role, after the welcome and every change: other keys are void. Rented nodes
    /// get no keys.
    Keys {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        ids: Vec<KeyId>,
        role: MachineRole,
    },
    /// A key that the node lacks or has an old version of.
    Key {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        id: KeyId,
        record: Box<KeyRecord>,
    },
    /// Changed usage of API keys.
    Spent {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        /// By account, the latest minutes and the day.
        spent: Vec<(Account, Windows)>,
        /// The node's latest batch that is in it.
        charged: Option<Charged>,
    },
    /// Ordered targets of each class, sent like the knobs.
    Fallbacks(Box<Fallbacks>),
    /// Power budget of the node's machine, once its chip is known and after every change.
    Comfort {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        /// `None` sets no limit.
        watts: Option<Watts>,
    },
    /// Service levels, sent like the knobs.
    Slos(Box<SloSet>),
    /// Aliases of models, sent like the knobs.
    Aliases(Box<Aliases>),
    /// Largest usable context of each model on any node that serves the team, in tokens, after every change.
    Contexts(BTreeMap<ModelName, u32>),
    /// Sampling defaults that operators have set, sent like the knobs.
    Sampling(Box<SamplingOverrides>),
    /// Whether the node is drained, by a command or for its lease; sent like the shedding.
    Draining {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        is_draining: bool,
    },
    /// Whether the sender requires API keys, to a rented node, after the welcome and every change.
    KeysRequired(bool),
    /// Models that cut long inputs, sent like the knobs.
    Truncation(Box<Truncation>),
    /// Refusals of long inputs, after every change. Coordinators learn each other's through their nodes.
    LengthRefusals(LengthRefusals),
    /// The cluster was restored: the session's later sets replace those of earlier epochs, whatever their versions.
    Epoch {
        epoch: u64,
        /// Names of the sets that the cluster has. The node drops the others.
        sets: Vec<String>,
    },
    /// Models that are pinned to the node or always kept, which it never unloads by itself; sent like the shedding.
    Kept {
        /// Raft log index that the sender has applied: the highest one wins.
        applied: u64,
        models: BTreeSet<ModelName>,
    },
    /// Sent after every change; they replace the earlier ones. It stays last, like [`NodeMessage::Facts`].
    #[serde(skip)]
    Facts(Box<CoordinatorFacts>),
}

/// Everything that turns text into token ids and back for one model.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TextBundle {
    pub tokenizer_json: Vec<u8>,
    /// Jinja source; empty when the model has no chat template.
    pub chat_template: String,
    /// Tokens that end an answer.
    pub stop_tokens: Vec<u32>,
    /// Text of the beginning-of-sequence token; templates refer to it.
    pub bos_token: String,
    /// Text of the end-of-sequence token.
    pub eos_token: String,
    /// Whether plain completions start with the beginning-of-sequence token.
    pub add_bos: bool,
    /// Size of the model's vocabulary.
    pub vocab: u32,
}
