//! Decides which parts of a row go to disk, and how far a prompt is restored from it.
//!
//! Full-attention KV is stored in blocks. A tail holds the rest of a prefix: the KV after its last full block, with the
//! recurrent states and sliding windows at its end.

pub(super) mod copy;

use std::time::Duration;

use pomona_common::ModelName;

use super::checkpoints::GENERATION_PROMPT_TOKENS;
use super::row::{Rank, Row, common_prefix, serves};
use super::{KvCache, MAX_SHARED_CAPACITY, MIN_STATE_TOKENS, Prompt, RowSize};
use crate::image_span::end_before;
use crate::kv_pool::{CheckpointId, KvSlot, RowId};
use crate::row_cost::RowCost;

/// Tokens in a block on disk: 16 MiB for Qwen3.5-9B, which is copied between two steps without a noticeable pause.
pub const BLOCK_TOKENS: u32 = 512;
/// Shortest conversation that is saved. Shorter ones are prefilled within seconds.
const MIN_SAVED_TOKENS: u32 = 2 * BLOCK_TOKENS;
/// An answer is saved if it exceeds this fraction of its conversation. Many templates drop or rewrite answers.
const ANSWER_DIVISOR: u32 = 32;
/// Bytes of tails that a turn may write, in percent of the KV since the last stored one. A 27B model with recurrent
/// states then writes a tail every 4,000 tokens.
const TAIL_PERCENT: u64 = 66;
/// Tokens after which a tail is written whatever it weighs: some models have little or no full-attention KV.
const MAX_UNSAVED_TOKENS: u32 = 16_384;

/// The prefixes of a finished turn that belong on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavePlan {
    pub model: ModelName,
    pub salt: u64,
    /// Tokens up to the last tail.
    pub tokens: Vec<u32>,
    /// Positions of the tails, ascending.
    pub tails: Vec<u32>,
    /// Position of the tail that the next turn is sure to share. Later ones hold the answer.
    pub prompt_end: u32,
    /// End of the last user message. Many templates rewrite all that follows it when the next one comes.
    pub question_end: u32,
    /// End of the system prompt, which other conversations may need.
    system_end: Option<u32>,
    cost: RowCost,
    /// Whether the turn's blocks were saved before, and its deferred tails are due now.
    pub is_final: bool,
}

impl SavePlan {
    /// The tails that belong on disk now, given the positions of the `stored` ones of these tokens. The next turn
    /// would supersede the others, so they are deferred.
    pub fn due_tails(&self, stored: &[u32]) -> Vec<u32> {
        let is_due = |end: &u32| self.is_final || stored.contains(end);
        let (mut due, mut others): (Vec<u32>, Vec<u32>) = self.tails.iter().copied().partition(is_due);
        let earlier = stored.iter().copied().filter(|end| *end <= self.prompt_end);
        let added = self.prompt_end - earlier.max().unwrap_or(0);
        let mut allowance = u64::from(added) * self.cost.token * TAIL_PERCENT / 100;
        if added >= MAX_UNSAVED_TOKENS {
            allowance = allowance.max(self.tail_bytes(self.prompt_end));
        }
        // The prompt's tail goes first: it resets the allowance, which is therefore spent only once.
        others.sort_by_key(|end| *end != self.prompt_end);
        for end in others {
            let Some(left) = allowance.checked_sub(self.tail_bytes(end)) else {
                break;
            };
            allowance = left;
            due.push(end);
        }
        due
    }

    /// Size of a tail; of an answer's, with the blocks between it and the prompt.
    fn tail_bytes(&self, end: u32) -> u64 {
        let start = end.min(self.prompt_end) / BLOCK_TOKENS * BLOCK_TOKENS;
        self.cost.checkpoint(end) + u64::from(end - start) * self.cost.token
    }

    /// Whether a prompt is a later turn of this conversation. A new question may rewrite the tool loop.
    pub(crate) fn is_continued_by(&self, prompt: Prompt<'_>) -> bool {
        let shared = match prompt.message_ends().0 > self.question_end {
            true => self.question_end,
            false => self.prompt_end,
        };
        (prompt.model, prompt.salt) == (&self.model, self.salt)
            && prompt.tokens.starts_with(&self.tokens[..shared as usize])
    }

    /// Whether a stored tail at this position of the tokens belongs to an earlier turn, so that a later one replaces it.
    pub fn supersedes(&self, position: u32) -> bool {
        let is_question = self.question_end < self.prompt_end && serves(position, self.question_end);
        let is_shared = is_question || self.system_end.is_some_and(|end| serves(position, end));
        position < self.prompt_end && !is_shared && !self.tails.contains(&position)
    }
}

/// Location of a prefix in memory, valid until the next change of the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvSource {
    pub slot: KvSlot,
    /// Holds the states and windows at the prefix's end, unless the row itself does.
    pub checkpoint: Option<CheckpointId>,
}

/// Position up to which a row with `cached` tokens is restored, if that saves enough prefill. The disk has the first
/// `in_blocks` tokens in full blocks, and its last matching tail ends at `tail`.
pub fn restore_target(needs_tail: bool, cached: u32, in_blocks: u32, tail: Option<u32>) -> Option<u32> {
    let target = tail.max((!needs_tail).then_some(in_blocks))?;
    (target >= cached + MIN_STATE_TOKENS).then_some(target)
}

/// Number of tails that a turn of `len` tokens gets beside its prompt's. They add at most half of its row's size.
fn further_tails(cost: RowCost, len: u32) -> usize {
    let tail_bytes = cost.checkpoint(len) + cost.token * u64::from(BLOCK_TOKENS);
    (cost.of(len.into()) / 2 / tail_bytes.max(1)) as usize
}

/// The longest prefix of at most `limit` tokens that can be continued from [rows that share them](KvCache::sharing).
fn longest_reusable(rows: &[(&Row, u32)], limit: u32) -> u32 {
    let lengths = rows.iter().map(|(row, common)| row.reusable(limit.min(*common)));
    lengths.max().unwrap_or(0)
}

impl KvCache {
    /// Rows in a scope, each with the number of leading tokens that it shares with `tokens`.
    fn sharing(&self, model: &ModelName, salt: u64, tokens: &[u32]) -> Vec<(&Row, u32)> {
        let rows = self.rows.values().filter(|row| row.is_in_scope(model, salt));
        rows.map(|row| (row, common_prefix(&row.tokens, tokens))).collect()
    }

    /// Marks the cached rows of a turn that is saved with all its tails.
    pub(crate) fn note_on_disk(&mut self, plan: &SavePlan) {
        let prompt = &plan.tokens[..plan.prompt_end as usize];
        for row in self.rows.values_mut() {
            row.is_on_disk |= row.is_in_scope(&plan.model, plan.salt) && row.tokens.starts_with(prompt);
        }
    }

    /// Plans the save of a turn that has ended. The first `prompt_len` of its tokens are the prompt.
    pub(crate) fn plan_save(&self, turn: Prompt<'_>, prompt_len: u32) -> Option<SavePlan> {
        // Without messages it may be a completion from an editor that does not mark its requests.
        let least = match turn.boundaries {
            [] => MAX_SHARED_CAPACITY,
            _ => MIN_SAVED_TOKENS,
        };
        let len = turn.tokens.len() as u32;
        if len < least {
            return None;
        }
        let rows = self.sharing(turn.model, turn.salt, turn.tokens);
        let reusable = |limit: u32| {
            let end = longest_reusable(&rows, end_before(turn.images, limit));
            (end >= BLOCK_TOKENS && end == end_before(turn.images, end)).then_some(end)
        };
        let guessed = prompt_len.saturating_sub(GENERATION_PROMPT_TOKENS);
        let prompt_end = reusable(turn.boundaries.last().copied().unwrap_or(guessed))?;
        let system_end = turn.boundaries.first().copied();
        let answer = reusable(len).filter(|end| end.saturating_sub(prompt_end) > end / ANSWER_DIVISOR);
        let system = system_end.and_then(reusable).filter(|end| *end < prompt_end);
        let cost = self.cost(turn.model);
        let question_end = match turn.boundaries {
            [] => prompt_end,
            _ => turn.message_ends().0.min(prompt_end),
        };
        let is_needed = |end: &u32| cost.has_checkpoints() && *end < prompt_end && Some(*end) != system;
        let question = reusable(question_end).filter(|end| serves(*end, question_end) && is_needed(end));
        let mut tails: Vec<u32> =
            [answer, system, question].into_iter().flatten().take(further_tails(cost, len)).collect();
        tails.push(prompt_end);
        tails.sort_unstable();
        Some(SavePlan {
            model: turn.model.clone(),
            salt: turn.salt,
            tokens: turn.tokens[..*tails.last()? as usize].to_vec(),
            tails,
            prompt_end,
            question_end,
            system_end,
            cost,
            is_final: false,
        })
    }

    /// The longest prefix of these tokens that can be continued from a row, running or not.
    pub(crate) fn exportable(&self, model: &ModelName, salt: u64, tokens: &[u32]) -> u32 {
        longest_reusable(&self.sharing(model, salt, tokens), u32::MAX)
    }

    /// Finds a row with these tokens, and for a tail with the states at their end.
    pub(crate) fn source(
        &self,
        model: &ModelName,
        salt: u64,
        tokens: &[u32],
        is_tail: bool,
    ) -> Option<KvSource> {
        let len = tokens.len() as u32;
        let has_tokens = |row: &&Row| row.is_in_scope(model, salt) && row.tokens.starts_with(tokens);
        self.rows.values().filter(has_tokens).find_map(|row| {
            let checkpoint = match !is_tail || row.can_truncate(len) {
                true => None,
                false => Some(row.checkpoints.iter().find(|saved| saved.position == len)?.id),
            };
            let slot = row.slot;
            Some(KvSource { slot, checkpoint })
        })
    }

    /// Bytes of the rows that run or have not expired, with their checkpoints.
    fn warm_bytes(&self, now: Duration) -> u64 {
        let is_warm = |row: &&Row| row.is_running || row.expiry() > now;
        let bytes = |row: &Row| row.size().bytes + row.checkpoint_bytes(Rank::Boundary);
        self.rows.values().filter(is_warm).map(bytes).sum()
    }

    /// Whether a long row for a mostly new prompt would take its memory from cached rows that have not expired.
    pub(crate) fn displaces_rows(&self, prompt: Prompt<'_>, size: RowSize, now: Duration) -> bool {
        size.is_own
            && self.warm_bytes(now) + size.bytes > self.budget
            && (self.cached_prefix(prompt) as usize) < prompt.tokens.len() / 2
    }

    /// Whether any prompt may take memory from such rows by the end of its turn. Trimming a row loses its tails.
    pub(crate) fn may_trim_rows(&self, prompt: Prompt<'_>, size: RowSize, now: Duration) -> bool {
        let rows = self.sharing(prompt.model, prompt.salt, prompt.tokens);
        let cached = longest_reusable(&rows, u32::MAX);
        let cuts = prompt.boundaries.iter().filter(|at| **at > cached).count().max(1) as u64;
        let checkpoints = cuts * self.cost(prompt.model).checkpoint(prompt.tokens.len() as u32);
        let last_turns =
            rows.iter().filter(|(row, common)| row.is_continued_by(*common) && row.expiry() > now);
        let reused = last_turns.map(|(row, _)| row.size().bytes).max().unwrap_or(0);
        // A shared row is copied out when its turn ends.
        let row = if size.is_own { size.bytes } else { 2 * size.bytes };
        (self.is_under_pressure && size.is_own)
            || self.warm_bytes(now) + row + checkpoints > self.budget + reused
    }

    /// A copy under a new budget, and under memory pressure if that begins; `None` if neither can evict anything.
    pub(crate) fn shrunk(&self, budget: u64, begins_pressure: bool, now: Duration) -> Option<Self> {
        (begins_pressure || budget < self.allocated() + self.reserve).then(|| {
            let mut shrunk = self.clone();
            shrunk.set_budget(budget, now);
            shrunk.set_pressure(begins_pressure || self.is_under_pressure, now);
            shrunk
        })
    }

    /// Records that the states and windows of a running row are being replaced. Only its checkpoints stay valid.
    pub(crate) fn invalidate_states(&mut self, id: RowId) {
        if let Some(row) = self.rows.get_mut(&id) {
            (row.has_valid_state, row.ring_start) = (false, u32::MAX);
        }
    }

    /// Records that a running row was filled with these tokens, which continue those that it had.
    pub(crate) fn note_restored(&mut self, id: RowId, tokens: &[u32]) {
        if let Some(row) = self.rows.get_mut(&id) {
            row.tokens.extend_from_slice(&tokens[row.tokens.len()..]);
            row.note_restore(tokens.len() as u32);
        }
    }
}
