//! The pure decisions of the coordinator: what a command does to the replicated state, which
//! model belongs on which node, which coordinators vote, where a request goes, and how its answer
//! survives a lost node. No clock, no network, no Raft: time and observations are parameters, and
//! every decision returns its reason.
//!
//! Each layer imports only from those before it: the stored `records`, the `state` made of them, `command`, `apply`,
//! and the deciders that propose commands (`planner`, `ladder`, `gates`, `lease`).
#![forbid(unsafe_code)]

pub mod affinity;
pub mod apply;
pub mod command;
pub mod coordinators;
pub mod entry;
mod ewma;
mod fallback;
pub mod gates;
pub mod knob_sets;
pub mod ladder;
pub mod lease;
pub mod pace;
pub mod patience;
pub mod planner;
pub mod prefills;
pub mod presence;
pub mod promptness;
pub mod proposal;
mod recent_samples;
mod records;
pub mod relay;
mod report_age;
pub mod router;
pub mod scarcity;
pub mod state;
mod sustained;
pub mod telemetry;
mod upgrade;
pub mod watchdog;

pub use affinity::{Affinity, PrefixHashes, PrefixHit};
pub use apply::apply;
pub use command::{Audited, Command};
pub use coordinators::{MemberChange, Members, next_member_change};
pub use entry::{Ask, EntryPlace, Here, Reachable, entry};
pub use gates::{GateBook, GateWatch, Transition};
pub use ladder::{Ladder, NO_TIME, NodeSignals, Standing, standing};
pub use lease::{Lease, Leases, Phase};
pub use pace::{Pacer, Warmth};
pub use patience::Patience;
pub use planner::{
    Explanation, Inventory, NodeInventory, PlanOutcome, StoreInventory, Verdict, explain, plan,
};
pub use prefills::Prefills;
pub use presence::{Presence, presence};
pub use promptness::{Promptness, Strain};
pub use proposal::{Proposal, TOO_LATE, apply_proposal};
pub use records::audit::{AuditBook, AuditEntry, AuditHash, AuditRecord};
pub use records::clouds::{Approval, CloudBook, CloudUsage, Month, Reserved, Spill, SpillId};
pub use records::coordinators::CoordinatorRecord;
pub use records::keys::{Counted, KeyBook};
pub use records::offload::{Comfort, Offload, ShedRecord};
pub use records::placement::{
    Availability, Keep, ModelPolicy, Move, Placement, PlanMoves, PlanStep, Replicas,
};
pub use records::recent::Recent;
pub use records::reply::Reply;
pub use records::sets::{Made, Sets};
pub use records::{audit, clouds, keys, offload, placement, sets};
pub use relay::{Next, Relay};
pub use report_age::ReportAge;
pub use router::{Candidate, Route, route};
pub use scarcity::Scarcity;
pub use state::{Admits, ClusterState, NodeRecord, RevokedNode, TokenRecord};
pub use telemetry::{Point, Series, Telemetry};
pub use upgrade::too_new;
pub use watchdog::Watchdog;
