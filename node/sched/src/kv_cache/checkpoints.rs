//! Decides where checkpoints are taken, and which are dropped first.
//!
//! A *row* is the KV buffer of one sequence. A *checkpoint* is a snapshot of a row's recurrent (Mamba-style) states and
//! sliding windows at one token position, from which a later prompt can resume. Its *rank* says why it was taken. From
//! least to most valuable: at a *periodic* interval, at a *branch* (the end of a prefix that other conversations
//! share), or at a *boundary* (the end of a chat message).

use std::time::Duration;

use pomona_common::Class;

use super::eviction::Reclaim;
use super::row::{Checkpoint, Rank, Row, serves};
use super::{KvCache, MIN_BRANCH_TOKENS, MIN_STATE_TOKENS, Prompt};
use crate::image_span::end_before;
use crate::kv_pool::RowId;

const MAX_CHECKPOINTS_PER_ROW: usize = 8;
/// A row drops periodic checkpoints when all its checkpoints together would take more than
/// `budget / CHECKPOINT_BUDGET_DIVISOR` bytes.
const CHECKPOINT_BUDGET_DIVISOR: u64 = 4;
/// Distance between periodic checkpoints, in tokens. Limits how much must be recomputed when a client edits an earlier
/// message, or when eviction truncates the row.
const CHECKPOINT_INTERVAL: u32 = 8192;
/// A long user message gets a checkpoint this many tokens before its end: most questions about a document are shorter.
const QUESTION_TOKENS: u32 = 256;
/// Maximum length of a chat template's generation prompt, the tokens that open the assistant's reply. The next turn's
/// prompt may not repeat these tokens.
pub(super) const GENERATION_PROMPT_TOKENS: u32 = 16;

/// A position at which a prefill chunk has to end, so that a checkpoint can be taken, or a waiting prompt can go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) position: u32,
    rank: Rank,
    takes_checkpoint: bool,
}

impl Cut {
    pub(crate) fn is_boundary(self) -> bool {
        self.rank == Rank::Boundary
    }

    pub(crate) fn is_branch(self) -> bool {
        self.rank == Rank::Branch
    }

    fn least_position(self) -> u32 {
        if self.rank == Rank::Branch { MIN_BRANCH_TOKENS } else { MIN_STATE_TOKENS }
    }
}

impl Row {
    /// Updates the ranks of checkpoints inherited from a cached prefix. Checkpoints at a message boundary of the new
    /// prompt become `Boundary`, and other `Boundary` checkpoints are demoted to `Periodic`.
    pub(super) fn rank_checkpoints(&mut self, boundaries: &[u32]) {
        for checkpoint in &mut self.checkpoints {
            if boundaries.iter().any(|at| serves(checkpoint.position, *at)) {
                checkpoint.rank = Rank::Boundary;
            } else if checkpoint.rank == Rank::Boundary {
                checkpoint.rank = Rank::Periodic;
            }
        }
    }

    /// Index of the checkpoint to drop first, among those ranked `up_to` or lower. The lowest rank goes first. Among
    /// periodic checkpoints, picks the closest to its predecessor, to keep the rest evenly spaced. Within the other
    /// ranks, picks the earliest, since the conversation's next turn needs the latest.
    pub(super) fn least_checkpoint(&self, up_to: Rank) -> Option<usize> {
        let key = |index: &usize| {
            let Checkpoint { position, rank, .. } = self.checkpoints[*index];
            let before = index.checked_sub(1).map_or(0, |i| self.checkpoints[i].position);
            (rank, position - if rank == Rank::Periodic { before } else { 0 })
        };
        let indices = (0..self.checkpoints.len()).filter(|i| self.checkpoints[*i].rank <= up_to);
        indices.min_by_key(key)
    }

    /// Total bytes of the row's checkpoints ranked `up_to` or lower.
    pub(super) fn checkpoint_bytes(&self, up_to: Rank) -> u64 {
        let counted = self.checkpoints.iter().filter(|saved| saved.rank <= up_to);
        counted.map(|saved| self.cost.checkpoint(saved.position)).sum()
    }
}

impl KvCache {
    /// Plans the positions at which row `id` takes checkpoints during prefill. `prompt` is the number of tokens to
    /// prefill, and `longest` is the maximum length that the sequence may reach.
    pub(crate) fn plan_cuts(
        &self,
        id: RowId,
        (prompt, longest): (u32, u32),
        Prompt { boundaries, has_long_question, images, .. }: Prompt<'_>,
        branch: u32,
    ) -> Vec<Cut> {
        let row = &self.rows[&id];
        if row.cost.is_truncatable(longest) {
            return Vec::new();
        }
        let guessed = [prompt.saturating_sub(GENERATION_PROMPT_TOKENS)];
        let boundaries = if boundaries.is_empty() { &guessed } else { boundaries };
        let cut = |rank| {
            move |position| Cut { position: end_before(images, position), rank, takes_checkpoint: true }
        };
        let periodic = (CHECKPOINT_INTERVAL..prompt.saturating_sub(CHECKPOINT_INTERVAL / 4))
            .step_by(CHECKPOINT_INTERVAL as usize);
        let before_question =
            boundaries.last().map(|end| end.saturating_sub(QUESTION_TOKENS)).filter(|position| {
                has_long_question && row.class != Class::Batch && *position >= row.len() + QUESTION_TOKENS
            });
        let wanted = boundaries.iter().copied().map(cut(Rank::Boundary));
        let wanted = wanted
            .chain((branch >= row.len() + MIN_BRANCH_TOKENS).then_some(branch).map(cut(Rank::Branch)))
            .chain(periodic.chain(before_question).map(cut(Rank::Periodic)));
        let mut cuts: Vec<Cut> = Vec::new();
        for cut in wanted.filter(|cut| (row.len().max(cut.least_position())..prompt).contains(&cut.position))
        {
            let saved = row.checkpoints.iter().map(|saved| saved.position);
            let mut others = saved.chain(cuts.iter().map(|other| other.position));
            if !others.any(|other| serves(other, cut.position)) {
                cuts.push(cut);
            }
        }
        cuts
    }

    /// Whether other prompts can copy a prefix of the running row `id` only at a checkpoint.
    pub(crate) fn needs_checkpoints(&self, id: RowId) -> bool {
        let row = &self.rows[&id];
        !row.cost.is_truncatable(row.slot.capacity)
    }

    /// The cut at which a waiting prompt copies its prefix from the running row `id`.
    pub(crate) fn branch_cut(&self, id: RowId, position: u32) -> Cut {
        Cut { position, rank: Rank::Branch, takes_checkpoint: self.needs_checkpoints(id) }
    }

    /// Takes a planned checkpoint when the prefill has reached its position, if memory allows.
    pub(crate) fn save_checkpoint(&mut self, id: RowId, cut: Cut, now: Duration) {
        if !cut.takes_checkpoint {
            return;
        }
        let bytes = self.rows[&id].cost.checkpoint(cut.position);
        loop {
            let row = &self.rows[&id];
            // A prewarming evicts nothing else, so its own periodic checkpoints make the room.
            let is_over_budget = row.checkpoint_bytes(Rank::Boundary) + bytes
                > self.budget / CHECKPOINT_BUDGET_DIVISOR
                || (row.is_prewarm && !self.may_take(id, bytes, now));
            let is_full = row.checkpoints.len() >= MAX_CHECKPOINTS_PER_ROW;
            let up_to = if is_full { cut.rank } else { Rank::Periodic };
            match row.least_checkpoint(up_to) {
                _ if !is_full && !is_over_budget => break,
                Some(index) => self.drop_checkpoint(id, index),
                None if is_full || cut.rank == Rank::Periodic => return,
                None => break,
            }
        }
        let reclaim = match cut.rank {
            Rank::Periodic => Reclaim::Cold { source: None },
            Rank::Branch | Rank::Boundary => Reclaim::All { source: None },
        };
        if !self.may_take(id, bytes, now) || !self.reclaim(bytes, reclaim, now) {
            return;
        }
        if let Some(row) = self.rows.get_mut(&id) {
            let Cut { position, rank, .. } = cut;
            let id = self.pool.save_checkpoint(&row.model, row.slot, position, bytes);
            row.checkpoints.push(Checkpoint { id, position, rank });
        }
    }

    /// Whether row `id` holds a branch checkpoint (at the end of a shared prefix) that no cached row also holds.
    pub(super) fn holds_uncached_branch(&self, id: RowId) -> bool {
        let cached = || self.rows.values().filter(|row| !row.is_running).flat_map(|row| &row.checkpoints);
        let mut branches = self.rows[&id].checkpoints.iter().filter(|saved| saved.rank == Rank::Branch);
        branches.any(|branch| cached().all(|saved| saved.id != branch.id))
    }

    pub(super) fn drop_checkpoint(&mut self, id: RowId, index: usize) {
        if let Some(row) = self.rows.get_mut(&id) {
            let checkpoint = row.checkpoints.remove(index);
            self.pool.release_checkpoint(&row.model, checkpoint.id);
        }
    }
}
