//! Commands that measure and report: benchmarks, acceptance runs, tickets and usage.

pub(crate) mod accept;
pub(crate) mod bench;
pub(crate) mod documents;
pub(crate) mod report;
pub(crate) mod tickets;
