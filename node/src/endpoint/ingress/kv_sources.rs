//! Remembers which nodes have the long conversations of this endpoint. Coordinators do not see the local turns, and the
//! local engine does not see the others.

use parking_lot::Mutex;
use pomona_common::{NodeId, Request};
use pomona_routing::{Affinity, PrefixHashes};
use tokio::time::Instant;

pub(super) struct KvSources {
    affinity: Mutex<Affinity>,
    began: Instant,
}

impl KvSources {
    pub(super) fn new() -> Self {
        Self { affinity: Mutex::default(), began: Instant::now() }
    }

    /// Records that a node has taken a request.
    pub(super) fn note(&self, request: &Request, node: NodeId) {
        if request.has_long_context() {
            let hashes = PrefixHashes::of(request);
            self.affinity.lock().note(&hashes, node, self.began.elapsed());
        }
    }

    /// The node from which a request's KV should come. `target` is `None` if a coordinator chooses it.
    pub(super) fn best(&self, request: &Request, target: Option<NodeId>) -> Option<NodeId> {
        let hashes = PrefixHashes::of(request);
        let affinity = self.affinity.lock();
        let sources = affinity.kv_sources((request, &hashes), target, self.began.elapsed());
        sources.first().copied()
    }

    /// Tokens of a long request that a node has had before.
    pub(super) fn tokens_at(&self, request: &Request, node: NodeId) -> u32 {
        if !request.has_long_context() {
            return 0;
        }
        let hashes = PrefixHashes::of(request);
        let hits = self.affinity.lock().hits(request.class, &hashes, self.began.elapsed());
        hits.get(&node).map_or(0, |hit| hit.tokens)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kv_follows_a_conversation_to_the_rack_and_back() -> Result<(), pomona_common::id::IdError> {
        let [laptop, rack] = [1, 2].map(NodeId::from_bits);
        let short = Request::new("m".parse()?);
        let turn = |tokens: u32| Request { prompt: (0..tokens).collect(), ..short.clone() };
        let sources = KvSources::new();
        assert_eq!(sources.best(&turn(8000), Some(laptop)), None);
        sources.note(&turn(8000), laptop);
        assert_eq!(sources.best(&turn(9000), Some(laptop)), None);
        assert_eq!(sources.best(&turn(9000), None), Some(laptop));
        sources.note(&turn(9000), rack);
        assert_eq!(sources.best(&turn(12_000), None), Some(rack));
        assert_eq!(sources.best(&turn(12_000), Some(laptop)), Some(rack));
        let [here, there] = [laptop, rack].map(|node| sources.tokens_at(&turn(12_000), node));
        assert!((7000..=8000).contains(&here) && (8001..=9000).contains(&there), "{here}, {there}");
        Ok(())
    }
}
