//! The order that says which model gets a node's memory.

use std::cmp::Reverse;
use std::fmt;

use pomona_common::{Class, ModelRecord, NodeId, Request};

use crate::records::placement::ModelPolicy;

/// The strength of a replica's hold on a node's memory, weakest first. `docs/concepts/placement.md` has the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    Leftover,
    Stored,
    Spare,
    JobShare,
    Needed,
    InUse(Reverse<Class>),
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
    Pin,
    Count,
    /// No node of the team can take a counted replica, so that at least an owner gets the model.
    CountForOwner,
    /// The only place of a model in demand.
    Requested,
    People,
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
