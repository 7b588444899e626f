//! Decides which parts of another node's turn are copied to this node's disk.

#[cfg(test)]
mod tests;

use pomona_common::ModelName;

use super::{ANSWER_DIVISOR, BLOCK_TOKENS, SavePlan, further_tails};
use crate::kv_cache::MIN_STATE_TOKENS;
use crate::kv_cache::checkpoints::GENERATION_PROMPT_TOKENS;
use crate::kv_cache::row::serves;
use crate::row_cost::RowCost;

/// Tokens of a busy conversation that a copy with states or windows may lack. A tail after every turn would wear the disk.
pub const MAX_UNCOPIED_TOKENS: u32 = 4096;
/// A source offers only prefixes that add a few hundred tokens, and its own may end a little before the wanted one.
const OFFER_MARGIN: u32 = MIN_STATE_TOKENS + BLOCK_TOKENS / 8;

/// A turn that has ended on another node.
#[derive(Debug, Clone, Copy)]
pub struct CopiedTurn<'a> {
    pub model: &'a ModelName,
    pub salt: u64,
    /// Prompt and answer.
    pub tokens: &'a [u32],
    pub prompt_len: u32,
    /// See [`pomona_common::Hints::boundaries`].
    pub boundaries: &'a [u32],
    pub cost: RowCost,
    /// Whether its conversation is idle, so that nothing is deferred.
    pub is_final: bool,
}

/// The part of a turn that is on disk.
#[derive(Debug, Clone, Copy)]
pub struct StoredPrefix<'a> {
    /// Tokens in full blocks, from the first one on.
    pub in_blocks: u32,
    /// Positions of the tails that follow those blocks.
    pub tails: &'a [u32],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyVerdict {
    /// The disk lacks too little to ask for.
    Complete,
    /// Blocks are useless without a tail, and the next turn would supersede that.
    Deferred,
    Fetch(CopyPlan),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyPlan {
    /// Position from which the source is asked.
    pub from: u32,
    /// Lengths of the wanted prefixes, ascending: one to four.
    pub ends: Vec<u32>,
    /// The turn as this node would have saved it, which tells what it supersedes.
    pub save: SavePlan,
}

impl StoredPrefix<'_> {
    /// Length of the longest prefix that a row can be filled with.
    pub fn restorable(self, needs_tail: bool) -> u32 {
        let tail = self.tails.iter().copied().max().unwrap_or(0);
        if needs_tail { tail } else { tail.max(self.in_blocks) }
    }

    fn has_tail_for(self, position: u32) -> bool {
        self.tails.iter().any(|tail| serves(*tail, position))
    }
}

/// Plans a copy after which the disk restores at least 15 of 16 tokens of the turn, unless it is deferred.
pub fn plan_copy(turn: CopiedTurn<'_>, stored: StoredPrefix<'_>) -> CopyVerdict {
    let len = turn.tokens.len() as u32;
    let needs_tail = turn.cost.has_checkpoints();
    let guessed = turn.prompt_len.saturating_sub(GENERATION_PROMPT_TOKENS);
    let prompt_end = turn.boundaries.last().copied().unwrap_or(guessed).min(len);
    let has_long_answer = len - prompt_end > (len / ANSWER_DIVISOR).min(MAX_UNCOPIED_TOKENS);
    let end = if has_long_answer { len } else { prompt_end };
    let tolerance = (len / ANSWER_DIVISOR).min(BLOCK_TOKENS - 1);
    let restorable = stored.restorable(needs_tail);
    // Within the tolerance, a tail may still leave too much of a long answer.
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
    // Without states or windows, a few tokens after the last full block are not worth a file.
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

/// The message boundaries at which a model with states or windows gets tails.
fn checkpoints(save: &SavePlan, stored: StoredPrefix<'_>) -> Vec<u32> {
    let earlier = [save.system_end, Some(save.question_end)].into_iter().flatten();
    // The source takes one checkpoint for boundaries that lie close together, at the first of them.
    let (mut ends, others): (Vec<u32>, Vec<u32>) = earlier.partition(|at| serves(*at, save.prompt_end));
    // An earlier one would have the source send stored blocks again.
    let is_new = |at: &u32| (stored.in_blocks.max(BLOCK_TOKENS)..save.prompt_end).contains(at);
    let further = further_tails(save.cost, save.tokens.len() as u32);
    let wanted = others.into_iter().filter(|at| is_new(at) && !stored.has_tail_for(*at));
    ends.extend(wanted.take(further));
    ends.push(save.prompt_end);
    ends
}
