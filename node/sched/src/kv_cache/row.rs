//! Tracks a KV row, the KV buffer of a sequence: its tokens, and the lengths to which it can be rolled back.

use std::time::Duration;

use pomona_common::{Class, ModelName};

use super::{MAX_SHARED_CAPACITY, RowSize};
use crate::kv_pool::{CheckpointId, KvSlot, SlabId};
use crate::row_cost::RowCost;

/// The reason for a checkpoint, the least valuable first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// A periodic checkpoint, or one at a message boundary of an earlier turn.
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

/// A checkpoint stands in for positions up to this many tokens after it, since recomputing them is cheaper than another
/// checkpoint.
const MIN_CHECKPOINT_DISTANCE: u32 = 32;
/// The engine may pad a prefill chunk to a multiple of this many tokens.
const MAX_PADDING: u32 = 64;
/// Extra cache lifetime of KV rows that are long or have had a follow-up turn. An editor's completions, one a second,
/// must not evict a conversation while its user reads the answer.
const CONVERSATION_LIFETIME: Duration = Duration::from_secs(600);
/// Time for which batch sequences in overflow slots may not evict a cached chat that is short or also on disk. Without
/// a limit, a day's chats would confine every nightly job to its guaranteed slots.
const CHAT_PROTECTION: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) model: ModelName,
    pub(super) cost: RowCost,
    pub(super) salt: u64,
    pub(super) slot: KvSlot,
    /// The tokens whose KV the row holds.
    pub(super) tokens: Vec<u32>,
    /// First position that is still in the ring buffers of sliding-window layers.
    pub(super) ring_start: u32,
    /// Whether the recurrent states correspond exactly to the end of `tokens`.
    pub(super) has_valid_state: bool,
    /// Snapshots of recurrent states and sliding windows, by ascending position.
    pub(super) checkpoints: Vec<Checkpoint>,
    /// Class of the row's current or last sequence.
    pub(super) class: Class,
    pub(super) is_editors: bool,
    /// Whether the row's prompt consists of chat messages.
    pub(super) is_chat: bool,
    pub(super) is_running: bool,
    /// Whether the row has begun to decode in a [group](SlabId::Group) slab, which other decoding rows may then join.
    pub(super) is_decoding: bool,
    /// End of the last message. A prompt that shares this many tokens is the conversation's next turn, so the rest of
    /// the row can be discarded.
    pub(super) last_message_end: u32,
    /// End of the last user message. A prompt that shares this many tokens probably belongs to the same conversation.
    pub(super) question_end: u32,
    pub(super) used: Duration,
    pub(super) was_continued: bool,
    /// Whether the conversation has continued in another row.
    pub(super) is_superseded: bool,
    /// Whether everything that the next turn needs from this row is saved on disk.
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

    /// Whether a prompt that shares `common` leading tokens with this row is its conversation's next turn.
    pub(super) fn is_continued_by(&self, common: u32) -> bool {
        !self.is_running && common >= self.last_message_end.min(self.len())
    }

    /// Time until which the row is expected to be reused. The row with the earliest expiry is evicted first.
    pub(super) fn expiry(&self) -> Duration {
        match (self.is_superseded, self.was_continued || self.is_long()) {
            (true, _) => Duration::ZERO,
            (false, true) => self.used + CONVERSATION_LIFETIME,
            (false, false) => self.used,
        }
    }

    /// Whether a user would miss this cached row: it was used recently, or is the only copy of a long conversation.
    pub(super) fn is_protected(&self, now: Duration) -> bool {
        let lifetime = if self.is_chat { CHAT_PROTECTION } else { CONVERSATION_LIFETIME };
        let is_missed = now < self.used + lifetime || (self.is_long() && !self.is_on_disk);
        self.class != Class::Batch && !self.is_superseded && is_missed
    }

    /// Whether the row can be resumed after its first `len` tokens without restoring a checkpoint.
    pub(super) fn can_truncate(&self, len: u32) -> bool {
        if self.is_running && !self.cost.is_truncatable(self.slot.capacity) {
            // A running step may be overwriting the row's recurrent states and sliding windows.
            return false;
        }
        let has_state = self.cost.state == 0 || (self.has_valid_state && len == self.len());
        let window = self.cost.window;
        has_state && window.is_none_or(|window| len.saturating_sub(window.tokens) >= self.ring_start)
    }

    /// Length of the longest prefix, up to `len` tokens, from which a sequence can resume.
    pub(super) fn reusable(&self, len: u32) -> u32 {
        if self.can_truncate(len) {
            return len;
        }
        let mut positions = self.checkpoints.iter().map(|checkpoint| checkpoint.position);
        positions.rfind(|position| *position <= len).unwrap_or(0)
    }

    /// Records that `len` tokens were appended, overwriting the oldest entries in the ring buffers of sliding windows.
    pub(super) fn note_write(&mut self, len: u32) {
        if let Some(window) = self.cost.window {
            let padded = if len > 1 { len.next_multiple_of(MAX_PADDING) } else { len };
            let reached = (self.len() + padded).min(self.slot.capacity);
            self.ring_start = self.ring_start.max(reached.saturating_sub(window.room));
        }
    }

    /// Records that the checkpoint at `position` was restored into the row.
    pub(super) fn note_restore(&mut self, position: u32) {
        self.has_valid_state = true;
        let window = self.cost.window;
        self.ring_start = window.map_or(0, |window| position.saturating_sub(window.tokens));
    }
}

pub(super) fn serves(checkpoint: u32, position: u32) -> bool {
    (checkpoint..=checkpoint + MIN_CHECKPOINT_DISTANCE).contains(&position)
}

/// Length of the common prefix of two token lists.
pub(crate) fn common_prefix(a: &[u32], b: &[u32]) -> u32 {
    a.iter().zip(b).take_while(|(a, b)| a == b).count() as u32
}
