//! A router by load, to compare with: the longest cached prefix, no node with a much slower prefill, the
//! lowest load, the lowest id. It forgets prefixes after 15 minutes, and has neither standby copies nor stages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::{Accounting, Class, ModelName, NodeId, Request, limits};
use pomona_routing::{Affinity, Candidate, Drawback, Drawbacks, PrefixHashes};

/// Nodes whose prefill takes this many times as long as on the fastest free one of their kind are asked later.
const SLOW_PREFILL_FACTOR: f64 = 1.4;
/// Requests by which a node with a cached prefix may exceed the least loaded one of its kind.
const WARM_SLACK: u32 = 2;
/// The fastest of so many recent prompts of at least so many tokens counts.
const SAMPLES: usize = 4;
const SAMPLE_TTL: Duration = Duration::from_hours(4);
const LONG_PROMPT_TOKENS: u32 = 512;

#[derive(Debug, Default)]
pub struct ByLoad {
    /// Milliseconds per prompt token, with the time of the answer.
    prefills: BTreeMap<(ModelName, NodeId), VecDeque<(Duration, f64)>>,
}

impl ByLoad {
    /// Learns from an answer that one node has made.
    pub fn note(&mut self, request: &Request, accounting: &Accounting, now: Duration) {
        let uncached = accounting.prompt_tokens.saturating_sub(accounting.cached_tokens);
        let is_sample = request.class == Class::Interactive && uncached >= LONG_PROMPT_TOKENS;
        let Some(node) = accounting.node.filter(|_| is_sample && accounting.prefill_ms > 0.0) else {
            return;
        };
        let samples = self.prefills.entry((request.model.clone(), node)).or_default();
        samples.push_front((now, accounting.prefill_ms / f64::from(uncached)));
        samples.truncate(SAMPLES);
    }

    /// The nodes to ask for an interactive or background request. The rule for batch has not changed.
    pub fn order(
        &self,
        candidates: &[Candidate],
        model: &ModelName,
        avoid: &[NodeId],
        now: Duration,
    ) -> Vec<NodeId> {
        let usable = candidates.iter().filter(|c| c.context.refusal().is_none());
        let (avoided, fresh): (Vec<&Candidate>, Vec<&Candidate>) =
            usable.partition(|c| avoid.contains(&c.node));
        let order = [fresh, avoided].into_iter().flat_map(|group| self.sorted(&group, model, now));
        order.take(1 + limits::RETRIES as usize).collect()
    }

    fn sorted(&self, group: &[&Candidate], model: &ModelName, now: Duration) -> Vec<NodeId> {
        let prefill_ms = |c: &Candidate| {
            let samples = self.prefills.get(&(model.clone(), c.node))?.iter();
            let fresh = samples.filter(|(at, _)| now.saturating_sub(*at) < SAMPLE_TTL);
            fresh.map(|(_, ms)| *ms).min_by(f64::total_cmp)
        };
        let key = |c: &Candidate| {
            let peers = || group.iter().filter(|other| other.rank == c.rank);
            let mut alike = peers().filter(|other| unfit(other) == unfit(c));
            let is_near = alike.all(|other| load(c) <= load(other) + WARM_SLACK);
            let free = peers().filter(|other| !other.full && unfit(other) == (Drawbacks::NONE, false));
            let fastest = free.filter_map(|other| prefill_ms(other)).min_by(f64::total_cmp);
            let times = prefill_ms(c).zip(fastest).map(|(own, least)| own / least);
            (
                (unfit(c), c.full, c.rank),
                Reverse(if is_near { c.warm.tokens } else { 0 }),
                times.is_some_and(|times| times >= SLOW_PREFILL_FACTOR),
                load(c),
                c.context,
                c.node,
            )
        };
        let mut order = group.to_vec();
        order.sort_by_cached_key(|c| key(c));
        order.into_iter().map(|c| c.node).collect()
    }
}

/// Sources of KV: the one that the request names, and the holders of the last 15 minutes.
pub fn kv_sources(
    affinity: &Affinity,
    request: &Request,
    target: Option<NodeId>,
    now: Duration,
) -> Vec<NodeId> {
    let hashes = PrefixHashes::of(request);
    let warm = affinity.warm(&hashes, now);
    let mut sources = affinity.kv_sources((request, &hashes), target, now);
    sources.retain(|node| request.hints.kv_source == Some(*node) || warm.contains_key(node));
    sources
}

fn load(candidate: &Candidate) -> u32 {
    candidate.in_flight.max(candidate.queued)
}

fn unfit(candidate: &Candidate) -> (Drawbacks, bool) {
    // This router knows no illness.
    (candidate.drawbacks.without(Drawback::Failing).without(Drawback::Silent), candidate.context.is_poor())
}
