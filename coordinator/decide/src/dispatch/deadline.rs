//! Applies the time within which a better target has to finish a request.

use std::time::Duration;

use pomona_common::{Line, Request, Seek};
use pomona_routing::{Candidate, Work};

use super::cluster::Cluster;

/// Assumed rates of a KV transfer in bytes per second: from a laptop on Wi-Fi, and over gigabit Ethernet.
const LAPTOP_RATE: u64 = 30_000_000;
const WIRED_RATE: u64 = 100_000_000;

impl Cluster<'_> {
    /// Keeps the candidates that are expected to finish within the request's bound, if it has one. Nodes that report no
    /// speeds cannot promise that. One that has yet to measure them counts as the fastest, so that it gets to.
    pub(super) fn keep_timely(&self, request: &Request, candidates: &mut Vec<Candidate>) {
        // A node that was warmed up has been chosen under the bound.
        let (Seek::Better, Some(bound_ms)) = (request.seek, request.hints.finish_within_ms) else {
            return;
        };
        let bound = Duration::from_millis(bound_ms.into());
        let work = Work::of(request);
        let fastest = work.fastest(self.nodes.iter().filter_map(|node| node.speed));
        candidates.retain(|candidate| {
            let time = |cached| work.least_time(candidate.speed, &fastest, cached, candidate.rivals);
            let cached = candidate.warm.tokens;
            // An uplink is slower than a prefill.
            let is_behind_uplink = candidate.follows_rack && candidate.line == Line::Wan;
            let expected = match self.fetch(request, cached).filter(|_| !is_behind_uplink) {
                // The current target goes on with the answer until the new one has its KV.
                _ if request.task.is_warm_up() => time(work.prompt),
                // An engine gives up a transfer that is slower than its prefill.
                Some((tokens, transfer)) => time(cached).min(time(tokens).saturating_add(transfer)),
                None => time(cached),
            };
            candidate.speed.is_some() && expected <= bound
        });
    }

    /// The tokens that a node with `cached` of them has after a fetch from the request's source, and its duration.
    fn fetch(&self, request: &Request, cached: u32) -> Option<(u32, Duration)> {
        let (source, tokens) = request.hints.kv_source.zip(request.hints.kv_source_tokens)?;
        let record = self.state.catalogue.get(&request.model)?;
        let bytes = u64::from(tokens.checked_sub(cached)?).saturating_mul(record.kv_bytes_per_token);
        let rate = if self.state.is_personal(source) { LAPTOP_RATE } else { WIRED_RATE };
        Some((tokens, Duration::from_millis(bytes / (rate / 1000))))
    }
}
