//! The batch slots that an engine really has, and the lines that jobs keep in flight for them.

use pomona_common::machine::report::EngineReport;
use pomona_common::policy::key::KeyTerms;
use pomona_common::{Class, GUARANTEED_BATCH_SLOTS, ModelName};

/// Slots beyond the base ones open only where time and memory are spare. Requests that wait show that no further one is.
pub fn batch_slots(engine: &EngineReport) -> u32 {
    let queued = engine.classes.get(&Class::Batch).filter(|batch| batch.waiting > 0);
    let open = queued.map(|batch| batch.running).filter(|running| *running >= GUARANTEED_BATCH_SLOTS);

    engine.knobs.batch.max_slots.min(open.unwrap_or(u32::MAX))
}

/// Half as many lines as a node has slots wait in its queue: a slot is refilled at once, and other clients' batch
/// requests wait behind few lines.
pub fn lines_on_node(slots: u32) -> u32 {
    slots.saturating_add(slots.div_ceil(2))
}

/// Leaves one of a key's concurrent requests to its other clients.
pub fn lines_of_key(terms: &KeyTerms, model: Option<&ModelName>) -> u32 {
    let of_model = model.and_then(|model| terms.of_models.get(model)?.concurrency);
    let limit = terms.limits.concurrency.into_iter().chain(of_model).min();
    limit.map_or(u32::MAX, |limit| limit.saturating_sub(1).max(1))
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::report::ClassReport;

    use super::*;

    #[test]
    fn only_a_queue_behind_the_guaranteed_slots_lowers_the_count() {
        let slots = |running, waiting| {
            let classes = [(Class::Batch, ClassReport { running, waiting, ..ClassReport::default() })].into();
            batch_slots(&EngineReport { classes, ..EngineReport::default() })
        };
        assert_eq!(
            [slots(10, 5), slots(18, 1), slots(10, 0), slots(1, 47), slots(32, 16)],
            [10, 18, 32, 32, 32]
        );
    }

    #[test]
    fn a_key_keeps_one_request_for_other_clients() {
        let (mut terms, model) = (KeyTerms::default(), "m".parse::<ModelName>().unwrap());
        assert_eq!(lines_of_key(&terms, Some(&model)), u32::MAX);
        terms.limits.concurrency = Some(8);
        terms.of_models.entry(model.clone()).or_default().concurrency = Some(1);
        assert_eq!(lines_of_key(&terms, None), 7);
        assert_eq!(lines_of_key(&terms, Some(&model)), 1);
    }
}
