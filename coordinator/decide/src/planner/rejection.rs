//! Reasons why a node does not take a model.

use std::fmt;

use pomona_common::{MachineRole, ModelName};
use pomona_routing::Drawback;

use crate::copy_sources::CopyWait;
use crate::planner::order::Claim;

/// Why a node does not take a model.
#[derive(Debug, Clone, PartialEq)]
pub enum Rejected {
    /// The node is not connected.
    Away,
    /// An operator has to approve the node.
    Unapproved,
    /// The node is cordoned: it keeps its models, but gets no new ones.
    Cordoned,
    /// An operator is draining the node.
    Draining,
    /// The node is draining because its rental lease ends.
    LeaseEnds,
    /// The engine was killed too often while this model was loaded.
    Quarantined,
    /// The model is being moved off the node because memory is short.
    Relocated,
    /// The model's policy excludes machines of this role.
    OtherPool(MachineRole),
    /// The model is private, and the machine is rented.
    Private,
    /// The model is not public, the machine is rented, and no operator has sent the model there.
    Unpublished(ModelName),
    /// The node uses an external server, such as Ollama, as its engine, and that server occupies the GPU.
    AdoptedEngine,
    NoEngine,
    /// The node does not store the weights, and no other node can supply them.
    NotStored,
    /// The weights are only on machines whose owners do not allow copies.
    Withheld,
    /// The node serves only its owner, so a copy there would be of no use to others.
    Declines,
    /// The node does not store the model, and the policy `everywhere` does not copy it there.
    NotCopied,
    /// The node would get a copy if the model had been requested within the last hour.
    NotInDemand,
    /// The model was requested recently, but already has enough replicas, or other copies have to finish first.
    CopyNotDue,
    /// The node stores different weights under the same name.
    OtherContents,
    /// The node's memory size is unknown.
    UnknownMemory,
    /// The model does not fit in physical memory beside the node's other models.
    TooLarge {
        /// Bytes that the weights take on the node.
        need: u64,
        /// Bytes left for further weights.
        room: u64,
    },
    /// The model does not fit within the GPU's memory limit.
    TooLargeForGpu {
        /// Bytes that the weights take on the node.
        need: u64,
        /// Bytes left for further weights.
        room: u64,
        /// The GPU's limit in bytes.
        limit: u64,
    },
    /// An automatic copy would wait for a laptop's mains.
    CopyWaits(CopyWait),
    /// The folder of the node's models is missing or unreadable.
    NoFolder,
    /// The node's self-test has found wrong values.
    ComputesWrongly,
    /// The node's disk has no room for the weights.
    NoDisk {
        /// Bytes of the weights.
        need: u64,
        /// Free bytes of disk that are not reserved or planned for other copies.
        room: u64,
    },
    /// The model fits in physical memory, but too little is available right now.
    NoMemoryNow {
        /// Bytes that the weights take on the node.
        need: u64,
        /// Bytes available right now.
        available: u64,
    },
    /// The model's load has failed there lately, or on two other nodes.
    HasFailed,
    /// The model is needed there, and another one does not give up the memory.
    Occupied {
        by: ModelName,
        claim: Claim,
    },
    /// The model was not requested, and would take KV memory that a loaded model needs.
    ShortensContext,
    /// An automatic copy of the model would take KV memory that another recently requested model needs.
    CrowdsContext,
    /// The node's memory pressure, in percent, is too high.
    Pressure(f32),
    /// `pomona stop` has unloaded the model.
    Stopped,
    /// A drawback for which no command helps.
    Unfit(Drawback),
}

impl Rejected {
    /// The rejection that names a drawback's remedy, if it has one.
    pub(super) fn for_drawback(drawback: Drawback, lease_ends: bool) -> Self {
        match drawback {
            Drawback::Draining if lease_ends => Self::LeaseEnds,
            Drawback::Draining => Self::Draining,
            Drawback::Relocating => Self::Relocated,
            Drawback::Stopped => Self::Stopped,
            other => Self::Unfit(other),
        }
    }
}

impl fmt::Display for Rejected {
    #[expect(clippy::too_many_lines, reason = "a table with one text for each variant")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejected::Away => f.write_str("not connected"),
            Rejected::Unapproved => f.write_str("awaits approval: `pomona node approve NODE`"),
            Rejected::Unfit(drawback) => write!(f, "it {drawback}"),
            Rejected::Cordoned => {
                f.write_str("cordoned, so it gets no new models: `pomona node uncordon` ends that")
            }
            Rejected::Draining => f.write_str("draining: `pomona node uncordon` ends that"),
            Rejected::LeaseEnds => f.write_str("its lease is ending: `pomona node lease NODE --hours HOURS` extends it"),
            Rejected::Quarantined => f.write_str(
                "the engine was killed with it twice within 7 days: `pomona gates` has the ticket",
            ),
            Rejected::Relocated => f.write_str(
                "low on memory now or within the last hour: see `pomona gates` and `pomona nodes`",
            ),
            Rejected::UnknownMemory => {
                f.write_str("its memory size is missing or implausible: see `pomona nodes`")
            }
            Rejected::OtherPool(role) => write!(f, "the placement policy excludes {role} machines"),
            Rejected::Private => {
                f.write_str("the model is private and this machine is rented: `pomona cloud private`")
            }
            Rejected::Unpublished(model) => write!(
                f,
                "the model is not public: `pomona model place {model} --pool laptop --pool rack --pool rented` lets rented Macs copy it"
            ),
            Rejected::NoEngine => f.write_str("it runs no engine"),
            Rejected::AdoptedEngine => f.write_str("an adopted server has its GPU: run `pomona engine show` there"),
            Rejected::NotStored => f.write_str(
                "not in its store, and no other node can supply it: run `pomona model pull OWNER/MODEL` there",
            ),
            Rejected::Withheld => f.write_str(
                "the owner of the machine that has it declined copies (`node.share`): pull it from its source",
            ),
            Rejected::Declines => f.write_str(
                "its owner declines other people's requests: run `pomona config set node.share always` there, or add a node",
            ),
            Rejected::NotCopied => {
                f.write_str("not in its store: set a replica count or a pin to copy it there")
            }
            Rejected::NotInDemand => f.write_str("not in its store, and not requested within the last hour"),
            Rejected::CopyNotDue => {
                f.write_str("not in its store: two other machines have it, or other copies run first")
            }
            Rejected::ShortensContext => {
                f.write_str("it would shorten the context of a loaded model; the next request loads it")
            }
            Rejected::CrowdsContext => f.write_str("a copy would shorten the context of a model in demand"),
            Rejected::OtherContents => f.write_str(
                "it stores a different model under this name: unless an update is on its way, pull the model from its source on that machine",
            ),
            Rejected::TooLarge { need, room } => {
                write!(f, "needs {}, room for {}", Gib(*need), Gib(*room))
            }
            Rejected::TooLargeForGpu { need, room, limit } => write!(
                f,
                "needs {}, room for {} within the GPU's {}: on a Mac, `sysctl iogpu.wired_limit_mb` sets that limit",
                Gib(*need),
                Gib(*room),
                Gib(*limit)
            ),
            Rejected::CopyWaits(wait) => wait.fmt(f),
            Rejected::ComputesWrongly => f.write_str("its self-test has found wrong values: see `pomona status`"),
            Rejected::NoFolder => f.write_str("its models' folder is missing or unreadable, or this model's: see `pomona status`"),
            Rejected::NoDisk { need, room } => {
                write!(f, "needs {} of disk, room for {}", Gib(*need), Gib(*room))
            }
            Rejected::NoMemoryNow { need, available } => {
                write!(f, "needs {}, {} available now", Gib(*need), Gib(*available))
            }
            Rejected::Occupied { by, claim } => write!(f, "`{by}` has the memory there (claim: {claim})"),
            Rejected::HasFailed => f.write_str("the model has failed to load lately: see `pomona logs` there"),
            Rejected::Stopped => f.write_str("stopped with `pomona stop`, until a request needs it"),
            Rejected::Pressure(percent) => write!(f, "memory pressure {percent:.0} %"),
        }
    }
}

/// A number of bytes, displayed in GiB.
struct Gib(u64);

impl fmt::Display for Gib {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} GiB", self.0 as f64 / (1u64 << 30) as f64)
    }
}

/// Ranks how close a node came to taking a model. The highest-ranked rejection is reported for an unplaced model.
pub(crate) fn rank(rejected: &Rejected) -> u8 {
    match rejected {
        Rejected::NotStored
        | Rejected::Withheld
        | Rejected::NotCopied
        | Rejected::NotInDemand
        | Rejected::CopyNotDue
        | Rejected::Away => 0,
        Rejected::Unapproved | Rejected::Declines => 2,
        Rejected::OtherPool(_)
        | Rejected::Private
        | Rejected::Unpublished(_)
        | Rejected::AdoptedEngine
        | Rejected::NoEngine => 3,
        Rejected::OtherContents | Rejected::Draining | Rejected::Cordoned | Rejected::LeaseEnds => 4,
        Rejected::CopyWaits(_)
        | Rejected::NoFolder
        | Rejected::ComputesWrongly
        | Rejected::UnknownMemory
        | Rejected::Unfit(_)
        | Rejected::Quarantined
        | Rejected::Relocated => 5,
        Rejected::TooLarge { .. } | Rejected::TooLargeForGpu { .. } | Rejected::NoDisk { .. } => 6,
        Rejected::NoMemoryNow { .. }
        | Rejected::HasFailed
        | Rejected::Occupied { .. }
        | Rejected::Pressure(_)
        | Rejected::ShortensContext
        | Rejected::CrowdsContext => 7,
        Rejected::Stopped => 8,
    }
}
