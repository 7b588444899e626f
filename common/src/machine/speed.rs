//! How fast an engine runs its models, as it has measured.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;

pub type ModelSpeeds = BTreeMap<ModelName, ModelSpeed>;

/// Speeds of one model on one machine that runs nothing else.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelSpeed {
    /// Time for a prompt token without context; `None` until measured.
    pub prefill_ns_per_token: Option<u64>,
    /// Context length at which a prompt token takes twice that time.
    pub context_unit: u32,
    /// `None` until measured.
    pub decode_ns_per_token: Option<u64>,
    /// `None` if the model cannot be prefilled in stages.
    pub staging: Option<Staging>,
}

/// What a coordinator needs to split a model's prefill into [stages](crate::request::stage::Stage).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staging {
    /// Layers that a prefill computes.
    pub layers: u32,
    /// Sum over all layers.
    pub kv_bytes_per_token: u64,
    /// Sent from one stage to the next.
    pub activation_bytes_per_token: u64,
    /// Equal on engines whose KV can be joined.
    pub layout: u64,
}

impl ModelSpeed {
    /// Time to prefill these positions of a prompt.
    pub fn prefill_time(&self, positions: Range<u32>) -> Option<Duration> {
        let context = f64::from(positions.start.midpoint(positions.end));
        let relative = 1.0 + context / f64::from(self.context_unit.max(1));
        Some(times(self.prefill_ns_per_token?, relative * positions.len() as f64))
    }

    /// Time to generate so many tokens.
    pub fn decode_time(&self, tokens: u32) -> Option<Duration> {
        Some(times(self.decode_ns_per_token?, f64::from(tokens)))
    }
}

/// Saturates, because the figures come from peers.
fn times(nanoseconds: u64, factor: f64) -> Duration {
    Duration::from_nanos((nanoseconds as f64 * factor) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefill_time_grows_with_the_context() {
        let speed =
            ModelSpeed { prefill_ns_per_token: Some(1_000_000), context_unit: 1000, ..ModelSpeed::default() };
        let seconds = |positions| speed.prefill_time(positions).map(|time| time.as_secs());
        assert_eq!([0..6000, 6000..12_000].map(seconds), [Some(24), Some(60)]);
        assert_eq!(speed.decode_time(10), None);
    }

    #[test]
    fn absurd_speed_saturates() {
        let speed = ModelSpeed { prefill_ns_per_token: Some(u64::MAX), ..ModelSpeed::default() };
        assert_eq!(speed.prefill_time(0..u32::MAX), Some(Duration::from_nanos(u64::MAX)));
    }
}
