//! Reasons why a node grants no wanted replica.

use std::fmt;

use pomona_common::ModelName;

use crate::planner::rejection::Rejected;
use crate::planner::site::Site;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Obstacle<'a> {
    Rejected(Rejected),
    NotAllowed,
    CopiesAreOff,
    ReplicaCount,
    HasFailed,
    ShortensContext,
    IsPersonal,
    ModelStays(&'a ModelName),
    NoQueue,
    EndsSoon,
    OtherCopiesFirst,
}

impl Obstacle<'_> {
    /// The text for a client whose request the node refuses; `None` if the model's own refusal says it.
    pub(super) fn refusal(&self, site: &Site<'_>) -> Option<String> {
        let node = &site.record.name;
        Some(match self {
            Self::HasFailed => format!("it has failed on {node}, where `pomona logs` says why"),
            Self::IsPersonal => {
                format!("{node} is a laptop, and unloads models only for requests at its own endpoint")
            }
            Self::ModelStays(name) => {
                let is_kept = site.state.placement.policy(name).keeps_on(site.id);
                let why = if is_kept { "is pinned or kept" } else { "is in use" };
                format!("`{name}` {why} on {node}, until `pomona stop {name}` unloads it there")
            }
            _ => return None,
        })
    }
}

/// The texts for a job's owner, which name no other model.
impl fmt::Display for Obstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rejected(rejected) => return rejected.fmt(f),
            Self::NotAllowed | Self::IsPersonal => "the key's pools or the fallback list leave it out",
            Self::CopiesAreOff => "`placement.copy_on_demand` is off",
            Self::ReplicaCount => "the model has a fixed number of replicas: see `pomona plan show`",
            Self::HasFailed => "the model has failed there, and `pomona logs` there says why",
            Self::ShortensContext => "the model would shorten the context of another one",
            Self::ModelStays(_) => {
                "its memory holds models that a policy keeps, that were used there within 15 minutes, or that are last replicas"
            }
            Self::NoQueue => "no line waits for a slot",
            Self::EndsSoon => "the job would end before the model is there",
            Self::OtherCopiesFirst => "other copies of models run first",
        })
    }
}
