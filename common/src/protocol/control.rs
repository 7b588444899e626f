//! Messages on the control stream between a node and a coordinator. They travel by name, so never rename a field or a
//! variant within them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::catalogue::ModelRecord;
use crate::id::{KeyId, ModelName};
use crate::machine::capacity::NodeCapacity;
use crate::machine::gate_counters::{GateCounters, Speeds};
use crate::machine::report::{ModelProgress, NodeReport};
use crate::machine::speed::ModelSpeeds;
use crate::policy::key::KeyRecord;
use crate::policy::knobs::KnobSet;
use crate::policy::role::MachineRole;
use crate::policy::spending::{Account, Batch, Charged, Windows};
use crate::policy::truncation::LengthRefusals;
use crate::protocol::coordinator_facts::CoordinatorFacts;
use crate::protocol::instructions::Instructions;
use crate::protocol::node_facts::NodeFacts;
use crate::protocol::store_listing::StoreListing;
use crate::store_key::StoreKey;

/// Sent by the node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum NodeMessage {
    /// First message of a session.
    Hello(Box<Hello>),
    /// Asks for the coordinator's quorum, on a stream before the hello. [`CoordinatorMessage::Facts`] follow.
    AskQuorum,
    /// Sent whenever the store changes.
    Store(Box<StoreListing>),
    /// Sent once a second, and at once when a command waits for it.
    Report(Box<Report>),
    /// Asks for a fresh certificate for the key that this session proved.
    Renew {
        /// That key: a point of P-256, uncompressed.
        public_key: Vec<u8>,
    },
    /// The node has destroyed what it held, as [`CoordinatorMessage::Evict`] asked.
    Evicted,
    /// API key usage at the node's own endpoint; repeated in later sessions until [`CoordinatorMessage::Spent`]
    /// confirms it.
    Spent(Batch),
}

/// What a node says once in a session.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hello {
    pub name: String,
    /// Version of the program.
    pub version: String,
    /// Drawn at random when the process started: two machines with one identity differ here.
    pub instance: u64,
    /// The machine's chip, which decides the power budget before the first report.
    pub chip: String,
    /// The node gives weights to other nodes on this UDP port, at the address of this session.
    pub weights_port: Option<u16>,
    /// The knobs of the node's configuration, which are in force until the cluster agrees on some.
    pub configured: Option<KnobSet>,
    /// Time that the machine slept, if that is why this session begins.
    pub slept_ms: Option<u64>,
    pub store: StoreListing,
}

/// The state of a node at one moment. Each report replaces the one before.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// A report between two readings repeats these, with their [sequence](NodeReport::sequence).
    pub readings: NodeReport,
    pub facts: NodeFacts,
    /// Memory of the engine.
    pub capacity: NodeCapacity,
    /// Speeds of the loaded models.
    pub model_speeds: ModelSpeeds,
    pub speeds: Speeds,
    pub gate_counters: GateCounters,
    /// The system's reason for the latest kill of the engine, by the responsible model.
    pub kill_causes: BTreeMap<ModelName, String>,
    /// Models that are being copied or loaded.
    pub progress: Vec<ModelProgress>,
    /// The refusals of long inputs that the node knows.
    pub length_refusals: LengthRefusals,
    /// Whether the owner declines other people's requests, and copies of the models.
    pub declines: bool,
    /// Free bytes for models. The value changes only in large steps, since each change makes the planner run.
    pub disk_free: Option<u64>,
}

/// Sent by the coordinator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CoordinatorMessage {
    /// Sent in reply to [`NodeMessage::Hello`].
    Welcome {
        /// Version of the program.
        version: String,
    },
    /// Sent after every change, and before the instructions of the same moment. They replace the sender's earlier facts.
    Facts(Box<CoordinatorFacts>),
    /// Sent after every change.
    Instructions {
        /// The sender's place in the log, for [`Instructions::replaces`].
        position: u64,
        instructions: Box<Instructions>,
    },
    /// Plans can be made, so a node that has set its own target follows that of its instructions again.
    ReturnToPlan,
    /// Sent in reply to [`NodeMessage::Renew`].
    Renewed {
        /// The new certificate as PEM.
        certificate: String,
    },
    /// A model of the node's target that it has to fetch, and its sources; no sources cancel the fetch.
    Fetch {
        record: ModelRecord,
        /// Nodes that have it.
        sources: Vec<SocketAddr>,
    },
    /// A model as in [`CoordinatorMessage::Fetch`], which this coordinator relays because the node may not reach its
    /// sources: on a session for [relayed weights](crate::protocol::weights).
    Through(ModelRecord),
    /// Asks the node to open a session for weights that this coordinator relays.
    Give,
    /// Ends the lease: the node destroys all data of the cluster and confirms it.
    Evict,
    /// The key of a rented node's store, after the welcome. It is kept in memory only.
    StoreKey(StoreKey),
    /// All valid API keys, and the node's role, after the welcome and every change: other keys are void. Rented nodes
    /// get no keys.
    Keys {
        /// The sender's place in the log: the highest one wins.
        applied: u64,
        ids: Vec<KeyId>,
        role: MachineRole,
    },
    /// A key that the node lacks or has an old version of.
    Key {
        /// The sender's place in the log: the highest one wins.
        applied: u64,
        id: KeyId,
        record: Box<KeyRecord>,
    },
    /// Changed usage of API keys.
    Spent {
        /// The sender's place in the log: the highest one wins.
        applied: u64,
        /// By account, the latest minutes and the day.
        spent: Vec<(Account, Windows)>,
        /// The node's latest batch that is in it.
        charged: Option<Charged>,
    },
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
