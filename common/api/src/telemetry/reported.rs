//! What an endpoint knows of a node behind it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::machine::capacity::EngineCapacity;
use pomona_common::machine::report::NodeReport;
use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::protocol::request_outcome::RequestOutcomes;
use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::{NodeId, ShedLevel};

/// The last report of a node.
#[derive(Debug, Clone)]
pub struct Reported {
    pub node: NodeId,
    pub name: String,
    pub age: Duration,
    pub report: Arc<NodeReport>,
    /// Memory of its engine; `None` for engines without a KV cache.
    pub capacity: Option<EngineCapacity>,
    /// How much batch work the node sheds.
    pub shed_level: ShedLevel,
    /// For how long its batch work has had no time.
    pub stalled_for: Option<Duration>,
    pub stall_cause: Option<StallCause>,
    /// Stages of its gates that are not clear, where known.
    pub gates: Option<BTreeMap<Gate, Stage>>,
    /// Requests at its own endpoint; `None` at that endpoint, which exports them as its own.
    pub request_outcomes: Option<RequestOutcomes>,
}
