//! The gates as data: what each measures, when it trips and clears, and what it does and never does about
//! it. The thresholds are the ones that Pomona promises (docs/reference/thresholds.md).
//!
//! The kills gate counts by model. The node blames the model that was loading, or else the largest active one. A kill
//! that a long prompt explains does not count, because the node limits its memory and prompts instead. Nor does a kill
//! under systemd that also ends the node.

use std::fmt;
use std::time::Duration;

use pomona_common::policy::gate::Gate;
use pomona_common::{ShedLevel, Watts};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy)]
pub struct Rule {
    pub gate: Gate,
    pub measures: &'static str,
    pub unit: &'static str,
    pub limit: f32,
    /// Time above the limit after which it trips.
    pub trips_after: Duration,
    /// Threshold at or below which it begins to clear.
    pub clears_at: f32,
    /// Time at or below `clears_at` after which it clears.
    pub clears_after: Duration,
    pub remedy: Remedy,
    /// What it does as well if it is still passed after this time.
    pub secondary: Option<(Duration, Remedy)>,
    /// Remedies that must never be applied.
    pub forbidden: &'static [Remedy],
}

/// An action that a gate takes or forbids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Remedy {
    /// The node takes no new batch work.
    HoldBatch,
    /// It works on fewer batch requests at once.
    Throttle,
    /// Interactive work has the engine for itself.
    ReserveLane,
    /// Its batch work goes to other nodes.
    MoveBatch,
    /// Its heaviest model that no person uses there goes to another node.
    Relocate,
    /// The model leaves once another node has it, and a ticket proposes a machine of its own.
    Quarantine,
    /// Batch gets more of the node.
    EnlargeBatch,
    /// Requests go elsewhere, and what takes the memory stays.
    RerouteOnly,
}

impl Remedy {
    /// Highest level of the offload ladder for it; `None` when the planner applies it.
    pub fn shed_level(self) -> Option<ShedLevel> {
        match self {
            Remedy::HoldBatch => Some(ShedLevel::Hold),
            Remedy::Throttle => Some(ShedLevel::Tighten),
            Remedy::ReserveLane => Some(ShedLevel::Pause),
            Remedy::MoveBatch => Some(ShedLevel::MoveRunning),
            Remedy::Relocate | Remedy::Quarantine | Remedy::EnlargeBatch | Remedy::RerouteOnly => None,
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Remedy::HoldBatch => "hold_batch",
            Remedy::Throttle => "throttle",
            Remedy::ReserveLane => "reserve_lane",
            Remedy::MoveBatch => "move_batch",
            Remedy::Relocate => "relocate",
            Remedy::Quarantine => "quarantine",
            Remedy::EnlargeBatch => "enlarge_batch",
            Remedy::RerouteOnly => "reroute_only",
        })
    }
}

/// Seconds for which kills are remembered.
pub const WEEK_S: u64 = 7 * 24 * 3600;

/// All gates, in the order of [`Gate::ALL`].
pub const RULES: [Rule; 5] = [
    Rule {
        gate: Gate::Swap,
        // macOS keeps what it once swapped for days: the level when the batch work began does not count.
        measures: "swap growth since batch work began; total swap in use while swapping continues",
        unit: "MB",
        limit: 768.0,
        trips_after: Duration::from_secs(90),
        clears_at: 576.0,
        clears_after: Duration::from_mins(1),
        remedy: Remedy::HoldBatch,
        secondary: None,
        forbidden: &[Remedy::EnlargeBatch],
    },
    Rule {
        gate: Gate::Tail,
        measures: "p95 / p50 of interactive TTFT for prompts of similar length, while over budget with batch work \
         already restricted",
        unit: "x",
        limit: 2.8,
        trips_after: Duration::from_secs(30),
        clears_at: 2.2,
        clears_after: Duration::from_mins(2),
        remedy: Remedy::ReserveLane,
        secondary: Some((Duration::from_mins(1), Remedy::MoveBatch)),
        forbidden: &[Remedy::EnlargeBatch],
    },
    Rule {
        gate: Gate::Residency,
        measures: "the engine's footprint (or RSS) as a share of physical memory",
        unit: "%",
        limit: 82.0,
        trips_after: Duration::from_mins(10),
        clears_at: 78.0,
        clears_after: Duration::from_mins(2),
        remedy: Remedy::Throttle,
        secondary: Some((Duration::from_mins(5), Remedy::Relocate)),
        forbidden: &[Remedy::EnlargeBatch, Remedy::RerouteOnly],
    },
    Rule {
        gate: Gate::Kills,
        measures: "exits of the engine by signal within 7 days, by model",
        unit: "kills",
        // Two kills exceed it.
        limit: 1.0,
        trips_after: Duration::ZERO,
        clears_at: 1.0,
        clears_after: Duration::ZERO,
        remedy: Remedy::Quarantine,
        secondary: None,
        forbidden: &[],
    },
    Rule {
        gate: Gate::Comfort,
        measures: "smoothed power draw as a share of the machine's power budget",
        unit: "%",
        limit: 100.0,
        trips_after: Duration::from_mins(1),
        clears_at: 95.0,
        clears_after: Duration::from_mins(1),
        remedy: Remedy::MoveBatch,
        secondary: None,
        forbidden: &[],
    },
];

/// The rule of a gate.
pub fn rule(gate: Gate) -> &'static Rule {
    &RULES[gate as usize]
}

/// Power as the comfort gate measures it.
pub(crate) fn of_comfort(watts: f32, comfort: Watts) -> f32 {
    100.0 * watts / comfort.get().max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_gate_has_a_rule_with_hysteresis() {
        assert_eq!(RULES.map(|rule| rule.gate), Gate::ALL);
        for rule in &RULES {
            assert!(rule.clears_at <= rule.limit, "{rule:?}");
            let second = rule.secondary.map(|(_, remedy)| remedy);
            let mut remedies = second.into_iter().chain([rule.remedy]);
            assert!(remedies.all(|remedy| !rule.forbidden.contains(&remedy)), "{rule:?}");
        }
    }
}
