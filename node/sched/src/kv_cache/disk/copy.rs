//! Decides which KV of a conversation turn on another node is copied to this node's disk. The parent module defines
//! blocks and tails.

#[cfg(test)]
mod tests;

use pomona_common::ModelName;

use super::{ANSWER_DIVISOR, BLOCK_TOKENS, SavePlan, further_tails};
use crate::kv_cache::MIN_STATE_TOKENS;
use crate::kv_cache::checkpoints::GENERATION_PROMPT_TOKENS;
use crate::kv_cache::row::serves;
use crate::row_cost::RowCost;

/// Most tokens by which the copy of an active conversation may lag, for models with recurrent states or sliding
/// windows. Writing their snapshot after every turn would wear the disk.
pub const MAX_UNCOPIED_TOKENS: u32 = 4096;
/// A request starts this many tokens before the first wanted prefix end. The source offers only prefixes that add a few
/// hundred tokens, and its checkpoint may lie slightly before the wanted position.
const OFFER_MARGIN: u32 = MIN_STATE_TOKENS + BLOCK_TOKENS / 8;

/// A conversation turn that has finished on another node.
#[derive(Debug, Clone, Copy)]
pub struct CopiedTurn<'a> {
    pub model: &'a ModelName,
    pub salt: u64,
    /// The prompt and the generated tokens.
    pub tokens: &'a [u32],
    pub prompt_len: u32,
    /// See [`pomona_common::Hints::boundaries`].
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
    /// The disk lacks too few tokens to justify a fetch.
    Complete,
    /// The copy waits: KV blocks are useless without a state snapshot, which the next turn would supersede.
    Deferred,
    Fetch(CopyPlan),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyPlan {
    /// Token position from which KV is requested.
    pub from: u32,
    /// Lengths of the one to four prefixes to fetch, ascending.
    pub ends: Vec<u32>,
    /// The equivalent local save, which tells which stored snapshots become obsolete.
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
    // A stored prefix within the tolerance of `end` may still lack too many of the generated tokens.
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
        salt: turn.salt,
        tokens: turn.tokens[..end as usize].to_vec(),
        tails: Vec::new(),
        prompt_end,
        question_end,
        system_end: turn.boundaries.first().copied(),
        cost: turn.cost,
        is_final: turn.is_final,
    };
    let mut ends = match needs_tail {
        true => checkpoints(&save, stored),
        false => Vec::from_iter((prompt_end % BLOCK_TOKENS > tolerance).then_some(prompt_end)),
    };
    // Without recurrent states or sliding windows, a few tokens after the last full block are not worth a file.
    let last = match needs_tail || end % BLOCK_TOKENS > tolerance {
        true => end,
        false => end / BLOCK_TOKENS * BLOCK_TOKENS,
    };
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
    // For boundaries that lie close together, the source has only one checkpoint, at the first of them.
    let (mut ends, others): (Vec<u32>, Vec<u32>) = earlier.partition(|at| serves(*at, save.prompt_end));
    // Skip boundaries within the stored blocks, since the source would send those blocks again.
    let is_new = |at: &u32| (stored.in_blocks.max(BLOCK_TOKENS)..save.prompt_end).contains(at);
    let further = further_tails(save.cost, save.tokens.len() as u32);
    let wanted = others.into_iter().filter(|at| is_new(at) && !stored.has_tail_for(*at));
    ends.extend(wanted.take(further));
    ends.push(save.prompt_end);
    ends
}
