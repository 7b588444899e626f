//! Gives an admitted sequence its KV row, filled with the longest cached prefix of its tokens.
//!
//! A *row* is the contiguous KV buffer of one sequence, and a *slab* is an allocation that holds one or more rows. A
//! *checkpoint* is a snapshot of a row's recurrent (Mamba-style) states and sliding windows at one token position. A
//! *turn* is one request of a conversation. Only prompts with the same *scope* share prefixes.

use std::time::Duration;

use pomona_common::{CacheScope, Class, ModelName, RequestId};

use super::eviction::Reclaim;
use super::row::{Row, common_prefix, serves};
use super::{
    KvCache, LONG_CAPACITY_STEP, MAX_SHARED_CAPACITY, MIN_BRANCH_TOKENS, MIN_PREFIX_TOKENS, RowSize,
};
use crate::image_span::{ImageSpan, end_before};
use crate::kv_pool::{KvOp, KvSlot, RowId, SlabId};
use crate::row_cost::RowCost;

/// Number of recent prompts that a new one is compared with, to detect shared prefixes.
const HISTORY_PROMPTS: usize = 64;
/// Number of leading tokens that are remembered from each recent prompt. A longer shared prefix is detected only by
/// comparison with the KV rows or the queued prompts.
const HISTORY_TOKENS: usize = 4096;
/// Maximum number of rows by which a shared slab grows in one resize.
const MAX_SLAB_GROWTH: u32 = 32;

/// A sequence's tokens, with the metadata needed to look them up in the prefix cache.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Prompt<'a> {
    pub(crate) model: &'a ModelName,
    pub(crate) scope: CacheScope,
    pub(crate) tokens: &'a [u32],
    /// Token positions where the system prompt, the last user message and the last message end, in ascending order.
    /// Later prompts are expected to share these prefixes. Empty if the prompt is not a chat.
    pub(crate) boundaries: &'a [u32],
    /// See [`pomona_common::Hints::has_long_question`].
    pub(crate) has_long_question: bool,
    pub(crate) images: &'a [ImageSpan],
    /// Whether a cached prefix may be reused instead of being computed.
    pub(crate) reads_cache: bool,
}

impl Prompt<'_> {
    /// Returns the token positions where the last user message and the last message end. For a prompt without chat
    /// messages, both are estimated as 15/16 of its length.
    pub(super) fn message_ends(&self) -> (u32, u32) {
        let nearly_all = (self.tokens.len() - self.tokens.len() / 16) as u32;
        let last = self.boundaries.last().copied().unwrap_or(nearly_all);
        (self.boundaries.get(1).copied().unwrap_or(last), last)
    }

    fn empty_row(&self, cost: RowCost, slot: KvSlot, now: Duration) -> Row {
        Row {
            model: self.model.clone(),
            cost,
            scope: self.scope,
            slot,
            tokens: Vec::new(),
            ring_start: 0,
            has_valid_state: true,
            checkpoints: Vec::new(),
            class: Class::Interactive,
            is_editors: false,
            request: None,
            is_prewarm: false,
            is_chat: false,
            is_running: true,
            is_decoding: false,
            last_message_end: 0,
            question_end: 0,
            used: now,
            was_continued: false,
            is_superseded: false,
            is_on_disk: false,
        }
    }

    /// The cache hit that saves this prompt the most prefill, if any is long enough to be worth a copy.
    fn best_of(&self, hits: impl IntoIterator<Item = Hit>) -> Option<Hit> {
        // For a long prompt the fixed cost of a copy is negligible, so any hit is used.
        let is_long = self.tokens.len() > MAX_SHARED_CAPACITY as usize;
        let least = if is_long { 1 } else { MIN_PREFIX_TOKENS };
        let hits = hits.into_iter().filter(|hit| hit.reusable >= least);
        hits.max_by_key(|hit| (hit.reusable, hit.is_next_turn, hit.common))
    }
}

/// The sequence for which a KV row is allocated.
#[derive(Debug, Clone)]
pub(crate) struct RowOwner {
    pub(crate) class: Class,
    pub(crate) is_editors: bool,
    pub(crate) request: Option<RequestId>,
    /// Whether this is the sequence's first admission.
    pub(crate) is_new: bool,
    /// Lengths of the prefixes that this sequence has in common with sequences still waiting in the queue.
    pub(crate) shared_with_waiting: Vec<u32>,
}

/// The KV row that a prompt was given.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Placement {
    pub(crate) row: RowId,
    /// Number of tokens whose KV came from the prefix cache.
    pub(crate) cached: u32,
    /// Length of the prefix that a new prompt [shares with other conversations](KvCache::branch_point), else 0.
    pub(crate) branch: u32,
}

/// A prefix-cache hit: a KV row that shares leading tokens with a prompt.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hit {
    pub(super) row: RowId,
    /// Length of the common prefix.
    pub(super) common: u32,
    /// Number of tokens of the common prefix whose KV can be reused. May be less than `common`, for example when a
    /// model with recurrent states or sliding windows has to resume from an earlier checkpoint.
    pub(super) reusable: u32,
    is_next_turn: bool,
}

impl KvCache {
    /// Matches a prompt against all KV rows with the same model and scope. The prompt's last token is never matched,
    /// since it must be computed to get logits.
    pub(super) fn hits(&self, prompt: Prompt<'_>) -> impl Iterator<Item = Hit> {
        let tokens = &prompt.tokens[..prompt.tokens.len().saturating_sub(1)];
        let is_peer = move |row: &Row| prompt.reads_cache && row.is_in_scope(prompt.model, prompt.scope);
        let rows = self.rows.iter().filter(move |(_, row)| is_peer(row));
        rows.map(move |(id, row)| {
            let common = common_prefix(&row.tokens, tokens);
            Hit {
                row: *id,
                common,
                reusable: row.reusable(end_before(prompt.images, common)),
                is_next_turn: row.is_continued_by(common),
            }
        })
    }

    fn best_hit(&self, prompt: Prompt<'_>) -> Option<Hit> {
        prompt.best_of(self.hits(prompt))
    }

    /// Length of the prompt's longest reusable cached prefix.
    pub(crate) fn cached_prefix(&self, prompt: Prompt<'_>) -> u32 {
        self.best_hit(prompt).map_or(0, |hit| hit.reusable)
    }

    /// Returns the [`KvCache::cached_prefix`] of a queued prompt. If the matching row holds the conversation's previous
    /// turn, also marks that row as just used, so that it is unlikely to be evicted while the prompt waits.
    pub(crate) fn expect(&mut self, prompt: Prompt<'_>, now: Duration) -> u32 {
        let Some(hit) = self.best_hit(prompt) else {
            return 0;
        };
        if let Some(row) = self.rows.get_mut(&hit.row).filter(|_| hit.is_next_turn) {
            (row.used, row.was_continued, row.is_superseded) = (now, true, false);
        }
        hit.reusable
    }

    /// Adds a new prompt to the history of recent prompts, and returns the length of the prefix that it shares with
    /// other conversations. This detects common system prompts, templates and instructions without configuration.
    fn branch_point(&mut self, prompt: Prompt<'_>, hits: &[Hit], waiting: &[u32]) -> u32 {
        let Some(model) = self.models.get_mut(prompt.model) else {
            return 0;
        };
        let head = &prompt.tokens[..prompt.tokens.len().saturating_sub(1).min(HISTORY_TOKENS)];
        let recent = model.history.iter().filter(|(scope, _)| *scope == prompt.scope);
        let mut shared: Vec<_> = recent.map(|(_, tokens)| common_prefix(tokens, head)).collect();
        shared.extend(hits.iter().map(|hit| hit.common).chain(waiting.iter().copied()));

        if model.history.len() == HISTORY_PROMPTS {
            model.history.pop_front();
        }
        model.history.push_back((prompt.scope, head.to_vec()));

        if hits.iter().max_by_key(|hit| hit.common).is_some_and(|hit| hit.is_next_turn && hit.reusable > 0) {
            return 0;
        }
        // Some prompts match a few tokens past the real shared prefix by chance. Among the matches just short of the
        // longest, choose the shortest, so that all those prompts can reuse a single checkpoint.
        let longest = shared.iter().copied().max().unwrap_or(0);
        let near =
            shared.into_iter().filter(|common| *common >= MIN_BRANCH_TOKENS && serves(*common, longest));
        near.min().unwrap_or(longest)
    }

    /// Allocates a prompt's KV row. The caller has [checked](KvCache::holds_beside) that `size` fits beside the running
    /// rows.
    pub(crate) fn place(
        &mut self,
        prompt: Prompt<'_>,
        size: RowSize,
        owner: &RowOwner,
        now: Duration,
    ) -> Placement {
        let hits: Vec<Hit> = self.hits(prompt).collect();
        let branch =
            if owner.is_new { self.branch_point(prompt, &hits, &owner.shared_with_waiting) } else { 0 };
        let hit = prompt.best_of(hits);
        let id = match hit.filter(|hit| self.should_take_over(*hit, size)) {
            Some(hit) => self.take_over(hit, size, now),
            None => {
                let is_large = |hit: &Hit| hit.reusable as usize >= prompt.tokens.len() / 8;
                self.new_row(prompt, size, hit.filter(is_large).map(|hit| hit.row), now)
            }
        };
        let row = self.assign(id, prompt, owner);
        row.was_continued = hit.is_some_and(|hit| hit.is_next_turn);
        Placement { row: id, cached: row.len(), branch }
    }

    /// Describes the sequence that has just got row `id`.
    pub(super) fn assign(&mut self, id: RowId, prompt: Prompt<'_>, owner: &RowOwner) -> &mut Row {
        let Some(row) = self.rows.get_mut(&id) else {
            unreachable!("running rows are not evicted");
        };
        (row.question_end, row.last_message_end) = prompt.message_ends();
        (row.class, row.is_editors, row.request) = (owner.class, owner.is_editors, owner.request);
        row.is_chat = !prompt.boundaries.is_empty();
        (row.is_superseded, row.is_prewarm, row.is_decoding) = (false, false, false);
        row.rank_checkpoints(prompt.boundaries);
        row
    }

    /// Allocates an empty KV row for one stage of a pipeline-parallel model, sized for that stage's layers only.
    pub(crate) fn place_stage(
        &mut self,
        prompt: Prompt<'_>,
        cost: RowCost,
        size: RowSize,
        now: Duration,
    ) -> Placement {
        self.reclaim(size.bytes, Reclaim::All { source: None }, now);
        self.last_row += 1;
        let row = self.last_row;
        let slot = self.pool.book(prompt.model, row, size.capacity, cost);
        self.rows.insert(row, prompt.empty_row(cost, slot, now));
        Placement { row, cached: 0, branch: 0 }
    }

    /// Whether a sequence should reuse a cached row in place instead of copying its prefix. In-place reuse discards the
    /// KV after the prefix.
    fn should_take_over(&self, hit: Hit, size: RowSize) -> bool {
        let row = &self.rows[&hit.row];
        if !size.is_own || row.is_running {
            return false;
        }
        let is_same_conversation = hit.common >= row.question_end;
        let copy_evicts = self.allocated() + size.bytes > self.budget;
        let left_to_source = self.budget.saturating_sub(self.running_bytes() + size.bytes);
        let worth_keeping = row.size().bytes.min(2 * row.cost.of(hit.reusable.into()));
        hit.is_next_turn
            || (is_same_conversation && copy_evicts)
            || left_to_source < worth_keeping + row.cost.checkpoint(hit.reusable)
    }

    pub(super) fn take_over(&mut self, hit: Hit, size: RowSize, now: Duration) -> RowId {
        self.rewind(hit.row, hit.reusable);
        self.rows.entry(hit.row).and_modify(|row| row.is_running = true);
        let had = self.size_of(hit.row);
        // Admission budgeted only `size` for this row. If the reused row is slightly larger and memory is plentiful,
        // keep its capacity anyway, since shrinking a row requires a copy.
        let tolerates_excess = had.capacity <= size.capacity + LONG_CAPACITY_STEP
            && 2 * self.running_bytes() <= self.budget
            && size.reserve == 0;
        if had.capacity < size.capacity || !tolerates_excess {
            let growth = size.bytes.saturating_sub(had.bytes);
            self.reclaim(growth, Reclaim::All { source: None }, now);
            self.resize(hit.row, size.capacity);
        }
        hit.row
    }

    /// Allocates a new KV row, and fills it with the longest prefix that is still cached after the allocation. `source`
    /// is the cached row that the caller expects to copy from, so it is evicted last.
    pub(super) fn new_row(
        &mut self,
        prompt: Prompt<'_>,
        size: RowSize,
        source: Option<RowId>,
        now: Duration,
    ) -> RowId {
        self.last_row += 1;
        let id = self.last_row;
        let slot = self.allocate(prompt.model, id, size, source, now);
        let mut row = prompt.empty_row(self.cost(prompt.model), slot, now);
        let hit = self.best_hit(prompt);
        // Without a cache hit the row needs no clearing. Only recurrent states must start at zero, and a row with them
        // always gets a newly allocated, zeroed slab.
        if let Some(hit) = hit {
            self.copy_prefix(hit, &mut row);
        }
        self.rows.insert(id, row);
        if let Some(hit) = hit.filter(|hit| hit.is_next_turn) {
            self.remove(hit.row);
        }
        id
    }

    fn allocate(
        &mut self,
        model: &ModelName,
        id: RowId,
        size: RowSize,
        source: Option<RowId>,
        now: Duration,
    ) -> KvSlot {
        let slab = match size.is_own {
            true => SlabId::Own(id),
            false if self.cost(model).state > 0 => SlabId::Group(id),
            false => SlabId::Shared(size.capacity),
        };
        let (rows, used) = self.pool.rows(model, slab);
        if rows == used {
            // Growing a slab copies it, so double its rows to make growth rare. Add just one row if doubling would
            // evict cached rows that have not expired.
            let doubled = rows.clamp(1, MAX_SLAB_GROWTH);
            let has_room =
                doubled > 1 && self.reclaim(u64::from(doubled) * size.bytes, Reclaim::Cold { source }, now);
            let added = if has_room { doubled } else { 1 };
            self.reclaim(u64::from(added) * size.bytes, Reclaim::All { source }, now);
            self.pool.resize(model, slab, rows + added, size.capacity, self.cost(model));
        }
        self.pool.occupy(model, slab, id)
    }

    fn copy_prefix(&mut self, hit: Hit, row: &mut Row) {
        let Some(source) = self.rows.get_mut(&hit.row) else {
            return;
        };
        let (from, to, tokens) = (source.slot, row.slot, hit.reusable);
        self.pool.push(&row.model, KvOp::Copy { from, to, tokens });
        row.tokens = source.tokens[..tokens as usize].to_vec();
        row.ring_start = source.ring_start;
        let shared = source.checkpoints.iter().filter(|saved| saved.position <= tokens);
        row.checkpoints = shared.copied().collect();
        for checkpoint in &row.checkpoints {
            self.pool.share_checkpoint(checkpoint.id);
        }
        if let Some(checkpoint) = row.checkpoints.last().filter(|_| !source.can_truncate(tokens)) {
            let id = checkpoint.id;
            self.pool.push(&row.model, KvOp::RestoreCheckpoint { id, to });
            row.note_restore(tokens);
        }
        source.is_superseded |= !source.is_running && hit.common >= source.question_end;
    }
}
