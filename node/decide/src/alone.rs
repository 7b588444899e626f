//! Finds room for a requested model while no plan can be made, by the rules of the coordinators' planner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::machine::capacity::{ModelMemory, RESERVE_NOW_BYTES};

use crate::turns::{Target, Turns};

/// A node's memory, in bytes.
#[derive(Debug, Clone)]
pub struct Memory {
    pub total: u64,
    pub gpu_limit: Option<u64>,
    /// The configured KV budget; `None` for an automatic one.
    pub kv_budget: Option<u64>,
    /// What a load can take now; `None` if unknown, or if the system makes room by compressing other programs.
    pub available: Option<u64>,
    /// Memory that each stored model takes when loaded.
    pub weights: BTreeMap<ModelName, u64>,
    pub loaded: BTreeSet<ModelName>,
}

impl Memory {
    /// The latest target with a further model, less the least recently used ones that are in its way. `kept` models
    /// stay, and all do if these are unknown.
    pub fn target_with(&self, model: &ModelName, turns: &Turns, kept: Option<&Target>) -> Option<Target> {
        let others = turns.latest().iter().cloned();
        let (mut optional, mut target): (Vec<ModelName>, Vec<ModelName>) =
            others.partition(|other| kept.is_some_and(|kept| !kept.contains(other)));
        target.push(model.clone());
        let mut target = Target::from_iter(target);
        if !self.fits(&target) {
            return None;
        }
        // A model that waits for its load is the most recently requested.
        optional.sort_by_key(|other| turns.used(other).unwrap_or(Duration::MAX));
        for other in optional.into_iter().rev() {
            target.insert(other.clone());
            if !self.fits(&target) {
                target.remove(&other);
            }
        }
        Some(target)
    }

    fn fits(&self, target: &Target) -> bool {
        let memory = ModelMemory { total: self.total, gpu_limit: self.gpu_limit, kv_budget: self.kv_budget };
        let weights = self.bytes(target);
        let is_available = |available: u64| {
            weights.saturating_add(RESERVE_NOW_BYTES) <= available.saturating_add(self.bytes(&self.loaded))
        };
        memory.fits(weights) && self.available.is_none_or(is_available)
    }

    fn bytes(&self, models: &BTreeSet<ModelName>) -> u64 {
        let weights = models.iter().filter_map(|model| self.weights.get(model));
        weights.copied().fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::Class;

    use super::*;
    use crate::turns::Activity;

    const GIB: u64 = 1 << 30;

    fn name(model: &str) -> ModelName {
        model.parse().unwrap()
    }

    fn target(models: &str) -> Target {
        models.split_whitespace().map(name).collect()
    }

    /// Has 22 GiB for weights.
    fn mac() -> Memory {
        let weights = [("small", GIB), ("old", 9 * GIB), ("recent", 9 * GIB)];
        Memory {
            total: 32 * GIB,
            gpu_limit: Some(24 * GIB),
            kv_budget: None,
            available: None,
            weights: weights.map(|(model, bytes)| (name(model), bytes)).into(),
            loaded: BTreeSet::new(),
        }
    }

    #[test]
    fn weights_fit_beside_others_the_kv_and_the_reserve() {
        type Change = fn(&mut Memory);
        let cases: [(Change, &str, u64); 6] = [
            (|_| {}, "new", 22 * GIB),
            (|_| {}, "new old", 13 * GIB),
            (|mac| mac.kv_budget = Some(8 * GIB), "new", 16 * GIB),
            (|mac| mac.gpu_limit = None, "new", 28 * GIB),
            (|mac| mac.available = Some(4 * GIB), "new", 7 * GIB / 2),
            (
                |mac| (mac.available, mac.loaded) = (Some(4 * GIB), target("old small")),
                "new small",
                25 * GIB / 2,
            ),
        ];
        for (change, models, most) in cases {
            let mut memory = mac();
            change(&mut memory);
            for (bytes, fits) in [(most, true), (most + 1, false)] {
                memory.weights.insert(name("new"), bytes);
                assert_eq!(memory.fits(&target(models)), fits, "{memory:?}");
            }
        }
    }

    #[test]
    fn gpt_oss_20b_needs_more_than_16_gb() {
        for (gib, fits) in [(16, false), (24, true)] {
            let mut memory = Memory { total: gib * GIB, gpu_limit: Some(gib * GIB / 4 * 3), ..mac() };
            memory.weights.insert(name("gpt-oss"), 12_100_000_000);
            assert_eq!(memory.fits(&target("gpt-oss")), fits, "{gib} GB");
        }
    }

    #[test]
    fn least_recently_used_models_give_way_unless_they_are_kept() {
        let mut turns = Turns::default();
        turns.follow(target("small old recent"), Duration::ZERO);
        turns.advance(Duration::ZERO, |_| Activity::default());
        for (used_s, model) in (1..).zip(["small", "old", "recent"]) {
            turns.on_load(&name(model), Duration::ZERO);
            turns.on_request(&name(model), Class::Interactive, Duration::from_secs(used_s));
        }
        for (gib, kept, expected) in [
            (3, None, Some("new small old recent")),
            (9, None, None),
            (9, Some(""), Some("new small recent")),
            (9, Some("old"), Some("new small old")),
            (9, Some("old recent"), None),
            (22, Some(""), Some("new")),
            (23, Some(""), None),
        ] {
            let mut memory = mac();
            memory.weights.insert(name("new"), gib * GIB);
            let found = memory.target_with(&name("new"), &turns, kept.map(target).as_ref());
            assert_eq!(found, expected.map(target), "{gib} GiB, {kept:?}");
        }
    }
}
