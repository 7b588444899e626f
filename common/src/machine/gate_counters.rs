//! Counters for the gates, which nodes report.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;
use crate::limits;
use crate::unit::{Bytes, Reading};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct GateCounters {
    /// Bytes that the system has written to swap since it started.
    pub swapped_out: Reading<Bytes>,
    /// Engine kills by the system since the node's process started, by the responsible model as far as the node can
    /// tell.
    pub kills: BTreeMap<ModelName, u64>,
    /// Interactive answers that have ended since the node's process started.
    pub answers: u64,
    /// The latest of them, the newest last; at most [`FIRST_TOKENS`](limits::FIRST_TOKENS).
    pub first_tokens: Vec<FirstToken>,
}

/// Time to the first token of an interactive answer, or until it was given up.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FirstToken {
    pub model: ModelName,
    /// Prompt tokens that had to be computed.
    pub uncached: u32,
    /// From its arrival at the engine, in milliseconds.
    pub ttft_ms: f32,
    /// From there to the end of the answer, in milliseconds.
    pub took_ms: u32,
    /// Whether the client left or a slow machine handed the answer over before its first token, which here would have
    /// come even later.
    pub given_up: bool,
}

/// Speeds of answers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Speeds {
    /// Interactive answers since the node's process started that had a promised speed and enough tokens to measure it.
    pub answers: u64,
    /// The part of `answers` that was slower than promised.
    pub slow: u64,
    /// Speed of the engine's latest steps, in percent of the usual; none while too few can be compared.
    pub steps_percent: Option<u32>,
}

impl GateCounters {
    /// Drops impossible and surplus values.
    pub fn keep_plausible(&mut self) {
        while self.kills.len() > limits::MODELS {
            self.kills.pop_last();
        }
        let surplus = self.first_tokens.len().saturating_sub(limits::FIRST_TOKENS);
        self.first_tokens.drain(..surplus);
        self.first_tokens.retain(|one| one.ttft_ms.is_finite() && one.ttft_ms >= 0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn implausible_counters_are_dropped() {
        let one = |ttft_ms| FirstToken {
            model: "m".parse().unwrap_or_else(|error| panic!("{error}")),
            uncached: 7,
            ttft_ms,
            took_ms: 0,
            given_up: false,
        };
        let mut gate_counters =
            GateCounters { first_tokens: vec![one(1.0); 1000], ..GateCounters::default() };
        gate_counters.first_tokens.extend([one(f32::NAN), one(-1.0), one(f32::INFINITY), one(8.0)]);
        gate_counters.keep_plausible();
        assert!(gate_counters.first_tokens.len() <= limits::FIRST_TOKENS);
        assert_eq!(gate_counters.first_tokens.last(), Some(&one(8.0)));
        assert!(gate_counters.first_tokens.iter().all(|one| one.ttft_ms >= 0.0));
    }
}
