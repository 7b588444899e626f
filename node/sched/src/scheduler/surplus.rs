//! Fills steps with *surplus* answers and *overflow* requests, which take only what no other request needs.
//!
//! | kind | rule |
//! |---|---|
//! | surplus: a request's answers beyond `GUARANTEED_CHOICES` | queue last, wait for other prompts, and yield slot and memory |
//! | those, and overflow: unmarked requests beyond `GUARANTEED_UNMARKED_SLOTS` | enter only if no conversation loses its cache |

use pomona_common::policy::knobs::GUARANTEED_UNMARKED_SLOTS;
use pomona_common::{Class, QueueClaim, limits};

use super::Scheduler;
use super::batch_room::checkpoint_bytes;
use super::slots::{self, SlotClass};
use crate::kv_cache::{MIN_STATE_TOKENS, RowSize, Spared};
use crate::sequence::{RESUMED_QUEUE_KEY, Sequence, SequenceId};
use crate::tier::MAX_SHARED_PREFILL_TOKENS;

/// The waiting sequences of a class in admission order, with new surplus answers last.
pub(super) fn queue(scheduler: &Scheduler, class: Class) -> Vec<SequenceId> {
    let mut queue = slots::queue(scheduler, class);
    queue.sort_by_cached_key(|id| {
        let sequence = &scheduler.sequences[id];
        sequence.queue_key != RESUMED_QUEUE_KEY && is_surplus_answer(scheduler, *id, sequence.claim)
    });
    queue
}

/// Whether an answer has its request's guaranteed ones before it. Ids ascend in the order of arrival.
pub(super) fn is_surplus_answer(scheduler: &Scheduler, id: SequenceId, claim: QueueClaim) -> bool {
    let mut earlier =
        scheduler.sequences.range(..id).filter(|(_, other)| other.claim.request == claim.request);
    claim.is_later_answer && earlier.nth(limits::GUARANTEED_CHOICES - 1).is_some()
}

/// The running surplus answers of a class, in the order of their arrival.
pub(super) fn running_answers(scheduler: &Scheduler, class: Class) -> Vec<SequenceId> {
    let of_class = scheduler.running().filter(|(_, sequence)| sequence.class == class);
    of_class
        .filter(|(id, sequence)| is_surplus_answer(scheduler, **id, sequence.claim))
        .map(|(id, _)| *id)
        .collect()
}

/// Whether so much is left of the running prompts that a surplus answer should stay queued. In the queue, its prompt takes no
/// time from a request that arrives later.
pub(super) fn has_prompts_ahead(scheduler: &Scheduler, class: Class) -> bool {
    let of_class = scheduler.running().map(|(_, other)| other).filter(|other| other.class == class);
    let left = of_class.filter_map(|other| Some(other.known() - other.prefilled()?));
    left.sum::<u32>() >= MAX_SHARED_PREFILL_TOKENS
}

/// Whether a waiting sequence is surplus or overflow, and its row of `size` would evict a conversation.
pub(super) fn would_evict(scheduler: &Scheduler, id: SequenceId, size: RowSize) -> bool {
    let sequence = &scheduler.sequences[&id];
    let is_unmarked = |sequence: &Sequence| SlotClass::of_sequence(sequence) == SlotClass::Unmarked;
    let mut unmarked = scheduler
        .running()
        .filter(|(id, other)| is_unmarked(other) && !is_surplus_answer(scheduler, **id, other.claim));

    let is_overflow = is_unmarked(sequence) && unmarked.nth(GUARANTEED_UNMARKED_SLOTS as usize - 1).is_some();
    (is_overflow || is_surplus_answer(scheduler, id, sequence.claim))
        && shortfall(scheduler, sequence, size) > 0
}

/// Selects surplus answers for preemption, until a row of `size` fits without evicting a conversation. Moves them from
/// the end of `candidates` to `victims`.
pub(super) fn take_victims(
    scheduler: &Scheduler,
    (sequence, size): (&Sequence, RowSize),
    candidates: &mut Vec<SequenceId>,
    victims: &mut Vec<SequenceId>,
) {
    if candidates.is_empty() {
        return;
    }
    let missing = shortfall(scheduler, sequence, size);
    while victims.iter().map(|victim| scheduler.row_bytes(*victim)).sum::<u64>() < missing
        && let Some(victim) = candidates.pop()
    {
        victims.push(victim);
    }
}

/// Bytes that a new row of `size` would take from cached conversations, with the checkpoints of all prompts.
fn shortfall(scheduler: &Scheduler, sequence: &Sequence, size: RowSize) -> u64 {
    let (cache, now) = (&scheduler.cache, scheduler.now);
    if !cache.has_cached(Spared::Warm, now) {
        return 0;
    }

    let prefilling = scheduler.running().map(|(_, other)| other).filter(|other| other.prefilled().is_some());
    let with_checkpoints = prefilling.chain([sequence]).filter(|prompt| prompt.known() >= MIN_STATE_TOKENS);
    let promised: u64 = with_checkpoints.map(|prompt| checkpoint_bytes(scheduler, prompt)).sum();
    let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
    cache.shortfall(Spared::Warm, prompt, size.bytes + size.copy_bytes() + promised, now)
}
