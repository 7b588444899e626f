//! Ensures that a prefix shared by batch requests is prefilled only once, even if they arrive together.

use pomona_common::Class;

use super::Scheduler;
use crate::kv_cache::{MIN_BRANCH_TOKENS, common_prefix};
use crate::sequence::{RESUMED_QUEUE_KEY, Sequence, SequenceId};

/// Maximum number of waiting prompts that are searched for a prefix in common with a newly admitted sequence.
const COMPARED_PROMPTS: usize = 16;

/// Whether a new sequence should stay queued, because a running batch sequence is about to prefill a prefix that they
/// share.
pub(super) fn waits_for_prefix(scheduler: &Scheduler, id: SequenceId) -> bool {
    let sequence = &scheduler.sequences[&id];
    let is_new = sequence.admitted == 0 && sequence.queue_key != RESUMED_QUEUE_KEY;
    is_new && scheduler.running().any(|(_, other)| prefills_prefix_of(other, sequence))
}

/// Lengths of the prefixes that a batch sequence shares with the next waiting batch sequences. The sequence checkpoints
/// its recurrent states at such a position, so that the waiting ones can reuse the prefix.
pub(super) fn shared_with_waiting(scheduler: &Scheduler, id: SequenceId) -> Vec<u32> {
    let sequence = &scheduler.sequences[&id];
    let others = scheduler.waiting[Class::Batch].iter().filter(|(_, other)| *other != id);
    let peers =
        others.map(|(_, other)| &scheduler.sequences[other]).filter(|other| may_reuse(other, sequence));

    // A prompt's last token is never reused, since it must be computed to get logits.
    let shared = |other: &Sequence| common_prefix(&sequence.tokens, &other.tokens[..other.tokens.len() - 1]);
    peers.take(COMPARED_PROMPTS).map(shared).map(|common| common.min(sequence.known() - 1)).collect()
}

/// Whether a running sequence has yet to prefill tokens that a waiting one could then reuse.
fn prefills_prefix_of(running: &Sequence, waiting: &Sequence) -> bool {
    let Some(done) = running.prefilled() else {
        return false;
    };
    // Compare only up to the running sequence's next checkpoint, since recurrent states can be copied only there.
    let end = done + running.readable(done).min(MIN_BRANCH_TOKENS);
    let prefix = running.tokens.get(..end.max(MIN_BRANCH_TOKENS) as usize);
    may_reuse(waiting, running) && prefix.is_some_and(|prefix| waiting.tokens.starts_with(prefix))
}

fn may_reuse(waiting: &Sequence, source: &Sequence) -> bool {
    source.class == Class::Batch
        && source.model == waiting.model
        && source.caching.scope == waiting.caching.scope
        && !waiting.caching.computes_whole_prompt
}
