//! The pure decisions of the coordinator: what a command does to the replicated state, which
//! model belongs on which node, which nodes get a request, which coordinators vote, and which node sheds work.
//! No clock, no network, no Raft: time and observations are parameters, and
//! every decision returns its reason.
//!
//! Each layer imports only from those before it: the stored `records`, the `state` made of them, `command`, `apply`,
//! and the deciders that propose commands (`planner`, `ladder`, `gates`, `lease`).
#![forbid(unsafe_code)]

pub mod apply;
mod batch_command;
mod batch_quota;
pub mod batch_slots;
pub mod command;
pub mod coordinators;
pub mod copy_sources;
pub mod dispatch;
mod fallback;
mod fitness;
pub mod gates;
mod instructions;
pub mod knob_sets;
mod kv_transfer;
pub mod ladder;
pub mod lease;
pub mod planner;
pub mod planning_delay;
pub mod presence;
pub mod proposal;
mod readiness;
mod records;
mod revived_keys;
mod smoothing;
pub mod stages;
pub mod state;
pub mod telemetry;
pub mod updates;
mod upgrade;

pub use apply::apply;
pub use batch_command::{BatchCommand, JobEnd, JobOutcome, LostSegments, NewFile, NewJob, NewSegment};
pub use command::{Audited, Command};
pub use coordinators::{MemberChange, Members, next_member_change};
pub use fallback::RequestScope;
pub use fitness::Vitals;
pub use gates::{GateBook, GateWatch, Transition};
pub use instructions::{instructions, is_of_team, may_dial, may_know};
pub use kv_transfer::{KvRefusal, KvTransfer};
pub use ladder::{Ladder, NodeSignals, STALLED_REASON, StalledBatch, standing};
pub use lease::{Lease, Leases, Phase};
pub use planner::{
    Explanation, Inventory, LastCopy, NodeInventory, NodeSessionView, PlanOutcome, Verdict, explain,
    last_copies, last_copies_on, plan,
};
pub use planning_delay::PlanningDelay;
pub use presence::{Presence, presence};
pub use proposal::{Proposal, TOO_LATE, apply_proposal};
pub use readiness::{Readiness, TeamOffer, readiness};
pub use records::audit::{AuditBook, AuditEntry, AuditHash, AuditRecord};
pub use records::batch_jobs::{JobError, JobRecord, JobSpec, JobStatus, JobTimes, JobTotals, Segment};
pub use records::batches::{BatchBook, FilePurpose, FileRecord};
pub use records::clouds::{Approval, CloudBook, CloudUsage, Month, Reserved, Spill, SpillId};
pub use records::keys::{Counted, KeyBook};
pub use records::membership::{CoordinatorRecord, DialTarget, Grant, Operators, TokenUses};
pub use records::offload::{Comfort, Offload, ShedRecord};
pub use records::placement::{
    Availability, Keep, ModelPolicy, Move, Placement, PlanMoves, PlanStep, Replicas,
};
pub use records::recent::Recent;
pub use records::reply::Reply;
pub use records::sets::{Revision, Sets};
pub use records::{audit, clouds, keys, offload, placement, sets};
pub use revived_keys::LostWithdrawal;
pub use state::{Admits, ClusterState, NodeRecord, RevokedNode, TokenRecord, names_node};
pub use telemetry::{Point, Series, Telemetry};
pub use upgrade::too_new;
