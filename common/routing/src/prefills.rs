//! Prefill speed of machines for interactive requests: minis of one rack differ by a factor of two, which people notice
//! with long prompts.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Accounting, Class, ModelName, NodeId, Request};

use crate::recent_samples::RecentSamples;

/// Shorter prompts mostly show fixed costs and the wait for a running step, not the time per token.
const LONG_PROMPT_TOKENS: u32 = 512;
/// Time for which samples count; then a machine is tried again.
pub const PREFILL_SAMPLE_TTL: Duration = Duration::from_secs(4 * 3600);
/// Pairs of models and machines that are remembered, more than a cluster has.
const MAX_TRACKED_PAIRS: usize = 4096;

/// Milliseconds of prefill per computed prompt token, from the interactive answers that this process has seen. Other
/// classes wait for these, and for each other.
#[derive(Debug, Clone, Default)]
pub struct Prefills {
    known: BTreeMap<(ModelName, NodeId), RecentSamples>,
}

impl Prefills {
    /// A node has answered.
    pub fn note(&mut self, request: &Request, accounting: &Accounting, now: Duration) {
        let (Some(node), Some(uncached)) = (accounting.node, long_prompt(request, accounting)) else {
            return;
        };
        if !accounting.prefill_ms.is_finite() || accounting.prefill_ms <= 0.0 {
            return;
        }
        let pair = (request.model.clone(), node);
        if self.known.len() >= MAX_TRACKED_PAIRS && !self.known.contains_key(&pair) {
            self.known.pop_first();
        }
        let latest = self.known.entry(pair).or_default();
        latest.note(accounting.prefill_ms / f64::from(uncached), now);
    }

    /// The fastest recent sample of a node, if any: others shared the engine.
    pub fn ms_per_token(&self, model: &ModelName, node: NodeId, now: Duration) -> Option<f64> {
        self.known
            .get(&(model.clone(), node))?
            .least(PREFILL_SAMPLE_TTL, now)
    }
}

/// Computed prompt tokens of an interactive request, if there are enough for a sample. A new image spoils it: only the
/// node that got the image would look slow.
pub fn long_prompt(request: &Request, accounting: &Accounting) -> Option<u32> {
    let uncached = accounting.prompt_tokens.saturating_sub(accounting.cached_tokens);
    let is_text = !request.computes_images(accounting.cached_tokens);
    (request.class == Class::Interactive && is_text && uncached >= LONG_PROMPT_TOKENS).then_some(uncached)
}

#[cfg(test)]
mod tests {
    use pomona_common::request::PromptImage;

    use super::*;

    #[test]
    fn only_recent_long_non_batch_prompts_are_sampled() -> Result<(), String> {
        let model: ModelName = "editor".parse().map_err(|error| format!("{error}"))?;
        let (mut prefills, node) = (Prefills::default(), NodeId::from_bits(1));
        let mut note = |class, prompt_tokens, prefill_ms, second| {
            let request = Request {
                class,
                ..Request::new(model.clone())
            };
            let accounting = Accounting {
                prompt_tokens,
                cached_tokens: 100,
                prefill_ms,
                queue_ms: 1e6,
                node: Some(node),
                ..Accounting::default()
            };
            prefills.note(&request, &accounting, Duration::from_secs(second));
            prefills.ms_per_token(&model, node, Duration::from_secs(second))
        };
        assert_eq!(note(Class::Batch, 1100, 1000.0, 0), None);
        assert_eq!(note(Class::Interactive, 227, 1000.0, 0), None);
        assert_eq!(note(Class::Interactive, 1100, f64::NAN, 0), None);
        assert_eq!(note(Class::Interactive, 1100, 1000.0, 0), Some(1.0));
        assert_eq!(
            note(Class::Batch, 1100, 9000.0, PREFILL_SAMPLE_TTL.as_secs()),
            None
        );
        Ok(())
    }

    #[test]
    fn a_prompt_is_a_sample_only_once_its_images_are_cached() {
        let mut request = Request::new("m".parse().unwrap());
        request.images.push(PromptImage {
            start: 10,
            end: 100,
            width: 320,
            height: 288,
            file: [0].into(),
        });
        for (cached_tokens, expected) in [(99, None), (100, Some(1000))] {
            let accounting = Accounting {
                prompt_tokens: 1100,
                cached_tokens,
                ..Accounting::default()
            };
            assert_eq!(long_prompt(&request, &accounting), expected);
        }
    }
}
