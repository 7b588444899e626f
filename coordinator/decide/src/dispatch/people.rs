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
    report.engine.as_ref().is_some_and(|engine| sequences_but_batch(engine) > 0)
}

/// The running and waiting sequences of a class.
pub(super) fn sequences(engine: &EngineReport, class: Class) -> u32 {
    engine.classes.get(&class).map_or(0, |report| report.running.saturating_add(report.waiting))
}

pub(crate) fn sequences_but_batch(engine: &EngineReport) -> u32 {
    sequences(engine, Class::Interactive).saturating_add(sequences(engine, Class::Background))
}

pub(super) fn slowdown_beside_people(engine: &EngineReport) -> u32 {
    1 + SLOWDOWN_PERCENT / engine.knobs.batch.step_share.max(1)
}
