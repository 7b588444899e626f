//! Decides when rack and rented Macs count as one kind of machine, and keeps their bursts off laptops.

#[cfg(test)]
mod tests;

use pomona_common::{Class, Request, Task};

use crate::candidate::{Candidate, WORTH_WAITING};
use crate::pace::MIN_SAVED_SHARE;
use crate::work::Work;

/// Marks laptops as full while a machine before them in the fallback list has only just filled. A laptop then gets
/// other people's work only after such machines have reported that they are full.
pub fn hold_back_laptops(candidates: &mut [Candidate]) {
    let just_filled = candidates.iter().filter(|c| !c.is_personal && c.has_just_filled && c.is_healthy());
    let Some(first_rank) = just_filled.map(|c| c.rank).min() else {
        return;
    };

    for laptop in candidates.iter_mut().filter(|c| c.is_personal && c.rank > first_rank) {
        laptop.full = true;
    }
}

/// The candidates as the router compares them, in the order of the fallback list. Rack and rented Macs share one rank
/// for bulk work, and for other work once they are full, so that no queue grows beside a shorter one. For agents, rented
/// Macs that directly follow the rack have its rank, and only those keep `follows_rack`.
pub(crate) fn with_shared_ranks(candidates: &[Candidate], request: &Request) -> Vec<Candidate> {
    let shared_rank = candidates.iter().filter(|c| !c.is_personal).map(|c| c.rank).min();
    let mut compared = candidates.to_vec();
    compared.sort_by_key(|c| (c.rank, c.node));

    for c in &mut compared {
        if waits_for_cache(c, candidates, request) {
            c.full = false;
        }

        c.follows_rack &= is_agents(request) && !c.full;
        c.rank -= usize::from(c.follows_rack);
        if !c.is_personal && (c.full || is_bulk(request)) {
            c.rank = shared_rank.unwrap_or(c.rank);
        }
    }
    compared
}

/// An answer that has begun prefers the rack, to which its KV travels quickly.
fn is_agents(request: &Request) -> bool {
    let is_new_turn =
        matches!(request.task, Task::Generate | Task::Score | Task::Forward(_)) && request.resume.is_empty();
    request.class == Class::Interactive && request.has_default_class() && is_new_turn
}

fn is_bulk(request: &Request) -> bool {
    match request.class {
        Class::Batch => true,
        Class::Background => request.task.encoding().is_some_and(|encoding| encoding.inputs.len() > 1),
        Class::Interactive => false,
    }
}

/// Whether a conversation stays with its cache on a node that a burst has just filled, because no free node is clearly
/// quicker. Batch has its own rule in the router.
fn waits_for_cache(holder: &Candidate, candidates: &[Candidate], request: &Request) -> bool {
    if request.class == Class::Batch || !holder.has_just_filled || holder.warm.own < WORTH_WAITING {
        return false;
    }

    let work = Work::of(request);
    let fastest = work.fastest(candidates.iter().filter_map(|c| c.speed));
    if fastest.prefill_ns_per_token.is_none() {
        return true;
    }

    let seconds = |c: &Candidate| work.least_time(c.speed, &fastest, c.warm.tokens, c.rivals).as_secs_f64();
    let mut free = candidates.iter().filter(|c| !c.is_personal && !c.full && c.is_healthy());
    free.all(|other| seconds(other) >= (1.0 - MIN_SAVED_SHARE) * seconds(holder))
}
