//! Decides which parts of a conversation's KV are saved to disk, and how much of a prompt is restored from there.
//!
//! | term | meaning |
//! |---|---|
//! | block | The full-attention KV of `BLOCK_TOKENS` tokens on disk. |
//! | snapshot | A copy of the recurrent (Mamba-style) states and sliding windows at one token position. |
//! | checkpoint | A snapshot that is kept in memory. |
//! | tail | The file that makes a prefix resumable: the KV after its last full block, and a snapshot at its end. |
//! | turn | One request of a conversation. Its *question* is the last user message. |
//! | row | The KV buffer of one sequence in memory. A cached row *expires* when its reuse becomes unlikely. |

pub(super) mod copy;

use std::time::Duration;

use pomona_common::{CacheScope, ModelName, limits};

use super::checkpoints::GENERATION_PROMPT_TOKENS;
use super::row::{Rank, Row, common_prefix, serves};
use super::{KvCache, MIN_STATE_TOKENS, Prompt, RowSize};
use crate::image_span::end_before;
use crate::kv_pool::{CheckpointId, KvSlot, RowId};
use crate::row_cost::RowCost;

/// Number of tokens in a KV block on disk. For Qwen3.5-9B a block is 16 MiB, small enough to copy between two forward
/// passes without a noticeable pause.
pub const BLOCK_TOKENS: u32 = 512;
/// Minimum length, in tokens, of a conversation that is saved to disk. A shorter one is prefilled within seconds.
const MIN_SAVED_TOKENS: u32 = 2 * BLOCK_TOKENS;
/// The KV of a generated reply is saved only if the reply is longer than `conversation length / ANSWER_DIVISOR`. Many
/// chat templates drop or rewrite the reply in the next turn, which makes its KV useless.
const ANSWER_DIVISOR: u32 = 32;
/// Limits disk writes: a save may spend on tails (state snapshots) this percentage of the KV bytes that were added
/// since the last stored tail. For a 27B model with recurrent states, that is one tail every 4,000 tokens.
const TAIL_PERCENT: u64 = 66;
/// A tail (state snapshot) is always written once this many tokens have been added since the last stored tail.
/// Otherwise `TAIL_PERCENT` would rarely or never allow a tail for models with little or no full-attention KV.
const MAX_UNSAVED_TOKENS: u32 = 16_384;

/// The prefixes of a finished conversation turn that should be saved to disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavePlan {
    pub model: ModelName,
    pub scope: CacheScope,
    /// The tokens of the longest prefix to save.
    pub tokens: Vec<u32>,
    /// Ascending lengths of the prefixes to save. Each gets a tail, the snapshot from which it can be resumed.
    pub tails: Vec<u32>,
    /// Length of the prompt prefix that the next turn is expected to repeat. Entries of `tails` beyond this position
    /// include generated tokens.
    pub prompt_end: u32,
    /// Token position where the last user message ends. Many chat templates rewrite everything after this position when
    /// the next user message arrives.
    pub question_end: u32,
    /// Token position where the system prompt ends. Other conversations may reuse the prefix up to here.
    system_end: Option<u32>,
    cost: RowCost,
    /// Whether this is the turn's second and last save, which writes the tails that the first save deferred.
    pub is_final: bool,
}

impl SavePlan {
    /// Selects the entries of `tails` to save now. `stored` lists the positions at which these tokens already have a
    /// tail on disk. Unless the save is final, new tails beyond the write allowance (`TAIL_PERCENT`) are deferred,
    /// since the next turn would probably make them obsolete.
    pub fn due_tails(&self, stored: &[u32]) -> Vec<u32> {
        let is_due = |end: &u32| self.is_final || stored.contains(end);
        let (mut due, mut others): (Vec<u32>, Vec<u32>) = self.tails.iter().copied().partition(is_due);
        let earlier = stored.iter().copied().filter(|end| *end <= self.prompt_end);
        let added = self.prompt_end - earlier.max().unwrap_or(0);
        let mut allowance = u64::from(added) * self.cost.token * TAIL_PERCENT / 100;
        if added >= MAX_UNSAVED_TOKENS {
            allowance = allowance.max(self.tail_bytes(self.prompt_end));
        }
        // Spend the allowance on the tail at `prompt_end` first. The next save computes its allowance from that tail's
        // position, so the same tokens never count twice.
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

    /// Bytes to write for a tail (state snapshot) at position `end`. If `end` lies beyond the prompt, the result
    /// includes the KV blocks of the generated tokens.
    fn tail_bytes(&self, end: u32) -> u64 {
        let start = end.min(self.prompt_end) / BLOCK_TOKENS * BLOCK_TOKENS;
        self.cost.checkpoint(end) + u64::from(end - start) * self.cost.token
    }

    /// Whether `prompt` is a later turn of the saved conversation. If `prompt` adds a user message, it only has to
    /// match up to `question_end`, since chat templates may rewrite the tool calls that follow that position.
    pub(crate) fn is_continued_by(&self, prompt: Prompt<'_>) -> bool {
        let shared =
            if prompt.message_ends().0 > self.question_end { self.question_end } else { self.prompt_end };
        (prompt.model, prompt.scope) == (&self.model, self.scope)
            && prompt.tokens.starts_with(&self.tokens[..shared as usize])
    }

    /// Whether this save makes the stored tail (state snapshot) at `position` obsolete. Tails of earlier turns are
    /// obsolete, except at the end of the system prompt or of the last user message.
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

/// Returns how many leading tokens of a prompt to restore from disk, or `None` if that would save too little prefill
/// over the `cached` tokens already in memory. The disk holds the first `in_blocks` tokens in full blocks, and `tail`
/// is the position of the last matching tail. With `needs_tail`, the model can resume only at a tail.
pub fn restore_target(needs_tail: bool, cached: u32, in_blocks: u32, tail: Option<u32>) -> Option<u32> {
    let target = tail.max((!needs_tail).then_some(in_blocks))?;
    (target >= cached + MIN_STATE_TOKENS).then_some(target)
}

/// Maximum number of tails (state snapshots) that a turn of `len` tokens may save in addition to the tail at the end of
/// its prompt. The additional tails may take at most half as many bytes as the turn's KV.
fn further_tails(cost: RowCost, len: u32) -> usize {
    let tail_bytes = cost.checkpoint(len) + cost.token * u64::from(BLOCK_TOKENS);
    (cost.of(len.into()) / 2 / tail_bytes.max(1)) as usize
}

/// Length of the longest prefix, up to `limit` tokens, that can be resumed from one of `rows`. Each row is paired with
/// the number of its leading tokens that match the prompt.
fn longest_reusable(rows: &[(&Row, u32)], limit: u32) -> u32 {
    let lengths = rows.iter().map(|(row, common)| row.reusable(limit.min(*common)));
    lengths.max().unwrap_or(0)
}

impl KvCache {
    /// The KV rows with this model and scope, each with the length of its common prefix with `tokens`.
    fn sharing(&self, model: &ModelName, scope: CacheScope, tokens: &[u32]) -> Vec<(&Row, u32)> {
        let rows = self.rows.values().filter(|row| row.is_in_scope(model, scope));
        rows.map(|row| (row, common_prefix(&row.tokens, tokens))).collect()
    }

    /// Marks the cached rows of a turn as fully saved to disk, which makes them cheap to evict.
    pub(crate) fn note_on_disk(&mut self, plan: &SavePlan) {
        let prompt = &plan.tokens[..plan.prompt_end as usize];
        for row in self.rows.values_mut() {
            row.is_on_disk |= row.is_in_scope(&plan.model, plan.scope) && row.tokens.starts_with(prompt);
        }
    }

    /// Plans which prefixes of a finished turn to save to disk. `turn.tokens` holds `prompt_len` prompt tokens,
    /// followed by the generated reply.
    pub(crate) fn plan_save(&self, turn: Prompt<'_>, prompt_len: u32) -> Option<SavePlan> {
        // A prompt without chat messages may be an editor's code completion, which is not worth saving unless it is
        // long.
        let least = match turn.boundaries {
            [] => limits::ONE_OFF_SAVED_TOKENS,
            _ => MIN_SAVED_TOKENS,
        };
        let len = turn.tokens.len() as u32;
        if len < least {
            return None;
        }
        let rows = self.sharing(turn.model, turn.scope, turn.tokens);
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
            scope: turn.scope,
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
    pub(crate) fn exportable(&self, model: &ModelName, scope: CacheScope, tokens: &[u32]) -> u32 {
        longest_reusable(&self.sharing(model, scope, tokens), u32::MAX)
    }

    /// Finds a row in memory that holds the KV of `tokens`. If `is_tail` is set, the row must also be able to supply
    /// the recurrent states and sliding windows as they were after the last of these tokens.
    pub(crate) fn source(
        &self,
        model: &ModelName,
        scope: CacheScope,
        tokens: &[u32],
        is_tail: bool,
    ) -> Option<KvSource> {
        let len = tokens.len() as u32;
        let has_tokens = |row: &&Row| row.is_in_scope(model, scope) && row.tokens.starts_with(tokens);
        self.rows.values().filter(has_tokens).find_map(|row| {
            let checkpoint = if !is_tail || row.can_truncate(len) {
                None
            } else {
                Some(row.checkpoints.iter().find(|saved| saved.position == len)?.id)
            };
            let slot = row.slot;
            Some(KvSource { slot, checkpoint })
        })
    }

    /// Total bytes of all running rows and all unexpired cached rows, including their checkpoints.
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

    /// Whether running this prompt to completion may truncate unexpired cached rows or drop their checkpoints.
    /// Snapshots that are not yet on disk would then be lost.
    pub(crate) fn may_trim_rows(&self, prompt: Prompt<'_>, size: RowSize, now: Duration) -> bool {
        let rows = self.sharing(prompt.model, prompt.scope, prompt.tokens);
        let cached = longest_reusable(&rows, u32::MAX);
        let cuts = prompt.boundaries.iter().filter(|at| **at > cached).count().max(1) as u64;
        let checkpoints = cuts * self.cost(prompt.model).checkpoint(prompt.tokens.len() as u32);
        let last_turns =
            rows.iter().filter(|(row, common)| row.is_continued_by(*common) && row.expiry() > now);
        let reused = last_turns.map(|(row, _)| row.size().bytes).max().unwrap_or(0);
        // A row in a shared allocation (slab) counts twice, since caching it later requires a copy.
        let row = if size.is_own { size.bytes } else { 2 * size.bytes };
        (self.is_under_pressure && size.is_own)
            || self.warm_bytes(now) + row + checkpoints > self.budget + reused
    }

    /// Previews the evictions caused by a new budget or by the start of memory pressure: returns a clone of the cache
    /// with the change applied. Returns `None` if the change cannot evict anything.
    pub(crate) fn shrunk(&self, budget: u64, begins_pressure: bool, now: Duration) -> Option<Self> {
        (begins_pressure || budget < self.allocated() + self.reserve).then(|| {
            let mut shrunk = self.clone();
            shrunk.set_budget(budget, now);
            shrunk.set_pressure(begins_pressure || self.is_under_pressure, now);
            shrunk
        })
    }

    /// Marks a running row's recurrent states and sliding windows as invalid while a restore overwrites them. The row's
    /// checkpoints stay valid.
    pub(crate) fn invalidate_states(&mut self, id: RowId) {
        if let Some(row) = self.rows.get_mut(&id) {
            (row.has_valid_state, row.ring_start) = (false, u32::MAX);
        }
    }

    /// Records that a restore has finished and a running row now holds the KV of `tokens`. `tokens` must start with the
    /// row's previous tokens.
    pub(crate) fn note_restored(&mut self, id: RowId, tokens: &[u32]) {
        if let Some(row) = self.rows.get_mut(&id) {
            row.tokens.extend_from_slice(&tokens[row.tokens.len()..]);
            row.note_restore(tokens.len() as u32);
        }
    }
}
