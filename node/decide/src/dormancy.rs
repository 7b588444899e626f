//! Decides when a laptop frees the memory of a model that is not used. Such a *dormant* model stays in the node's target
//! and counts as loaded, and the next request loads it again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::machine::capacity::RESERVE_NOW_BYTES;

/// Longest time for which an unused model stays while the system is short of memory.
const LIMIT_UNDER_PRESSURE: Duration = Duration::from_mins(5);

/// When each model of a node's target was last used. Times include the machine's sleep.
#[derive(Debug, Clone, Default)]
pub struct ModelClocks {
    last_use: BTreeMap<ModelName, Duration>,
}

impl ModelClocks {
    pub fn note_use(&mut self, model: &ModelName, now: Duration) {
        self.last_use.insert(model.clone(), now);
    }

    /// Starts a model's clock at its first load. A later load without a request, as for an update, is no use. A use
    /// in the future, after the machine's clock was set back, counts as now.
    pub fn note_loaded(&mut self, model: &ModelName, now: Duration) {
        let last_use = self.last_use.entry(model.clone()).or_insert(now);
        *last_use = now.min(*last_use);
    }

    pub fn retain(&mut self, target: &BTreeSet<ModelName>) {
        self.last_use.retain(|model, _| target.contains(model));
    }

    /// Whether a model has been unused for the owner's `limit`, or for a shorter time while memory is short.
    pub fn is_due(
        &self,
        model: &ModelName,
        limit: Duration,
        is_short_of_memory: bool,
        now: Duration,
    ) -> bool {
        let limit = if is_short_of_memory { limit.min(LIMIT_UNDER_PRESSURE) } else { limit };
        self.last_use.get(model).is_some_and(|used| now.saturating_sub(*used) >= limit)
    }
}

/// Whether a dormant model can be loaded without taking memory from other programs, by the planner's rule for any load.
/// Otherwise its requests prefer other machines.
pub fn has_room_to_wake(weight_bytes: u64, memory_available: Option<u64>, is_short_of_memory: bool) -> bool {
    let needed = weight_bytes.saturating_add(RESERVE_NOW_BYTES);
    !is_short_of_memory && memory_available.is_none_or(|available| available >= needed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    #[test]
    fn a_model_is_due_after_the_limit_or_five_minutes_of_pressure_and_only_a_request_restarts_its_clock() {
        let (model, mut clocks) = ("m".parse().unwrap(), ModelClocks::default());
        let is_due = |clocks: &ModelClocks, limit: u32, is_short, minute: u32| {
            clocks.is_due(&model, MINUTE * limit, is_short, MINUTE * minute)
        };
        assert!(!is_due(&clocks, 30, true, 99), "it was never loaded");

        clocks.note_loaded(&model, MINUTE * 100);
        assert_eq!([129, 130].map(|minute| is_due(&clocks, 30, false, minute)), [false, true]);
        assert_eq!([104, 105].map(|minute| is_due(&clocks, 30, true, minute)), [false, true]);
        assert!(is_due(&clocks, 2, true, 102), "pressure never prolongs the owner's limit");

        clocks.note_loaded(&model, MINUTE * 140);
        assert!(is_due(&clocks, 30, false, 141));
        clocks.note_use(&model, MINUTE * 140);
        assert!(!is_due(&clocks, 30, false, 141));

        clocks.note_loaded(&model, MINUTE * 10);
        assert_eq!([39, 40].map(|minute| is_due(&clocks, 30, false, minute)), [false, true], "set back");
    }

    #[test]
    fn a_model_wakes_first_only_where_it_fits_into_free_memory() {
        let enough = 100 + RESERVE_NOW_BYTES;
        assert!(has_room_to_wake(100, Some(enough), false) && has_room_to_wake(100, None, false));
        assert!(
            !has_room_to_wake(100, Some(enough - 1), false) && !has_room_to_wake(100, Some(enough), true)
        );
    }
}
