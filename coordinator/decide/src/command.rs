//! The commands that go through the log.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use pomona_common::model_versions::ModelVersion;
use pomona_common::policy::key::{KeyHash, KeyRecord, KeyTerms};
use pomona_common::policy::plan::Plan;
use pomona_common::policy::spending::{Batch, IngressId};
use pomona_common::{
    Aliases, CloudName, ClusterId, Fallbacks, HostPort, KeyId, KeyPrint, KnobSet, MachineRole, ModelName,
    ModelRecord, Money, NodeId, SamplingOverrides, ShedLevel, SloSet, TokenId, Truncation,
};
use serde::{Deserialize, Serialize};

use crate::batch_command::BatchCommand;
use crate::records::audit::AuditRecord;
use crate::records::clouds::{Approval, CloudUsage, Spill, SpillId};
use crate::records::gates::Transition;
use crate::records::lease::Lease;
use crate::records::membership::DialTarget;
use crate::records::offload::{Comfort, ShedRecord};
use crate::records::placement::{Availability, ModelPolicy, PlanStep};
use crate::records::sets::Revision;
use crate::state::TokenRecord;

/// A change of the replicated state. Times come with the command: `apply` has no clock.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// Names the cluster; the first command of every log.
    Found(ClusterId),
    /// Admits a node that needs no token: it holds the cluster's authority itself.
    AdmitNode {
        id: NodeId,
        name: String,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Opens a join token. Not written any more, see `OpenToken`; logs have it.
    MakeToken {
        id: TokenId,
        token: TokenRecord,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Closes a join token that has a use left.
    RevokeToken(TokenId),
    /// Admits the machine that showed a token, as what the token says, and takes one use of it.
    ConsumeToken {
        token: TokenId,
        /// The id that the machine has drawn.
        node: NodeId,
        /// What it calls itself; the token's name goes before it.
        name: String,
        key: KeyPrint,
        /// Whether a node may serve at once, by the policy of the coordinator that it asked.
        approved: bool,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Lets a node serve that joined under a policy of manual approval.
    ApproveNode(NodeId),
    /// Shuts a node out for good: neither its id nor its key is admitted again.
    RevokeNode {
        node: NodeId,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Gives a node another name.
    RenameNode { node: NodeId, name: String },
    /// Puts a model into the catalogue.
    AddModel(ModelRecord),
    /// Takes a model out of it.
    RemoveModel(ModelName),
    /// Replaces the target; its parent must be the present one.
    /// Not written any more, see `Replan`; logs have it.
    SetPlan(Plan),
    /// Engines were killed on a node. Counted by what its process reports in all, so that no kill
    /// is forgotten or counted twice when the leader changes.
    RecordKills {
        node: NodeId,
        /// Identifies one run of the node's process.
        instance: u64,
        /// Kills that it has seen since it started.
        total: u64,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// A coordinator says where it is.
    AnnounceCoordinator {
        number: u64,
        /// What people call its machine.
        name: String,
        /// Whether its machine is a laptop.
        laptop: bool,
        /// Where the others and the nodes reach it.
        address: SocketAddr,
    },
    /// Takes a coordinator out of the cluster, and deletes its batch jobs and files. See `RetireCoordinator`.
    RemoveCoordinator(u64),
    /// Takes a step from the target in force to the next.
    Replan {
        step: PlanStep,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Sets the placement policy of a model.
    SetPolicy { model: ModelName, policy: ModelPolicy },
    /// Says whether a node takes replicas.
    SetAvailability { node: NodeId, availability: Availability },
    /// These models were asked for.
    UseModels {
        models: Vec<ModelName>,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Opens a join token, with the lease of the machine that joins with it.
    OpenToken {
        id: TokenId,
        token: TokenRecord,
        /// Until when the machine stays; only a rented one leaves by itself.
        lease: Option<Lease>,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Says until when a rented node stays.
    SetLease {
        node: NodeId,
        /// Its lease; none for as long as it likes.
        lease: Option<Lease>,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Tells a node with a lease to destroy what it holds.
    Evict {
        node: NodeId,
        /// The lease that makes it so: one that was prolonged meanwhile stays. None when an operator says it.
        seen: Option<Lease>,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Shuts a node out whose lease is over, unless it was prolonged meanwhile.
    EndLease {
        node: NodeId,
        /// The lease that is over.
        seen: Lease,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// A node came back with a certificate that had run out: it must be approved again.
    DoubtNode(NodeId),
    /// It was approved, and gets its certificate.
    TrustNode(NodeId),
    /// A node comes to another level of the offload ladder.
    Shed {
        node: NodeId,
        /// The level that it is on.
        seen: ShedLevel,
        /// The level that it comes to, and why.
        shed: ShedRecord,
    },
    /// Sets the power budget of a node.
    SetComfort { node: NodeId, comfort: Comfort },
    /// Makes a set of knobs.
    SetKnobs(Revision<KnobSet>),
    /// Changes the stage of a node's gate.
    PassGate(Box<Transition>),
    /// Engines were killed on a node, by model; counted as in `RecordKills`.
    CountKills {
        node: NodeId,
        /// Identifies one run of the node's process.
        instance: u64,
        /// Kills that it has seen since it started.
        totals: BTreeMap<ModelName, u64>,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Closes a ticket by its number.
    CloseTicket(u64),
    /// Forgets the engine kills of a model on a node.
    ForgiveKills { node: NodeId, model: ModelName },
    /// Makes an API key.
    MakeKey { id: KeyId, record: Box<KeyRecord> },
    /// Gives a key another secret.
    RotateKey {
        id: KeyId,
        /// The hash of its new secret.
        secret: KeyHash,
        /// Until when the one before still opens, in seconds since 1970.
        grace_until_s: u64,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// Says what a key is good for from now on.
    ChangeKey { id: KeyId, terms: Box<KeyTerms> },
    /// Ends a key at once.
    RevokeKey(KeyId),
    /// Usage of keys at endpoints. A batch that was counted before is not counted again.
    ChargeKeys {
        charges: Vec<(IngressId, Batch)>,
        /// Now, in seconds since 1970.
        now_s: u64,
    },
    /// A change by an operator, with its audit record.
    Audited(Box<Audited>),
    /// Sets the fallback lists of the classes.
    SetFallbacks(Revision<Fallbacks>),
    /// Approves a cloud, or changes its approval.
    ApproveCloud {
        cloud: CloudName,
        /// Until when, and for how much.
        approval: Approval,
    },
    /// Withdraws the approval of a cloud.
    RevokeCloud(CloudName),
    /// Says whether a model's prompts stay on the team's own machines.
    SetPrivate { model: ModelName, private: bool },
    /// Sets the monthly cloud budget of a key.
    SetBudget {
        key: KeyId,
        /// `None`: no limit of its own.
        monthly: Option<Money>,
    },
    /// Reserves what a request may use, before it goes to a cloud.
    ReserveSpill(Box<Spill>),
    /// Settles what it used in the end.
    SettleSpill { id: SpillId, took: CloudUsage },
    /// Makes a set of service levels.
    SetSlos(Revision<SloSet>),
    /// As `Shed`, to the highest level, or one more model on it: where memory is short, unloads one that no person
    /// uses there.
    Unload {
        node: NodeId,
        model: ModelName,
        /// It does not come back before, in seconds since 1970.
        until_s: u64,
        /// The level that the node is on.
        seen: ShedLevel,
        /// The highest, and why.
        shed: ShedRecord,
    },
    /// Makes a set of aliases of models.
    SetAliases(Revision<Aliases>),
    /// Corrects the kind of machine of a node.
    SetRole {
        node: NodeId,
        /// Either `Laptop` or `Rack`.
        role: MachineRole,
    },
    /// Makes a set of overrides of sampling defaults.
    SetSampling(Revision<SamplingOverrides>),
    /// Lets a node operate the cluster under an operator's name.
    GrantOperator { node: NodeId, name: String, now_s: u64 },
    /// Ends an operator's grant on one node, or with `None` all grants and unused tokens of that name.
    RevokeOperator { name: String, node: Option<NodeId> },
    /// Opens a join token that also grants an operator's permissions.
    OpenOperatorToken { id: TokenId, token: TokenRecord, operator: String, now_s: u64 },
    /// Drains a node at its own request, or with `None` ends that drain.
    SetOwnDrain { node: NodeId, until_s: Option<u64> },
    /// Changes nothing. It carries the audit record of an action outside the replicated state.
    NoOp,
    /// Changes the files or jobs of the batch APIs.
    Batch(Box<BatchCommand>),
    /// Opens an unnamed join token that admits several nodes. They all get the same lease.
    OpenMultiUseToken { id: TokenId, token: TokenRecord, uses: u32, lease: Option<Lease>, now_s: u64 },
    /// Sets where coordinators dial a machine; `None` ends that.
    SetDial { target: DialTarget, address: Option<HostPort> },
    /// Makes a version the catalogue's, if that is one of those it replaces. All settings of the model stay.
    UpdateModel(Box<ModelVersion>),
    /// Takes a coordinator out of the cluster. Its batch jobs and files go to `heir`, the node on its machine.
    RetireCoordinator { number: u64, heir: Option<NodeId> },
    /// Gives a node's batch jobs and files to the coordinator on its machine.
    GiveBatchesToCoordinator(NodeId),
    /// Makes a set of the models that cut long inputs.
    SetTruncation(Revision<Truncation>),
    /// Makes nodes prefer this state to all that they learned before: it may have been set back.
    BeginEpoch { now_s: u64 },
    /// Admits a team's node whose record a restore has lost, as what its certificate says.
    ReadmitNode { id: NodeId, name: String, key: KeyPrint, role: MachineRole, now_s: u64 },
    /// Unloads a model from a node, or with `None` from all, until it is requested again.
    StopModel { model: ModelName, node: Option<NodeId>, now_s: u64 },
    /// Ends a model's stop on a node, or with `None` on all, because a request needs it.
    ResumeModel { model: ModelName, node: Option<NodeId>, now_s: u64 },
    /// As `GrantOperator`, also for a node that started beside a coordinator, and so has no key in its record.
    GrantFormerCoordinator { node: NodeId, name: String, now_s: u64 },
    /// Gives up the coordinators whose numbers this state does not know, up to `last`. New ones get higher numbers.
    SkipCoordinatorNumbers { last: u64 },
    /// Sets back the times of models' last use that lie after `now_s`, because a clock was ahead.
    CapUses { now_s: u64 },
    /// As `ChangeKey`, and gives the key another end, also if it has expired.
    ProlongKey { id: KeyId, terms: Box<KeyTerms>, expires_s: u64 },
    /// Records that the weights with this digest came from a path or a private repository.
    MarkUnpublished(String),
    /// As `RemoveModel`, but its pools stay for the next model of that name.
    RetireModel(ModelName),
}

impl From<BatchCommand> for Command {
    fn from(command: BatchCommand) -> Self {
        Self::Batch(Box::new(command))
    }
}

/// A command and what it is called in the log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Audited {
    pub record: AuditRecord,
    pub command: Command,
}
