//! Tracks a KV row, the KV buffer of a sequence: its tokens, and the lengths to which it can be rolled back.
//!
//! A row is *running* while its sequence runs, and is then *cached* for prefix reuse. Recurrent (Mamba-style) states
//! and sliding windows cannot simply be truncated, so rolling them back needs a *checkpoint*: a snapshot of both at one
//! token position. A *turn* is one request of a conversation.

use std::time::Duration;

pub(crate) use pomona_common::request::common_prefix;
use pomona_common::{CacheScope, Class, ModelName, RequestId};

use super::{MAX_SHARED_CAPACITY, RowSize};
use crate::kv_pool::{CheckpointId, KvSlot, SlabId};
use crate::row_cost::RowCost;

/// The reason why a checkpoint was taken. Checkpoints of a lower rank are dropped first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// Taken at a fixed token interval, near the end of a long question, or at the end of a message in an earlier turn.
    Periodic,
    /// Taken at the end of a prefix that another conversation shares.
    Branch,
    /// Taken at the end of a chat message in the latest prompt.
    Boundary,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Checkpoint {
    pub(super) id: CheckpointId,
    pub(super) position: u32,
    pub(super) rank: Rank,
}

/// No new checkpoint is taken within this many tokens after an existing checkpoint. Recomputing so few tokens is
/// cheaper than storing a second snapshot.
const MIN_CHECKPOINT_DISTANCE: u32 = 32;
/// The engine may pad a prefill chunk to a multiple of this many tokens.
const MAX_PADDING: u32 = 64;
/// Time for which a cached row stays unexpired after its last use, if the row is long or its conversation has had a
/// follow-up turn. This keeps an editor's code completions, which arrive every second, from evicting a conversation
/// while the user reads the answer.
pub(crate) const CONVERSATION_LIFETIME: Duration = Duration::from_mins(10);
/// Time after its last use for which a cached chat is protected from eviction by batch sequences beyond
/// `GUARANTEED_BATCH_SLOTS`. A long chat that is not on disk stays protected afterwards. Without a time limit, the
/// day's chats would hold the memory all night and keep batch jobs from running more sequences.
const CHAT_PROTECTION: Duration = Duration::from_hours(1);

#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) model: ModelName,
    pub(super) cost: RowCost,
    pub(super) scope: CacheScope,
    pub(super) slot: KvSlot,
    /// The tokens whose KV the row holds.
    pub(super) tokens: Vec<u32>,
    /// Earliest token position whose KV has not yet been overwritten in the ring buffers of sliding-window layers.
    pub(super) ring_start: u32,
    /// Whether the recurrent states correspond exactly to the end of `tokens`.
    pub(super) has_valid_state: bool,
    /// Snapshots of recurrent states and sliding windows, by ascending position.
    pub(super) checkpoints: Vec<Checkpoint>,
    /// Priority class of the sequence that uses this row, or that used it last.
    pub(super) class: Class,
    pub(super) is_editors: bool,
    /// The client's request of that sequence.
    pub(super) request: Option<RequestId>,
    /// Whether that sequence is a prewarming, for which nothing is evicted.
    pub(super) is_prewarm: bool,
    /// Whether the row's prompt consists of chat messages.
    pub(super) is_chat: bool,
    pub(super) is_running: bool,
    /// Whether the row is in a [group](SlabId::Group) slab and its sequence has begun to decode. Other decoding rows
    /// may then move into the same slab.
    pub(super) is_decoding: bool,
    /// Token position where the last message of this row's prompt ends, before the generated reply. A new prompt that
    /// matches up to here counts as the conversation's next turn, and may overwrite the rest of the row.
    pub(super) last_message_end: u32,
    /// Token position where the last user message of this row's prompt ends. A new prompt that matches up to here
    /// probably belongs to the same conversation.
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

    pub(super) fn is_in_scope(&self, model: &ModelName, scope: CacheScope) -> bool {
        self.scope == scope && self.model == *model
    }

    /// Whether a prompt that shares `common` leading tokens with this row is its conversation's next turn.
    pub(super) fn is_continued_by(&self, common: u32) -> bool {
        !self.is_running && common >= self.last_message_end.min(self.len())
    }

    /// Time until which this cached row is likely to be reused. The row with the earliest expiry is evicted first.
    pub(super) fn expiry(&self) -> Duration {
        match (self.is_superseded, self.was_continued || self.is_long()) {
            (true, _) => Duration::ZERO,
            (false, true) => self.used + CONVERSATION_LIFETIME,
            (false, false) => self.used,
        }
    }

    /// Whether this cached row holds a user's recent conversation that has no copy on disk.
    pub(super) fn is_in_use(&self, now: Duration) -> bool {
        let is_conversation = self.is_chat || self.was_continued || self.is_long();
        let is_recent = now < self.used + CONVERSATION_LIFETIME;
        self.class != Class::Batch && !self.is_superseded && is_conversation && is_recent && !self.is_on_disk
    }

    /// Whether this cached row is a user's, and was used recently or holds the only copy of a long conversation. Every
    /// row that is [in use](Self::is_in_use) is protected.
    pub(super) fn is_protected(&self, now: Duration) -> bool {
        let lifetime = if self.is_chat { CHAT_PROTECTION } else { CONVERSATION_LIFETIME };
        let is_missed = now < self.used + lifetime || (self.is_long() && !self.is_on_disk);
        self.class != Class::Batch && !self.is_superseded && is_missed
    }

    /// Whether a sequence can resume from the row's first `len` tokens without restoring a checkpoint.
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

pub(crate) fn serves(checkpoint: u32, position: u32) -> bool {
    (checkpoint..=checkpoint + MIN_CHECKPOINT_DISTANCE).contains(&position)
}
