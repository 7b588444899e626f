//! The order that says which model gets a node's memory.

use std::cmp::Reverse;
use std::fmt;

use pomona_common::{Class, ModelRecord, NodeId, Request};

use crate::records::placement::ModelPolicy;

/// The strength of a replica's hold on a node's memory, weakest first. `docs/reference/thresholds.md` has a summary.
///
/// A replica has the strongest claim that holds for it. The strongest wanted claim is granted first, on the node whose
/// strongest victim is weakest, and evicts only weaker claims. An evicted model asks again like any other. Wants of one
/// claim go by their `Reason`, then a kept model first, then the one requested last.
///
/// Three limits hold beside this order (`choice.rs`):
///
/// - A laptop evicts only leftovers, except for a request at its own endpoint, or as the only Mac. A Mac whose owner
///   declines others' requests evicts more only for a request.
/// - Apart from leftovers and waiting copies, a job share evicts a model only after 15 idle minutes on that Mac, and if
///   two other shared machines have it loaded. Beside job shares, each model keeps its largest context, which clients
///   are told, on at least one Mac. Lines that only a larger Mac can hold get a job share without these limits.
/// - Nothing is evicted for a model that has just failed on that Mac. After failures on two Macs, a model that runs
///   nowhere evicts only for a request or a pin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// Loaded for a job that has ended. It leaves at once if it shortens another model's context.
    Leftover,
    /// A stored model, or a copy whose source is away or on battery.
    Stored,
    /// A further replica of a model in demand.
    Spare,
    /// A further replica of a job's model, until 30 s after the job.
    JobShare,
    /// Wanted by a policy, by people or by a job; `ORDER` lists the reasons.
    Needed,
    /// Had a client's request within `MODEL_IN_USE`, ranked by that request's class. A waiting request or line wants
    /// this claim, and is placed anew if a more urgent class takes the node meanwhile.
    InUse(Reverse<Class>),
    /// Pinned to the node, or has `--keep always`.
    Fixed,
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leftover => f.write_str("leftover"),
            Self::Stored => f.write_str("stored"),
            Self::Spare => f.write_str("spare"),
            Self::JobShare => f.write_str("job share"),
            Self::Needed => f.write_str("needed"),
            Self::InUse(Reverse(class)) => write!(f, "in use ({class})"),
            Self::Fixed => f.write_str("fixed"),
        }
    }
}

/// Why the planner wants or keeps a replica, in the order in which it grants them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    /// An unmet pin. It also evicts a needed replica that another shared machine can take over.
    Pin,
    /// A replica within `--replicas`.
    Count,
    /// No node of the team can take a counted replica, so that at least an owner gets the model.
    CountForOwner,
    /// The only place of a model in demand.
    Requested,
    /// For a model in demand: its first two replicas on shared machines, one that was loaded or used within 15 minutes
    /// and has run no job's line, or a further stored one while people keep all others busy. Without copies on demand,
    /// the model needs only one replica. Also a running copy that is not a job's.
    People,
    /// A job's only replica on a shared machine.
    OnlyForJob,
    JobShare,
    Spare,
    Stored,
}

pub(super) const STORED: (Reason, Claim) = (Reason::Stored, Claim::Stored);

/// The claim that each reason makes. Only a waiting request wants `InUse`.
pub(super) const ORDER: [(Reason, Claim); 9] = [
    (Reason::Pin, Claim::Needed),
    (Reason::Count, Claim::Needed),
    (Reason::CountForOwner, Claim::Needed),
    (Reason::Requested, Claim::Needed),
    (Reason::People, Claim::Needed),
    (Reason::OnlyForJob, Claim::Needed),
    (Reason::JobShare, Claim::JobShare),
    (Reason::Spare, Claim::Spare),
    STORED,
];

/// A replica that is wanted with a claim.
pub(super) struct Want<'a> {
    pub(super) model: &'a ModelRecord,
    pub(super) policy: ModelPolicy,
    pub(super) is_in_demand: bool,
    pub(super) reason: Reason,
    pub(super) claim: Claim,
    /// `None` for the planner's own wants.
    pub(super) waiter: Option<Waiter<'a>>,
}

/// A request that waits for the replica, on a node that stores the model.
#[derive(Clone, Copy)]
pub(super) struct Waiter<'a> {
    pub(super) request: &'a Request,
    /// The node on the machine whose HTTP endpoint received the request.
    pub(super) ingress: Option<NodeId>,
}
