//! What the cluster wants of one node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalogue::ModelRecord;
use crate::id::{ModelName, NodeId};
use crate::policy::alias::Aliases;
use crate::policy::fallback::Fallbacks;
use crate::policy::knobs::KnobSet;
use crate::policy::plan::NodeTarget;
use crate::policy::sampling_overrides::SamplingOverrides;
use crate::policy::shedding::Shedding;
use crate::policy::slo::SloSet;
use crate::policy::truncation::Truncation;
use crate::unit::Watts;

/// A node's part of the cluster's state. Every coordinator makes the same value at the same position of the log.
///
/// A node acts on all of it or on none, so only a field of a later release gets `#[serde(default)]`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Instructions {
    /// The models to load; `None` until a plan has the node.
    pub target: Option<NodeTarget>,
    /// The cluster's models.
    pub catalogue: Arc<Vec<ModelRecord>>,
    /// The end of the node's lease in seconds since 1970, at which the node leaves by itself.
    pub lease_ends_s: Option<u64>,
    /// Nodes that may connect for weights and KV.
    pub members: BTreeSet<NodeId>,
    pub coordinators: Vec<(u64, SocketAddr)>,
    pub shedding: Shedding,
    /// Whether the node is drained, by a command or for its lease.
    pub is_draining: bool,
    pub power_budget: Option<Watts>,
    /// Models that are pinned to the node or always kept; `None` until a coordinator has said so.
    pub kept: Option<BTreeSet<ModelName>>,
    /// Models with `--keep SECONDS`, which never become dormant.
    pub timed: BTreeSet<ModelName>,
    pub agreed: Agreed,
}

impl Instructions {
    /// Whether instructions from `position` replace those from `latest`. An equal position does, because a drain also
    /// follows the clock.
    pub const fn replaces(position: u64, latest: u64) -> bool {
        position >= latest
    }

    /// The models of the catalogue that are not among the stored ones.
    pub fn models_elsewhere(&self, stored: &[ModelRecord]) -> Vec<ModelRecord> {
        let is_absent = |record: &&ModelRecord| stored.iter().all(|own| own.name != record.name);
        self.catalogue.iter().filter(is_absent).cloned().collect()
    }
}

/// Settings that the cluster agrees on. Those of the configuration, or of the program, replace absent ones.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Agreed {
    pub knobs: Option<KnobSet>,
    pub fallbacks: Option<Fallbacks>,
    /// Queue bounds and service levels.
    pub slos: Option<SloSet>,
    pub aliases: Option<Aliases>,
    pub sampling: Option<SamplingOverrides>,
    pub truncation: Option<Truncation>,
}
