//! Where a request goes: a decision over a snapshot of the nodes that hold its model.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pomona_common::{Class, NodeId, Request};

use crate::candidate::{Candidate, Health, WORTH_WAITING};
use crate::pace::{Entrant, by_finishing_time, upload_time};
use crate::rendezvous::Rendezvous;
use crate::sharing::with_shared_ranks;
use crate::work::Work;

/// Longest queue in which a batch request waits for its cached prefix, at nodes of the first kind while no node is
/// idle; elsewhere the limit is the number of slots. It overtakes others in that queue (`node/sched/src/sequence.rs`),
/// and free slots elsewhere are left to them. A mini answers that many in about four minutes. Half of it costs 3 % of
/// the answers in the simulated day.
const DEEP_QUEUE: u32 = 24;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub node: NodeId,
    pub reason: &'static str,
}

/// Orders the candidates that can hold a request's prompt, best first. In order of precedence: the least grave
/// [drawbacks](crate::Drawback), room for an answer of usual length, a free slot, the class's order of machine
/// kinds, [health](Health), the earliest expected finish, the longest cached prefix (unless the node is much busier than
/// others of its kind), the lowest load, room for the longest answer, the conversation's [`Rendezvous`] order.
///
/// Rack and rented Macs are one kind for bulk work, and for other work once they are full. They are for agents too if the
/// list names rented Macs directly after the rack, which then wins ties.
///
/// Batch ignores times, prefers nodes without people, and ends with the fallback list and the id. For it,
/// a full node counts as free if a slot comes free soon and it has much more of the conversation than the nodes with free
/// slots (if there are none: than those of the first kind). If a node refuses, the next one is asked.
pub fn route(candidates: &[Candidate], request: &Request) -> Vec<Route> {
    let class = request.class;
    let candidates = &with_shared_ranks(candidates, request);
    let warm = |c: &Candidate| c.warm_for(class, candidates);
    // A tight context is no drawback where every node has one.
    let is_healthy = |c: &&Candidate| c.is_healthy();
    let all_tight = candidates.iter().filter(is_healthy).all(|c| c.context.is_poor());
    let fit = || candidates.iter().filter(is_healthy).filter(|c| all_tight || !c.context.is_poor());
    let of_free = fit().filter(|c| !c.full).map(warm).max();
    // Without free nodes, those that would be asked first.
    let first = fit().map(|c| c.rank).min();
    let of_first = fit().filter(|c| Some(c.rank) == first).map(warm).max();
    let elsewhere = of_free.or(of_first).unwrap_or(0);
    let is_any_idle = fit().any(|c| !c.full && c.load() == 0);
    let is_full = |c: &Candidate| {
        // Queued requests do not move to nodes that become free later.
        let is_deep = Some(c.rank) == first && !is_any_idle;
        let queue = if is_deep { c.slots.max(DEEP_QUEUE) } else { c.slots };
        let is_soon = c.load() < c.slots.saturating_add(queue);
        let saves = warm(c) >= elsewhere.saturating_add(WORTH_WAITING);
        c.full && !(c.is_worth_waiting(class) && is_soon && saves)
    };
    let mut groups: BTreeMap<_, Vec<Entrant<'_>>> = BTreeMap::new();
    for c in candidates.iter().filter(|c| c.context.refusal().is_none()) {
        groups.entry(c.misfit(is_full(c))).or_default().push((c, warm(c)));
    }
    let (work, rendezvous) = (Work::of(request), Rendezvous::of(request));
    let upload = upload_time(request);
    let sorted = |group: Vec<_>| match class {
        Class::Batch => by_prefix_and_load(group),
        Class::Interactive | Class::Background => by_finishing_time(&group, work, rendezvous, upload),
    };
    let order: Vec<_> = groups.into_values().flat_map(sorted).collect();
    let alone = order.len() == 1;
    order
        .into_iter()
        .map(|(candidate, reason)| Route {
            node: candidate.node,
            reason: match candidate.drawbacks.iter().next() {
                _ if alone => "the only replica",
                Some(drawback) => drawback.as_str(),
                None if candidate.health == Health::OnTrial => "a trial of whether it has recovered",
                None => reason,
            },
        })
        .collect()
}

fn by_prefix_and_load(mut group: Vec<Entrant<'_>>) -> Vec<(&Candidate, &'static str)> {
    group.sort_by_key(|(c, warm)| (c.is_last_for_batch(), Reverse(*warm), c.weighted_load(), c.context));
    let reason = |warm: u32| match warm {
        0 => "least loaded replica",
        1.. => "it has the prefix cached",
    };
    group.into_iter().map(|(c, warm)| (c, reason(warm))).collect()
}
