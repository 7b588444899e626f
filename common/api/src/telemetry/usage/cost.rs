//! What one answer cost.

use pomona_common::{Accounting, Energy, Reuse};

#[derive(Debug)]
pub(crate) struct Cost {
    pub(crate) accounting: Accounting,
    pub(crate) energy: Option<Energy>,
    pub(crate) reuse: Reuse,
}

impl Cost {
    pub(crate) fn new(accounting: Accounting, energy: Option<Energy>, reuse: Reuse) -> Self {
        let mut reuse = reuse.within(&accounting);
        reuse.disk_tokens = reuse.disk_tokens.min(accounting.prompt_tokens);
        reuse.peer_tokens = reuse.peer_tokens.min(accounting.prompt_tokens - reuse.disk_tokens);
        // The engine also counts drafts that followed a stop string.
        reuse.accepted_tokens = reuse.accepted_tokens.min(accounting.completion_tokens);
        Self { accounting, energy, reuse }
    }

    /// Cost of an answer in two generations. The second counts the resumed tokens as its own, so tokens are not added.
    pub(crate) fn continued_by(self, second: Self) -> Self {
        let (first, rest) = (self.accounting, second.accounting);
        let between_ms = first.decode_ms + rest.queue_ms + rest.prefill_ms;
        let (prefill_ms, decode_ms) = match first.completion_tokens {
            0 => (first.prefill_ms + between_ms, rest.decode_ms),
            _ => (first.prefill_ms, between_ms + rest.decode_ms),
        };
        let accounting = Accounting {
            queue_ms: first.queue_ms,
            prefill_ms,
            decode_ms,
            step_share_ms: first.step_share_ms + rest.step_share_ms,
            cached_tokens: first.cached_tokens,
            ..rest
        };
        let energy = self
            .energy
            .zip(second.energy)
            .map(|(first, rest)| Energy { joules: first.joules + rest.joules, ..rest });
        let (first, rest) = (self.reuse, second.reuse);
        let reuse = Reuse {
            disk_tokens: first.disk_tokens,
            peer_tokens: first.peer_tokens,
            drafted_tokens: first.drafted_tokens.saturating_add(rest.drafted_tokens),
            accepted_tokens: first.accepted_tokens.saturating_add(rest.accepted_tokens),
        };
        Self::new(accounting, energy, reuse)
    }
}
