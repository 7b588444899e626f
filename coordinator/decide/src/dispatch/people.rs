//! Estimates how much the people on a Mac slow its batch work.

use std::time::Duration;

use pomona_common::Class;
use pomona_common::machine::report::{EngineReport, NodeReport};

/// A Mac counts as answering people for this long after a report has shown any, which spans an agent's usual tool call.
pub const PEOPLE_MEMORY: Duration = Duration::from_secs(15);
/// The slowdown is this over `step_share`, plus one: 6 by default. During an answer it is 11, and in a tool's pause 1.
const SLOWDOWN_PERCENT: u32 = 50;

/// Whether a report has requests that go ahead of batch work.
pub fn shows_people(report: &NodeReport) -> bool {
    let mut classes = report.engine.iter().flat_map(|engine| &engine.classes);
    classes.any(|(class, of_class)| *class != Class::Batch && (of_class.running > 0 || of_class.waiting > 0))
}

pub(super) fn slowdown_beside_people(engine: &EngineReport) -> u32 {
    1 + SLOWDOWN_PERCENT / engine.knobs.batch.step_share.max(1)
}
