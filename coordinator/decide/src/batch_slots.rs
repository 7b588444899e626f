//! The batch slots that an engine really has.

use pomona_common::machine::report::EngineReport;
use pomona_common::{BASE_BATCH_SLOTS, Class};

/// Slots beyond the base ones open only where time and memory are spare. Requests that wait show that no further one is.
pub fn batch_slots(engine: &EngineReport) -> u32 {
    let queued = engine.classes.get(&Class::Batch).filter(|batch| batch.waiting > 0);
    let open = queued.map(|batch| batch.running).filter(|running| *running >= BASE_BATCH_SLOTS);

    engine.knobs.batch.max_slots.min(open.unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::report::ClassReport;

    use super::*;

    #[test]
    fn only_a_queue_behind_the_base_slots_lowers_the_count() {
        let slots = |running, waiting| {
            let classes = [(Class::Batch, ClassReport { running, waiting, ..ClassReport::default() })].into();
            batch_slots(&EngineReport { classes, ..EngineReport::default() })
        };
        assert_eq!(
            [slots(10, 5), slots(18, 1), slots(10, 0), slots(1, 47), slots(32, 16)],
            [10, 18, 32, 32, 32]
        );
    }
}
