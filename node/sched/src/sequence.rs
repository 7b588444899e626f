//! One sequence as the scheduler sees it.

use std::time::Duration;

use pomona_common::{Class, ModelName, QueueClaim};

use crate::caching::Caching;
use crate::image_span::split_by;
use crate::kv_cache::Cut;
use crate::kv_pool::RowId;
use crate::lookup::Lookup;
use crate::row_cost::RowCost;

/// Number of a sequence, chosen by the caller, never reused within one engine.
pub type SequenceId = u64;

/// A sequence to be scheduled. Times are since an origin of the caller's choice, monotonic.
#[derive(Debug, Clone, PartialEq)]
pub struct NewSequence {
    pub id: SequenceId,
    pub model: ModelName,
    pub class: Class,
    /// Whether its class is only the default, as that of most agents.
    pub is_unmarked: bool,
    /// The prompt, with the part of the answer that was made elsewhere.
    pub tokens: Vec<u32>,
    /// Tokens it may add.
    pub max_new: u32,
    /// Whether it was started on another node that was lost, so that its client has part of the answer. It goes first
    /// in its class, and may wait for as long as a request may take.
    pub begun: bool,
    pub claim: QueueClaim,
    pub caching: Caching,
}

/// Head start in the queue for batch requests with a mostly cached prompt: no user waits for them, and the cached part
/// may be evicted before their turn. SGLang orders by the longest cached prefix, without a bound (Zheng et al.,
/// "SGLang", 2024, section 3). In the simulated day (`sim day`, 70 %) this gives 2 % more answers; a head start of a
/// minute gives none.
const HEAD_START: Duration = Duration::from_secs(300);
/// Divisor of the longest queue wait that bounds the head start, so that overtaken requests do not time out.
const HEAD_START_DIVISOR: u32 = 4;
/// Least number of cached tokens for a head start.
const HEAD_START_MIN_TOKENS: u32 = 256;
/// Queue key of sequences that continue an answer: it sorts before all arrival times.
pub(crate) const RESUMED_QUEUE_KEY: Duration = Duration::ZERO;
const MIN_ARRIVAL_QUEUE_KEY: Duration = Duration::from_nanos(1);
/// Tokens of an answer for which a row is reserved. An answer that fills its row gets a larger one.
pub(crate) const RESERVE_AHEAD_TOKENS: u32 = 1024;

impl NewSequence {
    pub(crate) fn is_editors(&self) -> bool {
        is_editors(self.class, self.is_unmarked, &self.caching)
    }

    /// Queue key of a sequence that arrives `now`: the lowest one of a class goes first. `wait` is the longest queue
    /// wait of the class; `cached` tokens of its prompt are in the prefix cache.
    pub(crate) fn queue_key(&self, now: Duration, wait: Duration, cached: u32) -> Duration {
        let is_mostly_kept = cached >= HEAD_START_MIN_TOKENS && 2 * cached as usize >= self.tokens.len();
        let head_start = HEAD_START.min(wait / HEAD_START_DIVISOR);
        match self.class {
            _ if self.begun => RESUMED_QUEUE_KEY,
            Class::Batch if is_mostly_kept => now.saturating_sub(head_start).max(MIN_ARRIVAL_QUEUE_KEY),
            _ => now.max(MIN_ARRIVAL_QUEUE_KEY),
        }
    }
}

fn is_editors(class: Class, is_unmarked: bool, caching: &Caching) -> bool {
    class == Class::Interactive && !is_unmarked && !caching.is_one_off()
}

/// Where a sequence is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Not in a slot.
    Waiting,
    /// In a slot; this many tokens of its text are in the KV cache, the next ones are known.
    Prefill {
        /// Tokens in the KV cache.
        done: u32,
    },
    /// In a slot; each step adds one token.
    Decode,
}

/// What sets a sequence apart that computes only a range of layers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stage {
    /// Of those layers.
    pub(crate) cost: RowCost,
    /// Position beyond which no step goes.
    pub(crate) limit: u32,
}

#[derive(Debug, Clone)]
pub(crate) struct Sequence {
    pub(crate) model: ModelName,
    pub(crate) class: Class,
    pub(crate) is_unmarked: bool,
    pub(crate) claim: QueueClaim,
    /// Known tokens: the prompt, and what was emitted so far.
    pub(crate) tokens: Vec<u32>,
    /// Number of tokens that it arrived with.
    pub(crate) prompt_len: u32,
    pub(crate) caching: Caching,
    /// Its KV row, while it runs.
    pub(crate) row: Option<RowId>,
    /// Whether its row is cached when it ends.
    pub(crate) keeps_row: bool,
    /// Whether the engine has fed its last known token already, in a step that was queued ahead.
    pub(crate) is_ahead: bool,
    /// Whether the engine is filling its row from disk or from another node.
    pub(crate) is_restoring: bool,
    /// Whether it waits for memory.
    pub(crate) is_blocked: bool,
    /// Whether another caller has taken the memory that it waited for. A second time could starve it.
    pub(crate) has_yielded_memory: bool,
    /// The sequence that waited for memory when this one was admitted.
    pub(crate) overtook: Option<SequenceId>,
    /// Tokens it may still add.
    pub(crate) left: u32,
    pub(crate) phase: Phase,
    /// Lower keys are admitted first; see [`Sequence::requeue`].
    pub(crate) queue_key: Duration,
    pub(crate) arrived: Duration,
    /// Time at which it last entered the queue.
    pub(crate) queued: Duration,
    /// Time at which it ends if it still waits.
    pub(crate) expires: Duration,
    /// Order of admission, the larger the later.
    pub(crate) admitted: u64,
    /// Tokens of other long prompts that were read while this one waited in its slot.
    pub(crate) passed: u32,
    /// Positions at which a step has to end.
    pub(crate) cuts: Vec<Cut>,
    /// Index of its first image that lacks features.
    pub(crate) ready_images: usize,
    /// Bytes that the vision tower needs beside its next row.
    pub(crate) reserve: u64,
    /// Bytes that its current row was admitted beside, for the vision tower.
    pub(crate) promised_reserve: u64,
    /// Index of its tokens, from the first step that may have drafts.
    pub(crate) lookup: Option<Lookup>,
    pub(crate) stage: Option<Stage>,
}

impl Sequence {
    /// A sequence that enters the queue `now`. Its tokens are fewer than the `context` of its model.
    pub(crate) fn waiting(
        new: NewSequence,
        context: u32,
        queue_key: Duration,
        now: Duration,
        longest_wait: Duration,
    ) -> Self {
        let tokens = new.tokens.len() as u32;
        Self {
            model: new.model,
            class: new.class,
            is_unmarked: new.is_unmarked,
            claim: new.claim,
            tokens: new.tokens,
            prompt_len: tokens,
            caching: new.caching,
            row: None,
            keeps_row: false,
            is_ahead: false,
            is_restoring: false,
            is_blocked: false,
            has_yielded_memory: false,
            overtook: None,
            left: new.max_new.min(context - tokens),
            phase: Phase::Waiting,
            queue_key,
            arrived: now,
            queued: now,
            expires: now + longest_wait,
            admitted: 0,
            passed: 0,
            cuts: Vec::new(),
            ready_images: 0,
            reserve: 0,
            promised_reserve: 0,
            lookup: None,
            stage: None,
        }
    }

    pub(crate) fn known(&self) -> u32 {
        self.tokens.len() as u32
    }

    /// Returns a preempted sequence to the queue, before new arrivals, cached or not.
    pub(crate) fn requeue(&mut self, now: Duration) {
        self.phase = Phase::Waiting;
        self.queued = now;
        // The queue timeout covers the wait for the first slot only.
        self.expires = now + self.class.max_wait();
        let before_others = self.arrived.saturating_sub(HEAD_START).max(MIN_ARRIVAL_QUEUE_KEY);
        self.queue_key = self.queue_key.min(before_others);
    }

    /// Returns a sequence that needs another KV row to the queue, before all others.
    pub(crate) fn requeue_first(&mut self, now: Duration) {
        self.requeue(now);
        self.queue_key = RESUMED_QUEUE_KEY;
    }

    /// Tokens its KV row must hold.
    pub(crate) fn need(&self) -> u32 {
        self.known() + self.left.min(RESERVE_AHEAD_TOKENS)
    }

    /// Tokens in the KV cache while it prefills.
    pub(crate) fn prefilled(&self) -> Option<u32> {
        match self.phase {
            Phase::Prefill { done } => Some(done),
            Phase::Waiting | Phase::Decode => None,
        }
    }

    /// Known tokens that one step may read after the first `done`.
    pub(crate) fn readable(&self, done: u32) -> u32 {
        let cuts = self.cuts.iter().map(|cut| cut.position);
        cuts.filter(|cut| *cut > done).fold(self.known(), u32::min) - done
    }

    /// Known tokens after the first `done` that precede an image without features, or the limit of a stage.
    pub(crate) fn ready_tokens(&self, done: u32) -> u32 {
        if let Some(stage) = self.stage {
            return stage.limit.min(self.known()).saturating_sub(done);
        }
        let mut missing = self.caching.images.iter().skip(self.ready_images);
        let awaited = missing.find(|image| image.end > done);
        awaited.map_or(self.known(), |image| image.start).saturating_sub(done)
    }

    /// Whether it is in a slot, and has images to prefill.
    pub(crate) fn has_images_left(&self) -> bool {
        let last = self.prefilled().zip(self.caching.images.last());
        last.is_some_and(|(done, image)| done < image.end)
    }

    /// Whether its prefill waits for a restore, for the features of an image or at the limit of a stage.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_restoring || self.prefilled().is_some_and(|done| self.ready_tokens(done) == 0)
    }

    /// Length of a step that has room for `len` tokens after `done`. It ends before an image that it would split, unless
    /// it begins with that image.
    pub(crate) fn step_len(&self, done: u32, len: u32) -> u32 {
        match split_by(&self.caching.images, done + len) {
            None => len,
            Some(image) if image.start > done => image.start - done,
            Some(image) => image.unsplit_end - done,
        }
    }

    pub(crate) fn is_editors(&self) -> bool {
        is_editors(self.class, self.is_unmarked, &self.caching)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.phase != Phase::Waiting
    }
}
