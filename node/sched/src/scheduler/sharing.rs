//! Shares the slots and the queue of a class fairly among callers.
//!
//! Sharing only chooses among sequences that could be admitted now. So it preempts nothing, and leaves no slot free
//! that first-come, first-served admission would fill.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use pomona_common::QueueClaim;
use pomona_common::policy::callers::{count_by_caller, displaced_entry};

use super::Scheduler;
use crate::sequence::{NewSequence, RESUMED_QUEUE_KEY, SequenceId};

/// The sequences that take precedence over `first`, best first: the next one of each caller with fewer running
/// sequences. `behind` is the rest of the queue.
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

/// The sequence that is pushed out of a full queue to make room for a new one, if fair sharing allows that.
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
