//! The ways in which a request ends at the endpoint that its client called.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::policy::class::Class;

/// Requests since an endpoint's start. One that ended before it was classified has no class.
pub type RequestOutcomes = BTreeMap<(Option<Class>, RequestOutcome), u64>;

/// Never rename a variant: the names are on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestOutcome {
    Finished,
    /// The client closed its connection first.
    Left,
    /// The request is invalid or beyond its key's terms, or the model's answer cannot be used.
    Rejected,
    /// No target had room for it.
    Overloaded,
    /// The cluster could not answer it, or not to the end.
    Failed,
}

impl RequestOutcome {
    pub const ALL: [Self; 5] = [Self::Finished, Self::Left, Self::Rejected, Self::Overloaded, Self::Failed];

    /// Its label in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Finished => "finished",
            Self::Left => "left",
            Self::Rejected => "rejected",
            Self::Overloaded => "overloaded",
            Self::Failed => "failed",
        }
    }
}
