//! Prefills the common text of requests that arrive together only once. A *follower* stays in the queue until its
//! *source*, a running sequence, has prefilled that text, and then copies it.

use std::time::Duration;

use pomona_common::Class;

use super::Scheduler;
use super::slots::SlotClass;
use crate::image_span::end_before;
use crate::kv_cache::{MIN_BRANCH_TOKENS, common_prefix, serves};
use crate::sequence::{AwaitedPrefix, RESUMED_QUEUE_KEY, Sequence, SequenceId};
use crate::tier::Tier;

/// Maximum number of waiting prompts that are searched for a prefix in common with a newly admitted sequence.
const COMPARED_PROMPTS: usize = 16;

/// The longest prefix for which a new sequence should stay queued.
pub(super) fn worth_awaiting(scheduler: &Scheduler, id: SequenceId) -> Option<AwaitedPrefix> {
    let follower = &scheduler.sequences[&id];
    if follower.admitted > 0 || follower.queue_key == RESUMED_QUEUE_KEY {
        return None;
    }
    let renewed = follower.awaited.and_then(|prefix| {
        Some(AwaitedPrefix { end: last_copy_point(scheduler, prefix.source, prefix.end)?, ..prefix })
    });
    if let Some(prefix) = renewed.filter(|prefix| is_quicker(scheduler, follower, *prefix)) {
        return Some(prefix);
    }

    let cached = std::cell::LazyCell::new(|| {
        scheduler.cached_prefix(&follower.model, &follower.tokens, &follower.caching)
    });
    let offers = scheduler.running().filter_map(|(source_id, source)| {
        let done = source.prefilled().filter(|_| may_reuse(follower, source))?;
        // Most prompts differ at once, which spares the comparison of their whole length.
        if source.tokens.get(done as usize) != follower.tokens.get(done as usize) {
            return None;
        }
        let end = last_copy_point(scheduler, *source_id, shared_len(source, follower))?;
        let prefix = AwaitedPrefix { source: *source_id, start: *cached, end };
        let saves_work = prefix.start <= done && prefix.start + MIN_BRANCH_TOKENS <= end;
        (saves_work && is_quicker(scheduler, follower, prefix)).then_some(prefix)
    });
    offers.max_by_key(|prefix| prefix.end)
}

/// The prefix that a sequence is waiting for now.
pub(super) fn awaited(scheduler: &Scheduler, follower: &Sequence) -> Option<AwaitedPrefix> {
    follower.awaited.filter(|prefix| !follower.is_running() && is_quicker(scheduler, follower, *prefix))
}

/// Keeps a follower queued beyond its queue's timeout, and has its source end a chunk after the prefix.
pub(super) fn await_prefix(scheduler: &mut Scheduler, id: SequenceId, prefix: AwaitedPrefix, now: Duration) {
    if let Some(follower) = scheduler.sequences.get_mut(&id) {
        follower.expires = follower.expires.max(now + follower.class.max_wait());
        follower.awaited = Some(prefix);
    }

    let step_end = step_end(scheduler, prefix.source);
    if let Some(source) = scheduler.sequences.get_mut(&prefix.source)
        && let Some(row) = source.row
        && source.cuts.iter().all(|cut| cut.position != prefix.end)
    {
        // An earlier follower may have matched a few more tokens by chance. One checkpoint then serves both.
        source
            .cuts
            .retain(|cut| !(cut.is_branch() && cut.position > step_end && serves(prefix.end, cut.position)));
        source.cuts.push(scheduler.cache.branch_cut(row, prefix.end));
    }
}

/// Lengths of the prefixes that a sequence shares with the next waiting sequences of its class. The sequence
/// checkpoints its recurrent states at such a position, so that the waiting ones can reuse the prefix.
pub(super) fn shared_with_waiting(scheduler: &Scheduler, id: SequenceId) -> Vec<u32> {
    let sequence = &scheduler.sequences[&id];
    let others = scheduler.waiting[sequence.class].iter().filter(|(_, other)| *other != id);
    let peers =
        others.map(|(_, other)| &scheduler.sequences[other]).filter(|other| may_reuse(other, sequence));
    peers.take(COMPARED_PROMPTS).map(|other| shared_len(sequence, other)).collect()
}

/// A prompt's last token is never reused, since it must be computed to get logits.
fn shared_len(source: &Sequence, follower: &Sequence) -> u32 {
    let common = common_prefix(&source.tokens, &follower.tokens);
    end_before(&follower.caching.images, common.min(source.known().min(follower.known()) - 1))
}

/// The position, at most `shared`, at which a source's KV can be copied. `None` if its running step passes that
/// position without a checkpoint.
fn last_copy_point(scheduler: &Scheduler, id: SequenceId, shared: u32) -> Option<u32> {
    let source = scheduler.sequences.get(&id)?;
    let is_reachable = !scheduler.cache.needs_checkpoints(source.row?) || shared >= step_end(scheduler, id);
    let planned = source.cuts.iter().map(|cut| cut.position).filter(|position| serves(*position, shared));
    planned.max().or(is_reachable.then_some(shared))
}

/// The position that a sequence reaches with its interrupted step; 0 without one.
fn step_end(scheduler: &Scheduler, id: SequenceId) -> u32 {
    let mut rows = scheduler.parked.values().flat_map(|step| &step.rows);
    rows.find(|row| row.id == id).map_or(0, |row| row.start + row.len)
}

/// Whether the source has yet to reach the end of the prefix, and gets there no later than the follower itself would.
fn is_quicker(scheduler: &Scheduler, follower: &Sequence, prefix: AwaitedPrefix) -> bool {
    let Some(source) = scheduler.sequences.get(&prefix.source) else {
        return false;
    };
    let Some(done) = source.prefilled().filter(|done| (prefix.start..prefix.end).contains(done)) else {
        return false;
    };

    let urgency = |sequence: &Sequence| (sequence.class, !sequence.is_editors());
    let is_paced_alike = SlotClass::of_sequence(source) == SlotClass::of_sequence(follower);
    if urgency(source) > urgency(follower) || (scheduler.is_paced(source) && !is_paced_alike) {
        return false;
    }
    if follower.class != Class::Interactive || !scheduler.tier(source).has_long_prompts() {
        return true;
    }

    // Among interactive prompts the shortest goes first, so the follower may overtake what its source waits for.
    let left = follower.known() - prefix.start;
    let overtaken = left + 1..source.prompt_rank(done);
    let mut prompts = scheduler.running().filter(|(_, other)| other.class == Class::Interactive);
    Tier::is_long(left, scheduler.chunk(source))
        && !prompts.any(|(_, other)| {
            other.prefilled().is_some_and(|done| overtaken.contains(&other.prompt_rank(done)))
        })
}

fn may_reuse(follower: &Sequence, source: &Sequence) -> bool {
    source.model == follower.model
        && source.caching.scope == follower.caching.scope
        && source.stage.is_none()
        && !source.caching.is_one_off()
        && follower.stage.is_none()
        && !follower.caching.computes_whole_prompt
}
