//! Decides which KV to copy to this node's disk after a conversation turn (one request) has finished on another node.
//!
//! On disk, full-attention KV is stored in *blocks* of `BLOCK_TOKENS` tokens. A *tail* is the file that makes a prefix
//! resumable: the KV after its last full block, and a *snapshot* of the recurrent (Mamba-style) states and sliding
//! windows at its end. A *message boundary* is the token position where a chat message ends.

#[cfg(test)]
mod tests;

use pomona_common::{CacheScope, ModelName};

use super::{ANSWER_DIVISOR, BLOCK_TOKENS, SavePlan, further_tails};
use crate::kv_cache::MIN_STATE_TOKENS;
use crate::kv_cache::checkpoints::GENERATION_PROMPT_TOKENS;
use crate::kv_cache::row::serves;
use crate::row_cost::RowCost;

/// Maximum number of tokens by which the disk copy may lag behind an active conversation, for models with recurrent
/// states or sliding windows. Writing a snapshot after every turn would wear out the disk.
pub const MAX_UNCOPIED_TOKENS: u32 = 4096;
/// A fetch starts at least this many tokens before the end of the shortest prefix it asks for. The other node serves a
/// prefix only if it ends `MIN_STATE_TOKENS` or more after the start of the fetch, and that node's snapshot may lie
/// slightly before the requested position.
const OFFER_MARGIN: u32 = MIN_STATE_TOKENS + BLOCK_TOKENS / 8;

/// A conversation turn that has finished on another node.
#[derive(Debug, Clone, Copy)]
pub struct CopiedTurn<'a> {
    pub model: &'a ModelName,
    pub scope: CacheScope,
    /// The prompt and the generated tokens.
    pub tokens: &'a [u32],
    pub prompt_len: u32,
    /// Token positions where the system prompt, the last user message and the last message end; see
    /// [`pomona_common::Hints::boundaries`].
    pub boundaries: &'a [u32],
    pub cost: RowCost,
    /// Whether the conversation is idle, so that the copy must not be deferred.
    pub is_final: bool,
}

/// The part of a conversation's KV that is already on this node's disk.
#[derive(Debug, Clone, Copy)]
pub struct StoredPrefix<'a> {
    /// Number of leading tokens that are stored in full KV blocks.
    pub in_blocks: u32,
    /// Positions of the stored tails, the state snapshots from which a prefix can be resumed.
    pub tails: &'a [u32],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyVerdict {
    /// No fetch is needed: all or nearly all of the turn's KV is already on disk, or the turn is too short to copy.
    Complete,
    /// The fetch is postponed. This model cannot resume from KV blocks without a snapshot, and the conversation's next
    /// turn would make a snapshot written now obsolete.
    Deferred,
    Fetch(CopyPlan),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyPlan {
    /// Token position from which KV is requested.
    pub from: u32,
    /// Lengths of the one to four prefixes to fetch, ascending.
    pub ends: Vec<u32>,
    /// The plan that would save the same prefixes if the turn had run on this node. Used to find the stored tails that
    /// the copy makes obsolete.
    pub save: SavePlan,
}

impl StoredPrefix<'_> {
    /// Length of the longest prefix that can be restored from disk.
    pub fn restorable(self, needs_tail: bool) -> u32 {
        let tail = self.tails.iter().copied().max().unwrap_or(0);
        if needs_tail { tail } else { tail.max(self.in_blocks) }
    }

    fn has_tail_for(self, position: u32) -> bool {
        self.tails.iter().any(|tail| serves(*tail, position))
    }
}

/// Plans a copy after which at least 15/16 of the turn's tokens can be restored from disk, unless the copy is deferred.
pub fn plan_copy(turn: CopiedTurn<'_>, stored: StoredPrefix<'_>) -> CopyVerdict {
    let len = turn.tokens.len() as u32;
    let needs_tail = turn.cost.has_checkpoints();
    let guessed = turn.prompt_len.saturating_sub(GENERATION_PROMPT_TOKENS);
    let prompt_end = turn.boundaries.last().copied().unwrap_or(guessed).min(len);
    let has_long_answer = len - prompt_end > (len / ANSWER_DIVISOR).min(MAX_UNCOPIED_TOKENS);
    let end = if has_long_answer { len } else { prompt_end };
    let tolerance = (len / ANSWER_DIVISOR).min(BLOCK_TOKENS - 1);
    let restorable = stored.restorable(needs_tail);
    // When the reply is not copied, `end` is the end of the prompt. So also check the lag behind the whole turn,
    // including the reply.
    let is_within_bound = len.saturating_sub(restorable) <= MAX_UNCOPIED_TOKENS;
    if end < BLOCK_TOKENS || (restorable + tolerance >= end && is_within_bound) {
        return CopyVerdict::Complete;
    }
    if needs_tail && !turn.is_final && is_within_bound {
        return CopyVerdict::Deferred;
    }
    let question_end = turn.boundaries.get(1).map_or(prompt_end, |at| prompt_end.min(*at));
    let mut save = SavePlan {
        model: turn.model.clone(),
        scope: turn.scope,
        tokens: turn.tokens[..end as usize].to_vec(),
        tails: Vec::new(),
        prompt_end,
        question_end,
        system_end: turn.boundaries.first().copied(),
        cost: turn.cost,
        is_final: turn.is_final,
    };
    let mut ends = if needs_tail {
        checkpoints(&save, stored)
    } else {
        Vec::from_iter((prompt_end % BLOCK_TOKENS > tolerance).then_some(prompt_end))
    };
    // A model without recurrent states or sliding windows can resume from any full block. If only a few tokens follow
    // the last full block, skip them instead of writing a tail file.
    let last =
        if needs_tail || end % BLOCK_TOKENS > tolerance { end } else { end / BLOCK_TOKENS * BLOCK_TOKENS };
    ends.retain(|at| (BLOCK_TOKENS..last).contains(at) && !stored.has_tail_for(*at));
    ends.push(last);
    ends.sort_unstable();
    ends.dedup();
    save.tails.clone_from(&ends);
    let from = stored.in_blocks.min(ends[0].saturating_sub(OFFER_MARGIN));
    CopyVerdict::Fetch(CopyPlan { from, ends, save })
}

/// The message boundaries at which to fetch state snapshots, for a model with recurrent states or sliding windows.
fn checkpoints(save: &SavePlan, stored: StoredPrefix<'_>) -> Vec<u32> {
    let earlier = [save.system_end, Some(save.question_end)].into_iter().flatten();
    // When message boundaries lie close together, the other node keeps a snapshot only at the first. So always fetch
    // the boundaries just before `prompt_end`.
    let (mut ends, others): (Vec<u32>, Vec<u32>) = earlier.partition(|at| serves(*at, save.prompt_end));
    // Skip message boundaries inside the blocks already on our disk. A fetch starts before its earliest snapshot, so
    // the other node would resend those blocks.
    let is_new = |at: &u32| (stored.in_blocks.max(BLOCK_TOKENS)..save.prompt_end).contains(at);
    let further = further_tails(save.cost, save.tokens.len() as u32);
    let wanted = others.into_iter().filter(|at| is_new(at) && !stored.has_tail_for(*at));
    ends.extend(wanted.take(further));
    ends.push(save.prompt_end);
    ends
}
