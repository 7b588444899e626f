//! Reasons why a node gets no replica for a batch job. They are shown to the job's owner, so they name no other model.

use std::fmt;

use crate::planner::rejection::Rejected;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum JobObstacle {
    Rejected(Rejected),
    NotAllowed,
    CopiesAreOff,
    ReplicaCount,
    HasFailed,
    ShortensContext,
    ModelsStay,
    NoQueue,
    EndsSoon,
    OtherCopiesFirst,
}

impl fmt::Display for JobObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rejected(rejected) => return rejected.fmt(f),
            Self::NotAllowed => "the key's pools or the fallback list leave it out",
            Self::CopiesAreOff => "`placement.copy_on_demand` is off",
            Self::ReplicaCount => "the model has a fixed number of replicas: see `pomona plan show`",
            Self::HasFailed => "the model has failed there, and `pomona logs` there says why",
            Self::ShortensContext => "the model would shorten the context of another one",
            Self::ModelsStay => {
                "its memory holds models that a policy keeps, that were used there within 15 minutes, or that are last replicas"
            }
            Self::NoQueue => "no line waits for a slot",
            Self::EndsSoon => "the job would end before the model is there",
            Self::OtherCopiesFirst => "other copies of models run first",
        })
    }
}
