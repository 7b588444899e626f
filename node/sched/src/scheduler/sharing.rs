//! Shares the slots and the queue of a priority class fairly among *callers* (API clients). A *slot* is room for one
//! running sequence.
//!
//! Fair sharing only chooses among sequences that could be admitted now. It therefore never causes a preemption, and
//! leaves no slot free that first-come, first-served admission would fill.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use pomona_common::QueueClaim;
use pomona_common::policy::callers::{count_by_caller, displaced_entry};

use super::Scheduler;
use crate::sequence::{NewSequence, RESUMED_QUEUE_KEY, SequenceId};

/// The waiting sequences that should be admitted in preference to `first`. For each caller with fewer running sequences
/// than the caller of `first`, takes that caller's first sequence in `behind` (the rest of the queue). Sorted by the
/// caller's number of running sequences, ascending.
pub(super) fn rivals(scheduler: &Scheduler, first: SequenceId, behind: &[SequenceId]) -> Vec<SequenceId> {
    let first = &scheduler.sequences[&first];
    if first.queue_key == RESUMED_QUEUE_KEY || first.has_yielded_memory {
        return Vec::new();
    }

    let of_class = scheduler.running().filter(|(_, sequence)| sequence.class == first.class);
    let counts = count_by_caller(of_class.map(|(_, sequence)| sequence.claim.caller));
    let running = |id: &SequenceId| counts.get(&scheduler.sequences[id].claim.caller).copied().unwrap_or(0);
    let Some(&of_first) = counts.get(&first.claim.caller) else {
        return Vec::new();
    };

    let mut callers = BTreeSet::new();
    let is_rival = |id: &SequenceId| {
        let other = &scheduler.sequences[id];
        other.is_editors() == first.is_editors()
            && running(id) < of_first
            && callers.insert(other.claim.caller)
    };
    let mut rivals: Vec<SequenceId> = behind.iter().copied().filter(is_rival).collect();
    rivals.sort_by_key(running);
    rivals
}

/// Selects the sequence to drop from a full queue to make room for `new`. `None` if `new` should be rejected instead.
pub(super) fn displaced_by(scheduler: &Scheduler, new: &NewSequence) -> Option<SequenceId> {
    let queue = scheduler.waiting[new.class].iter().map(|(_, id)| (*id, &scheduler.sequences[id]));
    let waiting: Vec<_> = queue
        .filter(|(_, sequence)| sequence.is_editors() == new.is_editors())
        .map(|(id, sequence)| {
            let is_accepted = sequence.claim.is_accepted || sequence.admitted > 0;
            (id, QueueClaim { is_accepted, ..sequence.claim })
        })
        .collect();

    displaced_entry(&waiting, new.claim)
}
