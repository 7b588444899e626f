//! Time and scratch memory of latent attention: the form of a step, its heads at once, and what the scheduler reserves.

use pomona_sched::PrefillCost;
use pomona_store::LatentConfig;

use super::Backend;

/// Longest step that is always absorbed. It covers drafts; expanding would first dequantise the projections.
const MAX_SHORT_TOKENS: u64 = 32;
/// Bytes for each token of context that reserve all of [`PrefillCost::max_context_bytes`]: heads fill it at any context.
const WHOLE_RESERVE: u64 = 1 << 32;

/// The rows of a group, their queries and their keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Size {
    pub(crate) rows: u64,
    pub(crate) len: u64,
    pub(crate) seen: u64,
    /// Whether the entries were copied out of 8 bits.
    pub(crate) is_dequantized: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) is_expanded: bool,
    /// At least one, and possibly more than there are.
    pub(crate) heads_at_once: u64,
}

impl Plan {
    /// The form with fewer operations, in turns that fit [`Backend::max_dequantized_bytes`]. One head's scores may exceed
    /// that: the scheduler reserves them besides.
    pub(crate) fn of(size: Size, config: &LatentConfig, backend: &Backend) -> Self {
        let (keys, number) = (size.rows * size.seen, backend.kv_number_bytes());
        let copy =
            if size.is_dequantized { keys * backend.dequantized_bytes(config.stored_dim()) / 2 } else { 0 };
        let room = backend.max_dequantized_bytes.saturating_sub(copy);
        // Keys exist twice: before and after the rotary key is joined to them.
        let expansion = keys * number * u64::from(config.nope_dim + config.key_dim() + config.value_dim);
        let is_expanded = is_faster_expanded(size, config) && expansion <= room;
        let scores = keys * size.len * 2 * number;
        let head = scores + if is_expanded { expansion } else { 0 };
        Self { is_expanded, heads_at_once: (room / head).max(1) }
    }
}

/// Compares the multiplications of a head. The absorbed form projects its queries, and the expanded form all keys.
fn is_faster_expanded(Size { len, seen, .. }: Size, config: &LatentConfig) -> bool {
    let projection = u64::from(config.rank) * u64::from(config.nope_dim + config.value_dim);
    let absorbed = len * (projection + seen * 2 * u64::from(config.stored_dim()));
    let expanded = seen * (projection + len * u64::from(config.key_dim() + config.value_dim));
    len > MAX_SHORT_TOKENS && expanded < absorbed
}

/// Corrects the memory of a prefill for latent attention: a chunk is bounded by the scores of one head.
pub(super) fn prefill_cost(
    usual: PrefillCost,
    latent: &LatentConfig,
    heads: u64,
    backend: &Backend,
) -> PrefillCost {
    // Queries and outputs of a head in either form, with their copies by joining, scaling and transposing.
    let head = (6 * latent.stored_dim()).max(4 * (latent.key_dim() + latent.value_dim));
    PrefillCost {
        token_bytes: usual.token_bytes + heads * u64::from(head) * backend.kv_number_bytes(),
        pair_bytes: backend.pair_bytes(1),
        context_bytes: WHOLE_RESERVE,
        ..usual
    }
}
