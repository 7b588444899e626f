//! Models whose long inputs are cut by default, and the refusals of the others.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::ModelName;
use crate::limits;

/// Time for which a refusal is remembered.
const REFUSAL_RETENTION_S: u64 = 24 * 3600;

/// Embedding and rerank models that cut an input to their context, unless the request decides.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Truncation {
    /// Counts what a cluster has agreed on, from 1.
    pub version: u64,
    pub models: BTreeSet<ModelName>,
}

impl Truncation {
    /// Whether the set in force, if there is one, has this model.
    pub fn is_on(set: Option<&Self>, model: &ModelName) -> bool {
        set.is_some_and(|set| set.models.contains(model))
    }
}

/// The latest refusal of a long input, by model. Nodes and coordinators pass these on, so each knows those of all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LengthRefusals(pub BTreeMap<ModelName, LengthRefusal>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LengthRefusal {
    /// Seconds since 1970.
    pub at_s: u64,
    /// The machine whose endpoint refused; empty until a coordinator has named it.
    pub machine: String,
}

impl LengthRefusals {
    /// Keeps the later refusal of each model.
    pub fn merge(&mut self, other: Self, now_s: u64) {
        self.expire(now_s);
        for (model, refusal) in other.0 {
            let is_update = match self.0.get(&model) {
                Some(known) => known.at_s < refusal.at_s,
                None => self.0.len() < limits::MODELS,
            };
            if is_update && refusal.is_recent(now_s) {
                let machine = refusal.machine.chars().take(limits::NODE_NAME_CHARS).collect();
                let at_s = refusal.at_s;
                self.0.insert(model, LengthRefusal { at_s, machine });
            }
        }
    }

    pub fn expire(&mut self, now_s: u64) {
        self.0.retain(|_, refusal| refusal.is_recent(now_s));
    }

    /// Attributes the refusals without a machine to this one.
    #[must_use]
    pub fn made_by(mut self, machine: &str) -> Self {
        for refusal in self.0.values_mut() {
            if refusal.machine.is_empty() {
                machine.clone_into(&mut refusal.machine);
            }
        }
        self
    }
}

impl LengthRefusal {
    /// A time far ahead comes from a wrong clock, and would never expire.
    fn is_recent(&self, now_s: u64) -> bool {
        self.at_s.abs_diff(now_s) < REFUSAL_RETENTION_S
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 1_000_000;

    fn refusal(model: &str, at_s: u64, machine: &str) -> LengthRefusals {
        let machine = machine.to_owned();
        LengthRefusals([(model.parse().unwrap(), LengthRefusal { at_s, machine })].into())
    }

    #[test]
    fn latest_refusal_wins_and_keeps_its_machine_for_a_day() {
        let mut known = refusal("m", NOW_S - 5, "studio");
        known.merge(refusal("m", NOW_S, "").made_by("mini"), NOW_S);
        known.merge(refusal("m", NOW_S - 1, "air"), NOW_S);
        known.merge(refusal("m", u64::MAX, "air"), NOW_S);
        known.merge(known.clone().made_by("relay"), NOW_S);
        assert_eq!(known, refusal("m", NOW_S, "mini"));
        known.expire(NOW_S + REFUSAL_RETENTION_S);
        assert!(known.0.is_empty());
    }

    #[test]
    fn refusals_are_bounded() {
        let mut known = LengthRefusals::default();
        for number in 0..2 * limits::MODELS {
            known.merge(refusal(&format!("m{number}"), NOW_S, "mini"), NOW_S);
        }
        assert_eq!(known.0.len(), limits::MODELS);
    }
}
