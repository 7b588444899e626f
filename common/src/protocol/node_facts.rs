//! Facts about a node that a coordinator may skip. They travel by name, so a new fact is a new field and needs no new
//! version of the protocol.

use serde::{Deserialize, Serialize};

use crate::protocol::prefill::RunningPrefill;
use crate::protocol::stall_cause::StallCause;

/// Never rename a field or a variant in it: the names are on the wire.
///
/// A field has its default if the node does not send it, or if the coordinator cannot read it, such as for an unknown
/// variant. So a default has to mean "unknown", or be true of older nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeFacts {
    /// Set while the node gives batch work no time, whether or not it has any.
    pub stall_cause: Option<StallCause>,
    /// The prefills that have run for a second or more.
    pub prefills: Vec<RunningPrefill>,
}
