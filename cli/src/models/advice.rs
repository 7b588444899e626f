//! Selects the best model for coding agents that fits a machine, by the engine's own budget rule, and that its chip
//! prefills in time.

use std::time::Duration;

use pomona_common::ModelRecord;

use super::built_in::{BUILT_IN, BuiltIn};
use super::fit::{Hardware, MIN_AGENT_TOKENS, fit};

/// Longest prefill of a first prompt by a recommended model. Every file that an agent reads costs a part of it again.
pub(crate) const MAX_FIRST_WAIT: Duration = Duration::from_mins(2);
/// Context that is preferred over a better model. Agents' conversations grow from 13,000 to 100,000 tokens.
const PREFERRED_TOKENS: u32 = 64_000;
/// Weights below this size are too small for an agent; a 4B model in 4 bits is just above it.
pub(super) const MIN_WEIGHT_BYTES: u64 = 2_000_000_000;

/// A model on a given machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) model: &'static BuiltIn,
    /// Usable context in tokens.
    pub(crate) context: u32,
    /// Estimated prefill of an agent's first prompt.
    pub(crate) first_wait: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Recommendation {
    pub(crate) choice: Choice,
    /// A better model that fits, but exceeds [`MAX_FIRST_WAIT`].
    pub(crate) too_slow: Option<Choice>,
}

/// Selects among the models that start within [`MAX_FIRST_WAIT`], or among all if none of those fits.
pub(crate) fn agent_model(hardware: Hardware) -> Option<Recommendation> {
    let on_machine = |model: &'static BuiltIn| {
        let found = fit(&model.shape()?, hardware)?;
        Some(Choice { model, context: found.context?, first_wait: found.first_wait })
    };
    let advised = BUILT_IN.iter().filter(|model| model.is_advised());
    let choices: Vec<_> = advised.filter_map(on_machine).collect();
    let by_memory = best(&choices, Duration::MAX)?;
    let choice = best(&choices, MAX_FIRST_WAIT).unwrap_or(by_memory);
    Some(Recommendation { choice, too_slow: (choice != by_memory).then_some(by_memory) })
}

/// The best model with the preferred context, else the best that holds a short conversation.
fn best(choices: &[Choice], max_wait: Duration) -> Option<Choice> {
    [PREFERRED_TOKENS, MIN_AGENT_TOKENS].into_iter().find_map(|needed| {
        let mut choices = choices.iter().copied();
        choices
            .find(|choice| choice.context >= needed && choice.first_wait.is_none_or(|wait| wait <= max_wait))
    })
}

/// Rounds up to 10 seconds, and from 2 minutes on to half a minute: the estimates are no finer.
pub(crate) fn rough_duration(duration: Duration) -> String {
    match duration.as_secs().next_multiple_of(10) {
        seconds @ ..120 => format!("{seconds} seconds"),
        seconds => format!("{} minutes", seconds.div_ceil(30) as f64 / 2.0),
    }
}

/// Whether a model makes advice needless. The size of an adopted one is unknown, but a user chose it.
pub(crate) fn suits_agents(model: &ModelRecord) -> bool {
    let is_large = model.weight_bytes >= MIN_WEIGHT_BYTES && model.context >= MIN_AGENT_TOKENS;
    model.task().is_chat() && (model.digests.is_adopted() || is_large)
}

#[cfg(test)]
mod tests;
