//! What commands print and ask: lines, tables, JSON, progress bars and confirmations.

pub(crate) mod format;
pub(crate) mod inert;
mod narrow_table;
pub(crate) mod progress;
pub(crate) mod prompt;
pub(crate) mod pull_bars;
pub(crate) mod screen;
pub(crate) mod tables;
pub(crate) mod unconfirmed;
