//! The temporary limits that a node has set itself after failures of its GPU, as it reports them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::failure::{Failure, GpuRefusal};
use crate::id::ModelName;
use crate::request::Request;
use crate::request::context_fit::ContextFit;

/// An agent's first prompt has about this many tokens, so no agent can compact its conversation below it.
pub const USUAL_PROMPT_TOKENS: u32 = 16_000;

/// Never rename a field in it: the names are on the wire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuLimits {
    pub lengths: BTreeMap<ModelName, LengthLimit>,
    pub memory: Option<MemoryLimit>,
}

/// A bound on one model's prompts. The model's context stays as it is, so that no client keeps the bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LengthLimit {
    /// Prompts of so many tokens, or more, are refused.
    pub tokens: u32,
    pub left_s: u64,
    /// False if the limit has recurred after its expiry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_first: bool,
    /// Tokens of the longest sequence that the node has finished with this model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub longest_answered: Option<u32>,
}

/// A smaller budget for KV caches and scratch memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryLimit {
    /// Share of the usual budget.
    pub percent: u32,
    pub left_s: u64,
    /// The models whose usable context does not fit that budget.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lengths: BTreeMap<ModelName, LengthLimit>,
}

impl GpuLimits {
    pub fn is_empty(&self) -> bool {
        self.lengths.is_empty() && self.memory.is_none()
    }

    /// The context by which requests for a model are routed, given its usable one.
    pub fn bounded(&self, model: &ModelName, context: Option<u32>) -> Option<u32> {
        self.limits_of(model).map(|limit| limit.tokens).chain(context).min()
    }

    /// The refusal of a request that exceeds the usable `context`, or else a limit.
    pub fn refusal(&self, request: &Request, context: Option<u32>) -> Option<Failure> {
        ContextFit::of(request, context).refusal().or_else(|| {
            match ContextFit::of(request, self.bounded(&request.model, None)) {
                ContextFit::Exceeded { tokens, .. } => {
                    self.refusal_at(&request.model, tokens).map(Failure::GpuLimited)
                }
                ContextFit::Whole | ContextFit::Partial | ContextFit::Tight => None,
            }
        })
    }

    /// The refusal of a sequence with so many tokens, if a limit applies to it.
    pub fn refusal_at(&self, model: &ModelName, tokens: u32) -> Option<GpuRefusal> {
        let exceeded: Vec<_> = self.limits_of(model).filter(|limit| limit.tokens <= tokens).collect();
        let left_s = exceeded.iter().map(|limit| limit.left_s).max()?;

        let is_first = exceeded.iter().all(|limit| limit.is_first);
        let has_succeeded = exceeded.iter().any(|limit| limit.longest_answered >= Some(tokens));
        Some(GpuRefusal {
            tokens,
            limit: self.bounded(model, None)?,
            retry_after_s: u32::try_from(left_s.saturating_add(1)).unwrap_or(u32::MAX),
            is_first,
            should_shorten: !is_first || (tokens >= USUAL_PROMPT_TOKENS && !has_succeeded),
            has_ended_engine: false,
        })
    }

    /// Describes each limit in a clause about the node.
    pub fn clauses(&self) -> impl Iterator<Item = String> {
        let lengths = self.lengths.iter().map(|(model, LengthLimit { tokens, left_s, .. })| {
            let minutes = left_s.div_ceil(60);
            format!("its engine failed at a long prompt, so it refuses {tokens} tokens or more for {model} during the next {minutes} min")
        });
        let memory = self.memory.as_ref().map(|MemoryLimit { percent, left_s, .. }| {
            let minutes = left_s.div_ceil(60);
            format!("its GPU ran out of memory, so its KV budget is {percent} % of the usual one during the next {minutes} min")
        });

        lengths.chain(memory)
    }

    fn limits_of(&self, model: &ModelName) -> impl Iterator<Item = &LengthLimit> {
        let of_memory = self.memory.as_ref().and_then(|memory| memory.lengths.get(model));
        self.lengths.get(model).into_iter().chain(of_memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: LengthLimit =
        LengthLimit { tokens: 512, left_s: 299, is_first: true, longest_answered: Some(40_000) };

    fn request(tokens: usize) -> Request {
        Request { prompt: vec![0; tokens].into(), ..Request::new("m".parse().unwrap()) }
    }

    fn with_length(limit: LengthLimit) -> GpuLimits {
        GpuLimits { lengths: [(request(0).model, limit)].into(), memory: None }
    }

    fn should_shorten(limit: LengthLimit, tokens: usize) -> Option<bool> {
        match with_length(limit).refusal(&request(tokens), Some(100_000))? {
            Failure::GpuLimited(refusal) => Some(refusal.should_shorten),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_first_limit_asks_only_for_unproven_long_prompts_to_be_shortened() {
        let unproven = LengthLimit { longest_answered: None, ..FIRST };
        let recurring = LengthLimit { is_first: false, ..FIRST };

        for (limit, tokens, expected) in [
            (FIRST, 511, None),
            (FIRST, 512, Some(false)),
            (FIRST, 40_000, Some(false)),
            (FIRST, 40_001, Some(true)),
            (unproven, 15_999, Some(false)),
            (unproven, 16_000, Some(true)),
            (recurring, 511, None),
            (recurring, 512, Some(true)),
        ] {
            assert_eq!(should_shorten(limit, tokens), expected, "{tokens} under {limit:?}");
        }
    }

    #[test]
    fn a_prompt_beyond_the_usable_context_is_told_that_context_and_not_the_limit() {
        let refusal = with_length(FIRST).refusal(&request(9000), Some(8192));
        assert_eq!(refusal, Some(Failure::ContextExceeded { tokens: 9000, context: 8192 }));
    }

    #[test]
    fn a_prompt_waits_for_every_limit_that_it_exceeds() {
        let model = request(0).model;
        let lengths = [(model.clone(), LengthLimit { tokens: 20_000, left_s: 1799, ..FIRST })].into();
        let limits = GpuLimits {
            memory: Some(MemoryLimit { percent: 75, left_s: 1799, lengths }),
            ..with_length(FIRST)
        };

        let wait =
            |tokens| limits.refusal_at(&model, tokens).map(|refusal| (refusal.limit, refusal.retry_after_s));
        assert_eq!([600, 30_000].map(wait), [Some((512, 300)), Some((512, 1800))]);
        assert_eq!(limits.refusal_at(&"other".parse().unwrap(), 30_000), None);
    }
}
