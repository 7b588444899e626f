//! How much batch work nodes shed, and the power budgets that operators set. Replicated: every coordinator routes by
//! it, and the next leader continues from there.

use std::collections::BTreeMap;

use pomona_common::machine::chip::Tier;
use pomona_common::{MachineRole, NodeId, Shedding, Watts};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offload {
    /// Nodes that shed batch work, and those that did.
    #[serde(rename = "relieved")]
    pub shed: BTreeMap<NodeId, ShedRecord>,
    /// Set for single nodes; [`Comfort::Usual`] for the others.
    pub comfort: BTreeMap<NodeId, Comfort>,
}

/// How much batch work one node sheds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShedRecord {
    #[serde(rename = "relief")]
    pub shedding: Shedding,
    /// Since when, in seconds since 1970.
    pub since_s: u64,
    pub reason: String,
    /// Whether it came here from a higher level.
    pub fell: bool,
    /// Number of times in a row that stress came back soon after a step down; it delays the next one.
    pub relapses: u8,
}

/// Power budget of a machine, above which it disturbs the person at it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Comfort {
    /// By role and chip, see [`usual_comfort`].
    #[default]
    Usual,
    Watts(u16),
    Off,
}

/// Watts of the whole machine below which the fans of a laptop stay quiet. None for machines in a rack.
/// Estimates of ours, not measured: chassis with a Max or Ultra chip have the largest coolers. Base chips come without
/// a fan as well. Their budget is the sustained power of `tests/sim/macs.toml`, so that batch aims above a bright, idle
/// screen, and below the power at which the chip throttles. `pomona node comfort` says otherwise.
pub fn usual_comfort(role: MachineRole, chip: &str) -> Option<Watts> {
    if role != MachineRole::Laptop {
        return None;
    }
    Some(Watts(match Tier::of(chip) {
        None | Some(Tier::Max | Tier::Ultra) => 45.0,
        Some(Tier::Pro) => 35.0,
        Some(Tier::Base) => 14.0,
    }))
}
