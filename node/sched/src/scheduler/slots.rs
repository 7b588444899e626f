//! Counts the slots that a sequence may take, and orders the admission queue. A *slot* is room for one running
//! sequence.
//!
//! The priority classes are interactive, background and batch. Some interactive slots are *reserved* for *editor*
//! requests: those that a client explicitly marked as interactive, such as code completions. The batch class has
//! `GUARANTEED_BATCH_SLOTS` slots, and further *overflow* slots only when the machine has spare capacity. More
//! urgent classes can preempt batch sequences in either kind of slot.

use pomona_common::Class;

use super::Scheduler;
use crate::caching::Caching;
use crate::kv_cache::MAX_SHARED_CAPACITY;
use crate::sequence::{RESUMED_QUEUE_KEY, Sequence, SequenceId};

/// The set of slots that a sequence may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotClass {
    /// An editor's request may take any interactive slot.
    Editor,
    /// An interactive request outside any conversation, such as the embedding of a search query. May take the
    /// unreserved interactive slots, and half of those reserved for editors.
    OneOff,
    /// A request that names no class may take the interactive slots that are not reserved for editors.
    Unmarked,
    /// A background or batch request takes the slots of its own class.
    LessUrgent(Class),
}

impl SlotClass {
    pub(super) fn of(class: Class, is_unmarked: bool, caching: &Caching) -> Self {
        match class {
            Class::Interactive if is_unmarked => Self::Unmarked,
            Class::Interactive if caching.is_one_off() => Self::OneOff,
            Class::Interactive => Self::Editor,
            Class::Background | Class::Batch => Self::LessUrgent(class),
        }
    }

    pub(super) fn of_sequence(sequence: &Sequence) -> Self {
        Self::of(sequence.class, sequence.is_unmarked, &sequence.caching)
    }

    pub(super) fn class(self) -> Class {
        match self {
            Self::LessUrgent(class) => class,
            Self::Editor | Self::OneOff | Self::Unmarked => Class::Interactive,
        }
    }
}

fn running(scheduler: &Scheduler, class: Class) -> u32 {
    scheduler.sequence_counts(Some(class), None).running
}

/// Number of free slots that this kind of request must leave for editor requests.
fn reserved_for_editors(scheduler: &Scheduler, slot_class: SlotClass) -> u32 {
    let reserved = match slot_class {
        SlotClass::Editor | SlotClass::LessUrgent(Class::Batch) => return 0,
        SlotClass::OneOff => scheduler.knobs.editor_slots().div_ceil(2),
        SlotClass::Unmarked | SlotClass::LessUrgent(_) => scheduler.knobs.editor_slots(),
    };
    reserved.saturating_sub(scheduler.running().filter(|(_, sequence)| sequence.is_editors()).count() as u32)
}

/// Number of slots that this kind of request may still take before its priority class reaches `max_slots`.
pub(super) fn left_in_class(scheduler: &Scheduler, slot_class: SlotClass) -> u32 {
    let class = slot_class.class();
    let reserved = if class == Class::Interactive { reserved_for_editors(scheduler, slot_class) } else { 0 };
    scheduler.paced_knobs().class(class).max_slots.saturating_sub(running(scheduler, class) + reserved)
}

/// Number of the engine's `total_slots` that this kind of request could take if `preempted` batch sequences were
/// preempted. Slots reserved for other requests do not count.
pub(super) fn free_slots(scheduler: &Scheduler, slot_class: SlotClass, preempted: u32) -> u32 {
    let paced = scheduler.paced_knobs();
    let reserved = |class: Class| {
        if class == slot_class.class() {
            0
        } else {
            paced.class(class).reserved_slots.saturating_sub(running(scheduler, class))
        }
    };
    let for_interactive = reserved(Class::Interactive).max(reserved_for_editors(scheduler, slot_class));

    let closed = for_interactive + reserved(Class::Background) + reserved(Class::Batch);
    (scheduler.knobs.total_slots + preempted).saturating_sub(scheduler.running().count() as u32 + closed)
}

/// Number of new requests of this kind that would get a slot now, counting slots that preemption would free.
pub(super) fn slots_left(scheduler: &Scheduler, slot_class: SlotClass) -> u32 {
    if scheduler.knobs.class(slot_class.class()).is_paused() {
        return 0;
    }

    let preempted = if slot_class.class() == Class::Batch { 0 } else { running(scheduler, Class::Batch) };
    left_in_class(scheduler, slot_class).min(free_slots(scheduler, slot_class, preempted))
}

/// The waiting sequences of a class in admission order: those that continue an earlier generation, then editor
/// requests, then the rest. A long prompt that waits for KV memory ranks equal to editor requests, so that they cannot
/// starve it.
pub(super) fn queue(scheduler: &Scheduler, class: Class) -> Vec<SequenceId> {
    let mut queue: Vec<_> = scheduler.waiting[class].iter().map(|(_, id)| *id).collect();
    if class == Class::Interactive {
        queue.sort_by_cached_key(|id| {
            let sequence = &scheduler.sequences[id];
            let has_reservation = sequence.is_blocked && sequence.known() > MAX_SHARED_CAPACITY;
            (sequence.queue_key != RESUMED_QUEUE_KEY, !(sequence.is_editors() || has_reservation))
        });
    }
    queue
}
