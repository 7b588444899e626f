//! Limits the batch class to the KV memory that users' conversations leave. A *row* is one sequence's KV buffer.
//!
//! The first batch sequence may always run. Each further one enters only if its row evicts no [spared](Spared) row, and
//! is preempted when a more urgent sequence would have to evict one. The *overflow* slots beyond
//! `GUARANTEED_BATCH_SLOTS` are also filled only while nothing more urgent runs.

use pomona_common::Class;

use crate::kv_cache::{RowSize, Spared};
use crate::scheduler::Scheduler;
use crate::sequence::{Sequence, SequenceId};

/// Typical number of recurrent-state checkpoints that a chat request saves: one each after the system prompt, the last
/// user message and the last message.
const CHECKPOINTS_OF_TURN: u64 = 3;

/// Whether one more batch sequence may run, with a row of `size`.
pub(super) fn may_enter(scheduler: &Scheduler, size: RowSize) -> bool {
    let running = scheduler.sequence_counts(Some(Class::Batch), None).running as usize;
    if running == 0 {
        return true;
    }

    let spared = Spared::beside(running + 1);
    let is_urgent = |sequence: &&Sequence| sequence.class != Class::Batch && !sequence.caching.is_one_off();
    let urgent = || scheduler.running().map(|(_, sequence)| sequence).filter(is_urgent);
    // The prefill of a sequence in an overflow slot would slow the more urgent ones down.
    if spared == Spared::Protected && (scheduler.has_editor() || urgent().next().is_some()) {
        return false;
    }

    // Otherwise a sequence that was preempted for these checkpoints would take their memory back at once.
    let prefilling = urgent().filter(|sequence| sequence.prefilled().is_some());
    let promised: u64 = prefilling.map(|sequence| checkpoint_bytes(scheduler, sequence)).sum();
    let for_images = size.reserve.saturating_sub(scheduler.cache.reserve());
    scheduler.cache.fits_beside(spared, size.bytes + size.copy_bytes() + for_images + promised, scheduler.now)
}

/// Selects batch sequences for preemption, until a more urgent sequence's row of `size` fits without evicting a spared
/// row. Moves them from the end of `candidates`, the running batch sequences, to the result.
pub(super) fn take_victims(
    scheduler: &Scheduler,
    sequence: &Sequence,
    size: RowSize,
    candidates: &mut Vec<SequenceId>,
) -> Vec<SequenceId> {
    let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
    let bytes = size.bytes + checkpoint_bytes(scheduler, sequence);
    let shortfall =
        |lines: usize| scheduler.cache.shortfall(Spared::beside(lines), prompt, bytes, scheduler.now);

    let (mut victims, mut freed) = (Vec::new(), 0);
    while candidates.len() > 1
        && shortfall(candidates.len()) > freed
        && let Some(victim) = candidates.pop()
    {
        freed += scheduler.row_bytes(victim);
        victims.push(victim);
    }
    victims
}

pub(super) fn checkpoint_bytes(scheduler: &Scheduler, sequence: &Sequence) -> u64 {
    CHECKPOINTS_OF_TURN * scheduler.cache.cost(&sequence.model).checkpoint(sequence.known())
}
