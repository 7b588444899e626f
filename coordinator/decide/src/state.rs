//! What all coordinators agree on.

mod machines;
mod spills;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use pomona_common::policy::plan::Plan;
use pomona_common::protocol::join::UNAPPROVED;
use pomona_common::{
    Aliases, Class, ClusterId, Fallbacks, HostPort, KeyPrint, KnobSet, MachineRole, ModelDigests, ModelName,
    ModelRecord, NodeId, REVOKED, SamplingOverrides, ShedLevel, Shedding, Slo, SloSet, TokenId,
    TokenVerifier, Truncation, Watts,
};
use serde::{Deserialize, Serialize};

use crate::records::audit::AuditBook;
use crate::records::batches::BatchBook;
use crate::records::clouds::CloudBook;
use crate::records::gates::GateBook;
use crate::records::keys::KeyBook;
use crate::records::lease::{Leases, Phase};
use crate::records::membership::{CoordinatorRecord, DialTarget, Operators, TokenUses};
use crate::records::offload::{Comfort, Offload, usual_comfort};
use crate::records::placement::{Availability, Placement};
use crate::records::recent::Recent;
use crate::records::sets::Sets;
use crate::records::versions::VersionHistory;

/// The replicated state. Changed by [`crate::apply()`] alone. New fields go last: older stored states are prefixes of
/// newer ones, see `pomona_raft`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterState {
    /// Set once, by the first command.
    pub cluster: Option<ClusterId>,
    /// All nodes ever admitted and not removed.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Join tokens that have not expired, used ones included.
    pub tokens: BTreeMap<TokenId, TokenRecord>,
    /// Nodes that were shut out.
    pub revoked: BTreeMap<NodeId, RevokedNode>,
    /// Models that may be asked for.
    pub catalogue: BTreeMap<ModelName, ModelRecord>,
    /// The models that each node should hold.
    pub plan: Plan,
    /// The coordinators, by number.
    pub coordinators: BTreeMap<u64, CoordinatorRecord>,
    /// The highest number that a coordinator ever had: numbers are not given twice.
    pub last_coordinator: u64,
    /// The latest proposals, for deduplication.
    pub recent: Recent,
    /// What is wanted of placement, and what is remembered for it.
    pub placement: Placement,
    /// Until when rented machines stay.
    pub leases: Leases,
    /// Nodes that came back with a certificate that had run out, and must be approved again.
    pub late: BTreeSet<NodeId>,
    /// How much batch work nodes shed.
    pub offload: Offload,
    /// The knobs of engines.
    pub knobs: Sets<KnobSet>,
    /// How far gates have acted.
    pub gates: GateBook,
    /// API keys, and their usage.
    pub keys: KeyBook,
    pub audit: AuditBook,
    /// Fallback lists of the classes.
    pub fallbacks: Sets<Fallbacks>,
    /// Approved clouds, and their usage.
    pub clouds: CloudBook,
    /// Service levels of classes.
    pub slos: Sets<SloSet>,
    /// Other names of models.
    pub aliases: Sets<Aliases>,
    /// Overrides of sampling defaults.
    pub sampling: Sets<SamplingOverrides>,
    pub operators: Operators,
    pub batches: BatchBook,
    pub token_uses: BTreeMap<TokenId, TokenUses>,
    pub dials: BTreeMap<DialTarget, HostPort>,
    pub versions: BTreeMap<ModelName, VersionHistory>,
    /// Node ids of machines whose coordinator was removed. Such a node may have no key, like the founder's.
    pub former_coordinators: BTreeSet<NodeId>,
    /// Models that cut long inputs.
    pub truncation: Sets<Truncation>,
    /// Time of the last restore or recovery, in seconds since 1970; 0 before the first. A count would be set back too.
    pub epoch: u64,
    /// The nodes on which a model is stopped, with the time of the stop in seconds since 1970. No entry is empty.
    pub stops: BTreeMap<ModelName, BTreeMap<NodeId, u64>>,
    /// The first and last of each run of numbers that a lost state may have given to coordinators. They count as removed.
    pub skipped_coordinators: BTreeSet<(u64, u64)>,
    /// Digests of weights that came from a path or a private repository, the oldest first.
    pub unpublished: Vec<String>,
    /// The last [position](Self::position) that this state has of each of its latest earlier epochs.
    pub epoch_ends: Vec<u64>,
}

/// A node as the cluster knows it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// What people call it; no two nodes share a name.
    pub name: String,
    /// What it is to the cluster.
    pub role: MachineRole,
    /// Whether it may serve; an operator approves it otherwise.
    pub approved: bool,
    /// The key it joined with; `None` for a node that holds the cluster's authority itself.
    pub key: Option<KeyPrint>,
    /// When it joined, in seconds since 1970.
    pub joined_s: u64,
    /// Engine kills: when, in seconds since 1970, the latest 32.
    pub kills_s: Vec<u64>,
    /// The process that reported kills last, and how many it had reported.
    pub kills_counted: (u64, u64),
}

/// A join token, without its secret.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// What proofs of its secret are checked with.
    pub verifier: TokenVerifier,
    /// What joins with it.
    pub admits: Admits,
    /// Name of that machine; empty when it may bring its own.
    pub name: String,
    /// End of its life, in seconds since 1970.
    pub expires_s: u64,
    /// The node that took its last use, and its key: the same one may ask for its answer again.
    pub used_by: Option<(NodeId, KeyPrint)>,
}

/// What a token lets in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admits {
    /// A node with this role.
    Node(MachineRole),
    /// A coordinator: it is given the cluster's authority.
    Coordinator,
}

impl fmt::Display for Admits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Admits::Node(role) => role.fmt(f),
            Admits::Coordinator => f.write_str("coordinator"),
        }
    }
}

/// What is remembered of a node that was shut out.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RevokedNode {
    /// What people called it.
    pub name: String,
    pub key: Option<KeyPrint>,
    /// When, in seconds since 1970.
    pub revoked_s: u64,
}

/// Whether a user's text is a node's name, or the start of its id.
pub fn names_node(text: &str, id: NodeId, name: &str) -> bool {
    /// Shorter texts are more likely misspelt names.
    const MIN_ID_PREFIX: usize = 4;
    text == name || (text.len() >= MIN_ID_PREFIX && id.to_string().starts_with(text))
}

impl ClusterState {
    pub fn is_rented(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|record| record.role == MachineRole::Rented)
    }

    /// Whether the plan puts a model on a node.
    pub fn is_planned_on(&self, model: &ModelName, node: NodeId) -> bool {
        let target = self.plan.nodes.get(&node);
        target.is_some_and(|target| target.models.contains_key(model))
    }

    /// The addresses to dial now: of tokens that have not expired, and of nodes without a session.
    pub fn due_dials(&self, now_s: u64, is_connected: impl Fn(NodeId) -> bool) -> Vec<HostPort> {
        let is_due = |target: &DialTarget| match target {
            DialTarget::Token(id) => self.tokens.get(id).is_some_and(|token| token.expires_s > now_s),
            DialTarget::Node(id) => !is_connected(*id),
        };
        let due = self.dials.iter().filter(|(target, _)| is_due(target));
        due.map(|(_, address)| address.clone()).collect()
    }

    /// A log index or plan generation as nodes are told it: above all that they heard before a restore.
    pub fn position(&self, counter: u64) -> u64 {
        let first = self.epoch.saturating_mul(pomona_common::limits::POSITIONS_PER_EPOCH);
        first.saturating_add(counter)
    }

    /// A node's name, or its short id if it is not a member.
    pub fn node_name(&self, node: NodeId) -> String {
        let record = self.nodes.get(&node);
        record.map_or_else(|| node.short(), |record| record.name.clone())
    }

    /// The nodes that a user's text names, by [`names_node`].
    pub fn nodes_matching(&self, text: &str) -> impl Iterator<Item = NodeId> {
        let matching = self.nodes.iter().filter(move |(id, record)| names_node(text, **id, &record.name));
        matching.map(|(id, _)| *id)
    }

    /// Whether these are the digests of a version that an update has replaced.
    pub fn is_replaced(&self, model: &ModelName, digests: &ModelDigests) -> bool {
        let history = self.versions.get(model);
        history.is_some_and(|history| history.replaced.contains(digests))
    }

    /// Whether `pomona stop` keeps a model off a node.
    pub fn is_stopped_on(&self, model: &ModelName, node: NodeId) -> bool {
        self.stops.get(model).is_some_and(|nodes| nodes.contains_key(&node))
    }

    /// The service level of a class.
    pub fn slo(&self, class: Class) -> Slo {
        SloSet::in_force(self.slos.current(), class)
    }

    /// Whether a person sits at a node, as far as is known.
    pub fn is_personal(&self, node: NodeId) -> bool {
        let record = self.nodes.get(&node);
        record.is_none_or(|record| record.role == MachineRole::Laptop)
    }

    /// Whether this node, or its key, was shut out.
    pub fn has_revoked(&self, node: NodeId, key: KeyPrint) -> bool {
        self.revoked.contains_key(&node) || self.revoked.values().any(|revoked| revoked.key == Some(key))
    }

    /// Why a session of this node with this key is refused, if it is.
    pub fn refuses(&self, node: NodeId, key: KeyPrint) -> Option<&'static str> {
        if self.has_revoked(node, key) {
            return Some(REVOKED);
        }
        let record = self.nodes.get(&node)?;
        if record.key.is_some_and(|bound| bound != key) {
            return Some("this node joined with another key");
        }
        (!record.approved).then_some(UNAPPROVED)
    }

    /// The keys that a node may know: rented machines get not even their hashes.
    pub fn keys_for(&self, node: NodeId) -> Option<&KeyBook> {
        let record = self.nodes.get(&node)?;
        (record.role != MachineRole::Rented).then_some(&self.keys)
    }

    /// Where the lease of a node stands, if it has one.
    pub fn lease_phase(&self, node: NodeId, now_s: u64) -> Option<Phase> {
        self.leases.of_nodes.get(&node).map(|lease| lease.phase(now_s))
    }

    /// Whether a node takes replicas: by what an operator said and by its lease, the stricter.
    pub fn availability(&self, node: NodeId, now_s: u64) -> Availability {
        let configured = self.placement.availability(node);
        let leaves_s = match self.lease_phase(node, now_s) {
            None | Some(Phase::Running) => return configured,
            Some(Phase::Draining { until_s }) => until_s,
            Some(Phase::Evicting | Phase::Over) => now_s,
        };
        match configured {
            Availability::Draining { until_s } => Availability::Draining { until_s: until_s.min(leaves_s) },
            _ => Availability::Draining { until_s: leaves_s },
        }
    }

    /// Whether this coordinator was removed. One with a number that is not known here yet may
    /// have been admitted a moment ago: only the authority's own key makes its certificate.
    pub fn has_removed_coordinator(&self, number: u64) -> bool {
        number <= self.last_coordinator && !self.coordinators.contains_key(&number)
    }

    /// The coordinators that this state has admitted and removed, without the skipped numbers.
    pub fn removed_coordinators(&self) -> impl Iterator<Item = u64> {
        let skipped = || self.skipped_coordinators.iter();
        let firsts = [1].into_iter().chain(skipped().map(|(_, last)| last.saturating_add(1)));
        let lasts = skipped().map(|(first, _)| first.saturating_sub(1)).chain([self.last_coordinator]);

        let given = firsts.zip(lasts).flat_map(|(first, last)| first..=last);
        given.filter(|number| self.has_removed_coordinator(*number))
    }

    /// The number that a machine got when it joined as a coordinator.
    pub fn coordinator_joined_as(&self, joined_as: (NodeId, KeyPrint)) -> Option<u64> {
        let mut records = self.coordinators.iter();
        records.find(|(_, record)| record.joined_as == Some(joined_as)).map(|(number, _)| *number)
    }

    /// Where the coordinators are, as far as they have said.
    pub fn coordinator_addresses(&self) -> Vec<(u64, SocketAddr)> {
        let records = self.coordinators.iter();
        records.filter_map(|(number, record)| Some((*number, record.address?))).collect()
    }

    /// How much batch work a node sheds.
    pub fn shedding(&self, node: NodeId) -> Shedding {
        let shed = self.offload.shed.get(&node);
        shed.map_or_else(Shedding::default, |shed| shed.shedding)
    }

    /// Whether a node takes no new batch work.
    pub fn sheds(&self, node: NodeId) -> bool {
        self.shedding(node).shed_level > ShedLevel::Normal
    }

    /// The power budget of a node, if it has one.
    pub fn comfort(&self, node: NodeId, chip: &str) -> Option<Watts> {
        let record = self.nodes.get(&node)?;
        match self.offload.comfort.get(&node).copied().unwrap_or_default() {
            Comfort::Usual => usual_comfort(record.role, chip),
            Comfort::Watts(watts) => Some(Watts(f32::from(watts))),
            Comfort::Off => None,
        }
    }
}
