//! The scheduler's state for each sequence: its tokens, its phase and its place in the queue.

use std::time::Duration;

use pomona_common::{Class, ModelName, QueueClaim};

use crate::caching::Caching;
use crate::image_span::split_by;
use crate::kv_cache::Cut;
use crate::kv_pool::RowId;
use crate::lookup::Lookup;
use crate::row_cost::RowCost;

/// Identifies a sequence. Chosen by the caller, and never reused within one engine.
pub type SequenceId = u64;

/// A sequence to be scheduled.
#[derive(Debug, Clone, PartialEq)]
pub struct NewSequence {
    pub id: SequenceId,
    pub model: ModelName,
    pub class: Class,
    /// Whether the request specified no priority class and so defaulted to interactive, as most agents' requests do. In
    /// the batch class, whether it is a list that gets the share of background work.
    pub is_unmarked: bool,
    /// The prompt, followed by any output that was already generated on another node.
    pub tokens: Vec<u32>,
    /// Maximum number of tokens to generate.
    pub max_new: u32,
    /// Whether the sequence failed over from a lost node, so that its client already has part of the output. Such a
    /// sequence is queued first in its class, and is exempt from the usual queue timeout.
    pub begun: bool,
    pub claim: QueueClaim,
    pub caching: Caching,
}

/// Batch requests with a mostly cached prompt are queued as if they had arrived this much earlier, because the cached
/// prefix might otherwise be evicted before they run, and no user waits for batch results. SGLang orders by the longest
/// cached prefix, without a bound (Zheng et al., "SGLang", 2024, section 3). In the simulator (`sim day`, 70 % load)
/// this completes 2 % more requests; a head start of one minute gains nothing.
const HEAD_START: Duration = Duration::from_mins(5);
/// Caps `HEAD_START` at the queue timeout divided by this number, so that overtaken requests do not time out.
const HEAD_START_DIVISOR: u32 = 4;
/// Minimum number of cached prompt tokens for a batch request to get `HEAD_START` in the queue.
const HEAD_START_MIN_TOKENS: u32 = 256;
/// Queue key of sequences that resume their generation. It sorts before all arrival times.
pub(crate) const RESUMED_QUEUE_KEY: Duration = Duration::ZERO;
const MIN_ARRIVAL_QUEUE_KEY: Duration = Duration::from_nanos(1);
/// Number of output tokens for which KV memory is reserved at admission. A sequence that fills its KV buffer (row) is
/// moved to a larger buffer.
pub(crate) const RESERVE_AHEAD_TOKENS: u32 = 1024;

impl NewSequence {
    pub(crate) fn is_editors(&self) -> bool {
        is_editors(self.class, self.is_unmarked, &self.caching)
    }

    /// Computes the sort key in the queue for a sequence that arrives `now`. Within a priority class, the lowest key is
    /// admitted first. `wait` is the class's queue timeout, and `cached` is the number of prompt tokens in the prefix
    /// cache.
    pub(crate) fn queue_key(&self, now: Duration, wait: Duration, cached: u32) -> Duration {
        let is_mostly_cached = cached >= HEAD_START_MIN_TOKENS && 2 * cached as usize >= self.tokens.len();
        let head_start = HEAD_START.min(wait / HEAD_START_DIVISOR);
        match self.class {
            _ if self.begun => RESUMED_QUEUE_KEY,
            Class::Batch if is_mostly_cached => now.saturating_sub(head_start).max(MIN_ARRIVAL_QUEUE_KEY),
            _ => now.max(MIN_ARRIVAL_QUEUE_KEY),
        }
    }
}

fn is_editors(class: Class, is_unmarked: bool, caching: &Caching) -> bool {
    class == Class::Interactive && !is_unmarked && !caching.is_one_off()
}

/// The phase of a sequence's life cycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Queued, without a slot.
    Waiting,
    /// Admitted, and prefilling the prompt (and any output generated before a preemption).
    Prefill {
        /// Tokens in the KV cache.
        done: u32,
    },
    /// Admitted, and generating one token per step.
    Decode,
}

/// The extra state of a pipeline stage: a sequence that prefills only a range of layers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stage {
    /// KV cost of the stage's layers.
    pub(crate) cost: RowCost,
    /// Token position up to which the engine currently allows this stage to prefill.
    pub(crate) limit: u32,
}

/// A prefix that a waiting sequence will copy from a running one, its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AwaitedPrefix {
    pub(crate) source: SequenceId,
    /// Tokens that the waiting sequence would find in the cache without the wait.
    pub(crate) start: u32,
    pub(crate) end: u32,
}

#[derive(Debug, Clone)]
pub(crate) struct Sequence {
    pub(crate) model: ModelName,
    pub(crate) class: Class,
    pub(crate) is_unmarked: bool,
    pub(crate) claim: QueueClaim,
    /// The known tokens: the prompt, and the output so far.
    pub(crate) tokens: Vec<u32>,
    /// Number of tokens that the sequence arrived with.
    pub(crate) prompt_len: u32,
    pub(crate) caching: Caching,
    /// The sequence's KV row, while it runs.
    pub(crate) row: Option<RowId>,
    /// Whether the sequence's KV enters the prefix cache when it ends.
    pub(crate) keeps_row: bool,
    /// Whether the last token is already being processed, in a decode step that the engine queued on the device before
    /// the previous step had finished.
    pub(crate) is_ahead: bool,
    /// Whether the engine is restoring the sequence's KV from disk or from another node.
    pub(crate) is_restoring: bool,
    /// Whether the sequence is queued for lack of KV memory.
    pub(crate) is_blocked: bool,
    /// Whether memory that this sequence was waiting for has been given to another client, for fairness. This may
    /// happen only once per sequence, to prevent starvation.
    pub(crate) has_yielded_memory: bool,
    /// The earlier sequence, blocked on memory, that this sequence was admitted ahead of.
    pub(crate) overtook: Option<SequenceId>,
    /// The prefix for which the sequence has last stayed in the queue.
    pub(crate) awaited: Option<AwaitedPrefix>,
    /// Number of tokens that the sequence may still generate.
    pub(crate) left: u32,
    pub(crate) phase: Phase,
    /// Lower keys are admitted first; see [`Sequence::requeue`].
    pub(crate) queue_key: Duration,
    pub(crate) arrived: Duration,
    /// Time at which the sequence last entered the queue.
    pub(crate) queued: Duration,
    /// Time at which the sequence times out if it is still queued.
    pub(crate) expires: Duration,
    /// Serial number of the sequence's latest admission; 0 before the first.
    pub(crate) admitted: u64,
    /// Number of tokens of other long prompts that were prefilled while this sequence was admitted but not scheduled.
    /// Used for ageing, so that shorter prompts cannot starve this sequence.
    pub(crate) passed: u32,
    /// Token positions at which a prefill chunk has to end, so that the model's recurrent states and sliding windows
    /// can be checkpointed there.
    pub(crate) cuts: Vec<Cut>,
    /// Index of the first image that is not encoded yet.
    pub(crate) ready_images: usize,
    /// Bytes that the vision tower needs at the sequence's next admission.
    pub(crate) reserve: u64,
    /// Bytes that were set aside for the vision tower at the sequence's current admission.
    pub(crate) promised_reserve: u64,
    /// N-gram index for drafting, built at the first step that may speculate.
    pub(crate) lookup: Option<Lookup>,
    pub(crate) stage: Option<Stage>,
}

impl Sequence {
    /// Creates a sequence that enters the queue `now`. The prompt must be shorter than the model's `context` length.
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
            awaited: None,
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

    /// Requeues a preempted sequence ahead of all new arrivals, including arrivals that get `HEAD_START`.
    pub(crate) fn requeue(&mut self, now: Duration) {
        self.phase = Phase::Waiting;
        self.queued = now;
        // The queue timeout applies only to the wait for the first admission.
        self.expires = now + self.class.max_wait();
        let before_others = self.arrived.saturating_sub(HEAD_START).max(MIN_ARRIVAL_QUEUE_KEY);
        self.queue_key = self.queue_key.min(before_others);
    }

    /// Requeues the sequence at the very front, so that it can be admitted again with a different KV row.
    pub(crate) fn requeue_first(&mut self, now: Duration) {
        self.requeue(now);
        self.queue_key = RESUMED_QUEUE_KEY;
    }

    /// Number of tokens that the sequence's KV row must have room for.
    pub(crate) fn need(&self) -> u32 {
        self.known() + self.left.min(RESERVE_AHEAD_TOKENS)
    }

    /// Number of prefilled tokens; `None` outside the prefill phase.
    pub(crate) fn prefilled(&self) -> Option<u32> {
        match self.phase {
            Phase::Prefill { done } => Some(done),
            Phase::Waiting | Phase::Decode => None,
        }
    }

    /// Rank among long prompts, the lowest first: the tokens left, less those that other prompts have prefilled
    /// meanwhile.
    pub(crate) fn prompt_rank(&self, done: u32) -> u32 {
        (self.known() - done).saturating_sub(self.passed)
    }

    /// Maximum number of tokens that the next chunk may prefill when `done` tokens are already prefilled. The chunk
    /// must stop at the next checkpoint position, or at the end of the prompt.
    pub(crate) fn readable(&self, done: u32) -> u32 {
        let cuts = self.cuts.iter().map(|cut| cut.position);
        cuts.filter(|cut| *cut > done).fold(self.known(), u32::min) - done
    }

    /// Number of tokens that can be prefilled now, when `done` tokens are already prefilled. Prefill must stop at the
    /// first image that is not encoded yet, or at a pipeline stage's `limit`.
    pub(crate) fn ready_tokens(&self, done: u32) -> u32 {
        if let Some(stage) = self.stage {
            return stage.limit.min(self.known()).saturating_sub(done);
        }
        let mut missing = self.caching.images.iter().skip(self.ready_images);
        let awaited = missing.find(|image| image.end > done);
        awaited.map_or(self.known(), |image| image.start).saturating_sub(done)
    }

    /// Whether the sequence is admitted, and has images left to prefill.
    pub(crate) fn has_images_left(&self) -> bool {
        let last = self.prefilled().zip(self.caching.images.last());
        last.is_some_and(|(done, image)| done < image.end)
    }

    /// Whether the prefill cannot advance: it is waiting for KV to be restored, for an image to be encoded, or for a
    /// pipeline stage's `limit` to be raised.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_restoring || self.prefilled().is_some_and(|done| self.ready_tokens(done) == 0)
    }

    /// Adjusts the length of a chunk that starts at position `done`, so that the chunk does not split an image. The
    /// chunk is cut short before the image, or is extended if it starts with the image.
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
