//! One KV row: its tokens, and the lengths that it can go back to.

use std::time::Duration;

use pomona_common::{Class, ModelName};

use super::{MAX_SHARED_CAPACITY, RowSize};
use crate::kv_pool::{CheckpointId, KvSlot, SlabId};
use crate::row_cost::RowCost;

/// Reason for a checkpoint, the least valuable first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// A periodic one, or the boundary of an earlier turn.
    Periodic,
    /// End of a prefix that another conversation shares.
    Branch,
    /// A message boundary of the latest prompt.
    Boundary,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Checkpoint {
    pub(super) id: CheckpointId,
    pub(super) position: u32,
    pub(super) rank: Rank,
}

/// A checkpoint serves the positions up to this far behind it: computing them is cheaper than another one.
const MIN_CHECKPOINT_DISTANCE: u32 = 32;
/// The engine may pad a chunk to a multiple of this many tokens.
const MAX_PADDING: u32 = 64;
/// Extra lifetime of rows that are long or were continued: an editor's completions, one a second, must not evict a
/// conversation while its user reads the answer.
const CONVERSATION_LIFETIME: Duration = Duration::from_secs(600);
/// Time for which a chat that is short, or also on disk, is protected from batch rows beyond the base slots. Without a
/// limit, a day's chats would keep every nightly job at those slots.
const CHAT_PROTECTION: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) model: ModelName,
    pub(super) cost: RowCost,
    pub(super) salt: u64,
    pub(super) slot: KvSlot,
    /// The tokens whose KV it holds.
    pub(super) tokens: Vec<u32>,
    /// First position that the rings of sliding windows still hold.
    pub(super) ring_start: u32,
    /// Whether the recurrent states are those after `tokens`.
    pub(super) has_valid_state: bool,
    /// In ascending order of their positions.
    pub(super) checkpoints: Vec<Checkpoint>,
    /// Class of the sequence that has it, or had it last.
    pub(super) class: Class,
    pub(super) is_editors: bool,
    /// Whether that sequence is a chat.
    pub(super) is_chat: bool,
    pub(super) is_running: bool,
    /// Whether it has begun to decode in a [group](SlabId::Group), which others may then join.
    pub(super) is_decoding: bool,
    /// A prompt that shares this many tokens is the next turn: it needs nothing that follows them.
    pub(super) last_message_end: u32,
    /// A prompt that shares this many tokens probably belongs to the same conversation.
    pub(super) question_end: u32,
    pub(super) used: Duration,
    pub(super) was_continued: bool,
    /// Whether its conversation went on in another row.
    pub(super) is_superseded: bool,
    /// Whether the disk has all that the next turn needs of it.
    pub(super) is_on_disk: bool,
}

impl Row {
    pub(super) fn len(&self) -> u32 {
        self.tokens.len() as u32
    }

    pub(super) fn size(&self) -> RowSize {
        RowSize {
            capacity: self.slot.capacity,
            bytes: self.cost.of(self.slot.capacity.into()),
            is_own: matches!(self.slot.slab, SlabId::Own(_)),
            reserve: 0,
        }
    }

    pub(super) fn is_long(&self) -> bool {
        self.len() > MAX_SHARED_CAPACITY
    }

    pub(super) fn is_in_scope(&self, model: &ModelName, salt: u64) -> bool {
        self.salt == salt && self.model == *model
    }

    /// Whether a prompt with `common` leading tokens of this row is its next turn.
    pub(super) fn is_continued_by(&self, common: u32) -> bool {
        !self.is_running && common >= self.last_message_end.min(self.len())
    }

    /// Time until which it is expected to be used again. The earliest is evicted first.
    pub(super) fn expiry(&self) -> Duration {
        match (self.is_superseded, self.was_continued || self.is_long()) {
            (true, _) => Duration::ZERO,
            (false, true) => self.used + CONVERSATION_LIFETIME,
            (false, false) => self.used,
        }
    }

    /// Whether a person would miss this cached row: it was used lately, or is the only copy of a long conversation.
    pub(super) fn is_protected(&self, now: Duration) -> bool {
        let lifetime = if self.is_chat { CHAT_PROTECTION } else { CONVERSATION_LIFETIME };
        let is_missed = now < self.used + lifetime || (self.is_long() && !self.is_on_disk);
        self.class != Class::Batch && !self.is_superseded && is_missed
    }

    /// Whether its first `len` tokens can be continued without a checkpoint.
    pub(super) fn can_truncate(&self, len: u32) -> bool {
        if self.is_running && !self.cost.is_truncatable(self.slot.capacity) {
            // A step may be changing its states and rings.
            return false;
        }
        let has_state = self.cost.state == 0 || (self.has_valid_state && len == self.len());
        let window = self.cost.window;
        has_state && window.is_none_or(|window| len.saturating_sub(window.tokens) >= self.ring_start)
    }

    /// The longest prefix of at most `len` tokens that a sequence can continue.
    pub(super) fn reusable(&self, len: u32) -> u32 {
        if self.can_truncate(len) {
            return len;
        }
        let mut positions = self.checkpoints.iter().map(|checkpoint| checkpoint.position);
        positions.rfind(|position| *position <= len).unwrap_or(0)
    }

    /// Records a write of `len` tokens after its own, which replace the oldest ones of rings.
    pub(super) fn note_write(&mut self, len: u32) {
        if let Some(window) = self.cost.window {
            let padded = if len > 1 { len.next_multiple_of(MAX_PADDING) } else { len };
            let reached = (self.len() + padded).min(self.slot.capacity);
            self.ring_start = self.ring_start.max(reached.saturating_sub(window.room));
        }
    }

    /// Records that the checkpoint at `position` was written into it.
    pub(super) fn note_restore(&mut self, position: u32) {
        self.has_valid_state = true;
        let window = self.cost.window;
        self.ring_start = window.map_or(0, |window| position.saturating_sub(window.tokens));
    }
}

pub(super) fn serves(checkpoint: u32, position: u32) -> bool {
    (checkpoint..=checkpoint + MIN_CHECKPOINT_DISTANCE).contains(&position)
}

/// Number of leading tokens that are equal.
pub(crate) fn common_prefix(a: &[u32], b: &[u32]) -> u32 {
    a.iter().zip(b).take_while(|(a, b)| a == b).count() as u32
}
