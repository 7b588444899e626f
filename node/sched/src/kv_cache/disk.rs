//! Decides which parts of a conversation's KV are saved to disk, and how far a prompt is restored from there.
//!
//! Full-attention KV is stored in *blocks*. A *tail* is the file that makes a prefix resumable: the KV after its last
//! full block, with a snapshot of the recurrent states and sliding windows at its end. A *turn* is one request of a
//! conversation, and its *question* is the last user message.

pub(super) mod copy;

use std::time::Duration;

use pomona_common::ModelName;

use super::checkpoints::GENERATION_PROMPT_TOKENS;
use super::row::{Rank, Row, common_prefix, serves};
use super::{KvCache, MAX_SHARED_CAPACITY, MIN_STATE_TOKENS, Prompt, RowSize};
use crate::image_span::end_before;
use crate::kv_pool::{CheckpointId, KvSlot, RowId};
use crate::row_cost::RowCost;

/// Tokens in a KV block on disk: 16 MiB for Qwen3.5-9B, which can be copied between two steps without a noticeable
/// pause.
pub const BLOCK_TOKENS: u32 = 512;
/// Shortest conversation that is saved to disk, in tokens. Shorter ones are prefilled within seconds.
const MIN_SAVED_TOKENS: u32 = 2 * BLOCK_TOKENS;
/// The KV of generated tokens is saved only if they exceed the conversation's length divided by this. Many chat
/// templates drop or rewrite them in the next turn.
const ANSWER_DIVISOR: u32 = 32;
/// Write allowance for tails (state snapshots), in percent of the KV bytes added since the last stored tail. A 27B
/// model with recurrent states then writes one every 4,000 tokens.
const TAIL_PERCENT: u64 = 66;
/// Tokens after which a tail (state snapshot) is written regardless of its size, since some models have little or no
/// full-attention KV to earn an allowance.
const MAX_UNSAVED_TOKENS: u32 = 16_384;

/// The prefixes of a finished conversation turn that should be saved to disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavePlan {
    pub model: ModelName,
    pub salt: u64,
    /// The tokens of the longest prefix to save.
    pub tokens: Vec<u32>,
    /// Ascending lengths of the prefixes to save. Each gets a tail, the snapshot from which it can be resumed.
    pub tails: Vec<u32>,
    /// End of the prefix that the next turn is sure to share. Longer prefixes include generated tokens.
    pub prompt_end: u32,
    /// End of the last user message. Many chat templates rewrite everything after it when the next user message
    /// arrives.
    pub question_end: u32,
    /// End of the system prompt, which other conversations may need.
    system_end: Option<u32>,
    cost: RowCost,
    /// Whether this is the deferred second save of a turn: its KV blocks are on disk, and its state snapshots are now
    /// due.
    pub is_final: bool,
}

impl SavePlan {
    /// The positions of the tails (state snapshots) to write now, given those already `stored` for these tokens. The
    /// others are deferred, since the next turn would probably supersede them.
    pub fn due_tails(&self, stored: &[u32]) -> Vec<u32> {
        let is_due = |end: &u32| self.is_final || stored.contains(end);
        let (mut due, mut others): (Vec<u32>, Vec<u32>) = self.tails.iter().copied().partition(is_due);
        let earlier = stored.iter().copied().filter(|end| *end <= self.prompt_end);
        let added = self.prompt_end - earlier.max().unwrap_or(0);
        let mut allowance = u64::from(added) * self.cost.token * TAIL_PERCENT / 100;
        if added >= MAX_UNSAVED_TOKENS {
            allowance = allowance.max(self.tail_bytes(self.prompt_end));
        }
        // The snapshot at the prompt's end goes first. Storing it resets the allowance, so the allowance is never spent
        // twice.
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

    /// Bytes to write for the tail (state snapshot) at `end`. Beyond the prompt, this includes the KV blocks of the
    /// generated tokens.
    fn tail_bytes(&self, end: u32) -> u64 {
        let start = end.min(self.prompt_end) / BLOCK_TOKENS * BLOCK_TOKENS;
        self.cost.checkpoint(end) + u64::from(end - start) * self.cost.token
    }

    /// Whether a prompt is a later turn of this conversation. After a new user message, only the tokens up to the
    /// previous one must match, since templates may rewrite the tool calls between them.
    pub(crate) fn is_continued_by(&self, prompt: Prompt<'_>) -> bool {
        let shared = match prompt.message_ends().0 > self.question_end {
            true => self.question_end,
            false => self.prompt_end,
        };
        (prompt.model, prompt.salt) == (&self.model, self.salt)
            && prompt.tokens.starts_with(&self.tokens[..shared as usize])
    }

    /// Whether this save makes a stored tail (state snapshot) at `position` obsolete, because it belongs to an earlier
    /// turn.
    pub fn supersedes(&self, position: u32) -> bool {
        let is_question = self.question_end < self.prompt_end && serves(position, self.question_end);
        let is_shared = is_question || self.system_end.is_some_and(|end| serves(position, end));
        position < self.prompt_end && !is_shared && !self.tails.contains(&position)
    }
}

/// Location of a prefix's KV in memory, valid until the cache next changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvSource {
    pub slot: KvSlot,
    /// The checkpoint with the recurrent states and sliding windows at the prefix's end; `None` if the row itself has
    /// them.
    pub checkpoint: Option<CheckpointId>,
}

/// The position up to which a sequence with `cached` tokens is restored from disk, if that saves enough prefill. The
/// disk has the first `in_blocks` tokens in full KV blocks, and its last matching state snapshot is at `tail`.
pub fn restore_target(needs_tail: bool, cached: u32, in_blocks: u32, tail: Option<u32>) -> Option<u32> {
    let target = tail.max((!needs_tail).then_some(in_blocks))?;
    (target >= cached + MIN_STATE_TOKENS).then_some(target)
}

/// How many tails (state snapshots) a turn of `len` tokens may save besides the one at its prompt's end. Together they
/// take at most half the size of its KV.
fn further_tails(cost: RowCost, len: u32) -> usize {
    let tail_bytes = cost.checkpoint(len) + cost.token * u64::from(BLOCK_TOKENS);
    (cost.of(len.into()) / 2 / tail_bytes.max(1)) as usize
}

/// The longest reusable prefix of at most `limit` tokens among the rows from [`KvCache::sharing`].
fn longest_reusable(rows: &[(&Row, u32)], limit: u32) -> u32 {
    let lengths = rows.iter().map(|(row, common)| row.reusable(limit.min(*common)));
    lengths.max().unwrap_or(0)
}

impl KvCache {
    /// The KV rows with this model and salt, each with the length of its common prefix with `tokens`.
    fn sharing(&self, model: &ModelName, salt: u64, tokens: &[u32]) -> Vec<(&Row, u32)> {
        let rows = self.rows.values().filter(|row| row.is_in_scope(model, salt));
        rows.map(|row| (row, common_prefix(&row.tokens, tokens))).collect()
    }

    /// Marks the cached rows of a turn as fully saved to disk, which makes them cheap to evict.
    pub(crate) fn note_on_disk(&mut self, plan: &SavePlan) {
        let prompt = &plan.tokens[..plan.prompt_end as usize];
        for row in self.rows.values_mut() {
            row.is_on_disk |= row.is_in_scope(&plan.model, plan.salt) && row.tokens.starts_with(prompt);
        }
    }

    /// Plans the save of a finished conversation turn. The first `prompt_len` of its tokens are the prompt.
    pub(crate) fn plan_save(&self, turn: Prompt<'_>, prompt_len: u32) -> Option<SavePlan> {
        // A prompt without chat messages may be an editor's code completion, which is not worth saving unless it is
        // long.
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

    /// Length of the longest prefix of `tokens` that can be resumed from any KV row, running or cached.
    pub(crate) fn exportable(&self, model: &ModelName, salt: u64, tokens: &[u32]) -> u32 {
        longest_reusable(&self.sharing(model, salt, tokens), u32::MAX)
    }

    /// Finds the KV of `tokens` in memory. With `is_tail`, the recurrent states and sliding windows at their end must
    /// be available too.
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

    /// Bytes of the KV rows that are running or cached and unexpired, with their checkpoints.
    fn warm_bytes(&self, now: Duration) -> u64 {
        let is_warm = |row: &&Row| row.is_running || row.expiry() > now;
        let bytes = |row: &Row| row.size().bytes + row.checkpoint_bytes(Rank::Boundary);
        self.rows.values().filter(is_warm).map(bytes).sum()
    }

    /// Whether admitting a long, mostly uncached prompt would evict cached rows that have not expired.
    pub(crate) fn displaces_rows(&self, prompt: Prompt<'_>, size: RowSize, now: Duration) -> bool {
        size.is_own
            && self.warm_bytes(now) + size.bytes > self.budget
            && (self.cached_prefix(prompt) as usize) < prompt.tokens.len() / 2
    }

    /// Whether a prompt may cause the partial eviction of unexpired rows by the time it finishes. That would lose their
    /// unsaved state snapshots.
    pub(crate) fn may_trim_rows(&self, prompt: Prompt<'_>, size: RowSize, now: Duration) -> bool {
        let rows = self.sharing(prompt.model, prompt.salt, prompt.tokens);
        let cached = longest_reusable(&rows, u32::MAX);
        let cuts = prompt.boundaries.iter().filter(|at| **at > cached).count().max(1) as u64;
        let checkpoints = cuts * self.cost(prompt.model).checkpoint(prompt.tokens.len() as u32);
        let last_turns =
            rows.iter().filter(|(row, common)| row.is_continued_by(*common) && row.expiry() > now);
        let reused = last_turns.map(|(row, _)| row.size().bytes).max().unwrap_or(0);
        // A row in a shared slab counts twice, since it is copied when it is cached.
        let row = if size.is_own { size.bytes } else { 2 * size.bytes };
        (self.is_under_pressure && size.is_own)
            || self.warm_bytes(now) + row + checkpoints > self.budget + reused
    }

    /// A clone of the cache after a budget change or the onset of memory pressure, to preview the evictions. `None` if
    /// neither can evict anything.
    pub(crate) fn shrunk(&self, budget: u64, begins_pressure: bool, now: Duration) -> Option<Self> {
        (begins_pressure || budget < self.allocated() + self.reserve).then(|| {
            let mut shrunk = self.clone();
            shrunk.set_budget(budget, now);
            shrunk.set_pressure(begins_pressure || self.is_under_pressure, now);
            shrunk
        })
    }

    /// Records that a restore is overwriting a running row's recurrent states and sliding windows. Only its checkpoints
    /// stay valid.
    pub(crate) fn invalidate_states(&mut self, id: RowId) {
        if let Some(row) = self.rows.get_mut(&id) {
            (row.has_valid_state, row.ring_start) = (false, u32::MAX);
        }
    }

    /// Records that the KV of `tokens` was restored into a running row. They must extend the row's previous tokens.
    pub(crate) fn note_restored(&mut self, id: RowId, tokens: &[u32]) {
        if let Some(row) = self.rows.get_mut(&id) {
            row.tokens.extend_from_slice(&tokens[row.tokens.len()..]);
            row.note_restore(tokens.len() as u32);
        }
    }
}
