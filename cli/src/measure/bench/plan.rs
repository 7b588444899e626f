//! Decides which workloads a run has, in which order, and how long they may take.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use serde::Serialize;

use super::footprint::Footprint;
use super::prompt::MAX_REWRITE_TOKENS;
use super::results::Side;

const DEFAULT_ROUNDS: u32 = 3;
/// A first round that takes longer stays the only one, unless `--rounds` says otherwise.
const LONG_ROUND: Duration = Duration::from_mins(5);
/// A request's time limit is this, and the time of its tokens at the slowest rates.
const BASE_TIMEOUT: Duration = Duration::from_mins(5);
const MIN_PREFILL_TOK_S: u32 = 5;
/// Rough time of several streams, as a multiple of one's.
const STREAMS_COST: f64 = 3.0;
/// Tokens of the file to rewrite, as a multiple of the answer's.
const FILE_TOKENS_FACTOR: u32 = 2;

#[derive(Serialize)]
pub(super) struct Plan {
    pub(super) contexts: BTreeSet<u32>,
    pub(super) tokens: u32,
    pub(super) streams: u32,
    #[serde(skip)]
    pub(super) rounds: Option<u32>,
    pub(super) kv_budget_bytes: u64,
    /// `None` unless the engine computes on the GPU of a known chip.
    pub(super) bandwidth_bytes_per_s: Option<u64>,
    #[serde(skip)]
    pub(super) footprint: Footprint,
}

impl Plan {
    /// Why no side runs so many streams at this context. The other server may have no limit that protects it.
    pub(super) fn obstacle(&self, context: u32, streams: u32) -> Option<&'static str> {
        if context + self.tokens > self.footprint.config.context {
            Some("prompt and answer exceed the model's context")
        } else if self.kv_bytes(context, streams) > self.kv_budget_bytes {
            Some("the KV cache does not fit into memory")
        } else {
            None
        }
    }

    pub(super) fn rewrite_tokens(&self) -> u32 {
        self.tokens.min(MAX_REWRITE_TOKENS)
    }

    /// The context with the file to rewrite.
    pub(super) fn rewrite_context(&self, context: u32) -> u32 {
        context + FILE_TOKENS_FACTOR * self.rewrite_tokens()
    }

    fn kv_bytes(&self, context: u32, streams: u32) -> u64 {
        u64::from(streams) * self.footprint.kv_bytes(u64::from(context + self.tokens))
    }

    /// Weights, and the KV of the largest workload that runs. Fails if none does.
    pub(super) fn needed_bytes(&self) -> anyhow::Result<u64> {
        let workloads = self.contexts.iter().flat_map(|context| {
            [(*context, 1), (self.rewrite_context(*context), 1), (*context, self.streams)]
        });
        let possible = workloads.filter(|(context, streams)| self.obstacle(*context, *streams).is_none());
        let Some(kv) = possible.map(|(context, streams)| self.kv_bytes(context, streams)).max() else {
            let why = self.contexts.first().and_then(|context| self.obstacle(*context, 1));
            bail!("{}: choose shorter --contexts or fewer --tokens", why.unwrap_or_default());
        };
        Ok(self.footprint.weight_bytes + kv)
    }

    pub(super) fn timeout(&self, context: u32, streams: u32) -> Duration {
        BASE_TIMEOUT + Duration::from_secs(u64::from(streams * (context / MIN_PREFILL_TOK_S + self.tokens)))
    }

    pub(super) fn rounds(&self, first_took: Duration) -> u32 {
        let default = if first_took > LONG_ROUND { 1 } else { DEFAULT_ROUNDS };
        self.rounds.unwrap_or(default)
    }

    /// Seconds that one side's turn takes at these rates.
    pub(super) fn turn_s(&self, prefill_tok_s: f64, decode_tok_s: f64) -> f64 {
        let possible = self.contexts.iter().filter(|context| self.obstacle(**context, 1).is_none());
        let seconds = |context: &u32| {
            let has_streams = self.streams > 1 && self.obstacle(*context, self.streams).is_none();
            let answers = if has_streams { 1.0 + STREAMS_COST } else { 1.0 };
            let written = answers * f64::from(self.tokens) + f64::from(self.rewrite_tokens());
            f64::from(self.rewrite_context(*context)) / prefill_tok_s + written / decode_tok_s
        };
        possible.map(seconds).sum()
    }

    /// Share of the chip's bandwidth that one stream takes at this rate, with so many tokens in its context.
    pub(super) fn bandwidth_share(&self, tokens: u64, tok_s: f64) -> Option<f64> {
        Some(self.footprint.step_bytes(tokens) as f64 * tok_s / self.bandwidth_bytes_per_s? as f64)
    }
}

/// Every second round runs in reverse, so that a chip that heats up slows no side more than another.
pub(super) fn order(round: u32, has_other: bool) -> Vec<Side> {
    let mut sides = vec![Side::NoDrafts, Side::Drafts];
    sides.extend(has_other.then_some(Side::Other));
    if round.is_multiple_of(2) {
        sides.reverse();
    }
    sides
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measure::bench::footprint::tests::small;

    fn plan(contexts: &[u32]) -> Plan {
        Plan {
            contexts: contexts.iter().copied().collect(),
            tokens: 100,
            streams: 8,
            rounds: None,
            kv_budget_bytes: 512 * 8000,
            bandwidth_bytes_per_s: None,
            footprint: small(),
        }
    }

    #[test]
    fn workloads_beyond_context_or_memory_take_no_memory_or_time() {
        let three = plan(&[900, 2000, 4000]);
        assert_eq!((three.obstacle(900, 8), three.obstacle(2000, 1)), (None, None));
        assert!(three.obstacle(2000, 8).unwrap().contains("memory"));
        assert!(three.obstacle(4000, 1).unwrap().contains("context"));
        assert_eq!(three.needed_bytes().unwrap(), 9000 + 512 * 8000);
        assert_eq!(three.turn_s(100.0, 10.0), 11.0 + 50.0 + 22.0 + 20.0);
        assert!(plan(&[4000]).needed_bytes().is_err());
    }

    #[test]
    fn a_long_round_is_repeated_only_on_request() {
        let (mut plan, long) = (plan(&[900]), 2 * LONG_ROUND);
        assert_eq!((plan.rounds(LONG_ROUND), plan.rounds(long)), (3, 1));
        plan.rounds = Some(2);
        assert_eq!(plan.rounds(long), 2);
    }

    #[test]
    fn bandwidth_share_needs_a_known_chip() {
        let mut plan = plan(&[900]);
        assert_eq!(plan.bandwidth_share(1000, 10.0), None);
        plan.bandwidth_bytes_per_s = Some(20 * (7000 + 512 * 1000));
        assert_eq!(plan.bandwidth_share(1000, 10.0), Some(0.5));
    }
}
