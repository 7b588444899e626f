//! An acceptance run as values. Its plan fixes loads and budgets first. Each load is then measured with the knobs in
//! force and with the candidate, and the budgets decide.

mod budgets;
mod history;
mod measurement;
mod plan;
#[cfg(test)]
mod tests;

pub use budgets::{Check, judge};
pub use history::{Run, Step, StoredStep};
pub use measurement::{Conditions, Load, Measurement, Sample};
pub use plan::{Plan, Shape};
