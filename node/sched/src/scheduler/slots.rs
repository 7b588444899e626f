//! Counts the slots that are open to a sequence, and orders the queue for them.

use pomona_common::{BASE_BATCH_SLOTS, Class};

use super::Scheduler;
use crate::caching::Caching;
use crate::kv_cache::MAX_SHARED_CAPACITY;
use crate::sequence::{RESUMED_QUEUE_KEY, Sequence, SequenceId};

/// The slots that a sequence may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotClaim {
    /// All of the interactive class.
    Editor,
    /// The slots of unmarked requests, and half of those kept for editors. A search has this claim.
    Brief,
    /// The interactive slots that are not kept for editors.
    Unmarked,
    /// The slots of a less urgent class.
    Class(Class),
}

impl SlotClaim {
    pub(super) fn of(class: Class, is_unmarked: bool, caching: &Caching) -> Self {
        match class {
            Class::Interactive if is_unmarked => Self::Unmarked,
            Class::Interactive if caching.is_one_off() => Self::Brief,
            Class::Interactive => Self::Editor,
            Class::Background | Class::Batch => Self::Class(class),
        }
    }

    pub(super) fn of_sequence(sequence: &Sequence) -> Self {
        Self::of(sequence.class, sequence.is_unmarked, &sequence.caching)
    }

    pub(super) fn class(self) -> Class {
        match self {
            Self::Class(class) => class,
            Self::Editor | Self::Brief | Self::Unmarked => Class::Interactive,
        }
    }
}

fn running(scheduler: &Scheduler, class: Class) -> u32 {
    scheduler.sequence_counts(Some(class), None).running
}

/// Slots for editors that are unused, and closed to a claim.
fn kept_for_editors(scheduler: &Scheduler, claim: SlotClaim) -> u32 {
    let kept = match claim {
        SlotClaim::Editor | SlotClaim::Class(Class::Batch) => return 0,
        SlotClaim::Brief => scheduler.knobs.editor_slots().div_ceil(2),
        SlotClaim::Unmarked | SlotClaim::Class(_) => scheduler.knobs.editor_slots(),
    };
    kept.saturating_sub(scheduler.running().filter(|(_, sequence)| sequence.is_editors()).count() as u32)
}

/// Slots that the limit of its class leaves to a claim.
pub(super) fn left_in_class(scheduler: &Scheduler, claim: SlotClaim) -> u32 {
    let class = claim.class();
    let kept = if class == Class::Interactive { kept_for_editors(scheduler, claim) } else { 0 };
    scheduler.paced_knobs().class(class).max_slots.saturating_sub(running(scheduler, class) + kept)
}

/// Slots of the engine that are open to a claim once so many batch sequences are preempted.
pub(super) fn free_slots(scheduler: &Scheduler, claim: SlotClaim, preempted: u32) -> u32 {
    let paced = scheduler.paced_knobs();
    let reserved = |class: Class| match class == claim.class() {
        true => 0,
        false => paced.class(class).reserved_slots.saturating_sub(running(scheduler, class)),
    };
    let for_interactive = reserved(Class::Interactive).max(kept_for_editors(scheduler, claim));

    let closed = for_interactive + reserved(Class::Background) + reserved(Class::Batch);
    (scheduler.knobs.total_slots + preempted).saturating_sub(scheduler.running().count() as u32 + closed)
}

/// Number of new sequences with a claim that would find a slot.
pub(super) fn slots_left(scheduler: &Scheduler, claim: SlotClaim) -> u32 {
    if scheduler.knobs.class(claim.class()).is_paused() {
        return 0;
    }

    let preempted = if claim.class() == Class::Batch { 0 } else { running(scheduler, Class::Batch) };
    left_in_class(scheduler, claim).min(free_slots(scheduler, claim, preempted))
}

/// Whether the next batch sequence would be one beyond the base slots.
pub(super) fn are_base_slots_taken(scheduler: &Scheduler) -> bool {
    running(scheduler, Class::Batch) >= BASE_BATCH_SLOTS
}

/// The waiting sequences of a class in the order of their admission: resumed ones, then editors, then the rest. A long
/// prompt that waits for memory keeps its place among editors, which could otherwise starve it.
pub(super) fn queue(scheduler: &Scheduler, class: Class) -> Vec<SequenceId> {
    let mut queue = Vec::from_iter(scheduler.waiting[class].iter().map(|(_, id)| *id));
    if class == Class::Interactive {
        queue.sort_by_cached_key(|id| {
            let sequence = &scheduler.sequences[id];
            let claims_memory = sequence.is_blocked && sequence.known() > MAX_SHARED_CAPACITY;
            (sequence.queue_key != RESUMED_QUEUE_KEY, !(sequence.is_editors() || claims_memory))
        });
    }
    queue
}
