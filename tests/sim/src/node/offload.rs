//! Which turns of a node's own endpoint leave it, and where their KV is: the product's `Offloader`, driven as by
//! `node/src/machine/offload.rs` and `node/src/endpoint/ingress.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::{NodeId, Request, ShedLevel};
use pomona_node_decide::offload::{EntryId, LocalEngine, Location, Offloader, PowerReading, SpeedRules};
use pomona_routing::{Affinity, PrefixHashes};

use crate::policy::{Rules, by_load};

/// The bound of an owner who sets one.
const MAX_SLOWDOWN: f64 = 2.0;

pub struct Offload {
    pub rules: Rules,
    offloader: Offloader,
    /// By the number of the answer.
    entries: BTreeMap<u64, (EntryId, Location)>,
    affinity: Affinity,
}

impl Offload {
    pub fn new(rules: Rules) -> Self {
        let speed_rules = match rules {
            Rules::ByLoad | Rules::Defaults => SpeedRules::default(),
            Rules::OptedIn => SpeedRules { max_slowdown: Some(MAX_SLOWDOWN), prefer_faster: true },
        };
        Self {
            rules,
            offloader: Offloader::new(speed_rules),
            entries: BTreeMap::new(),
            affinity: Affinity::default(),
        }
    }

    pub(super) fn observe(
        &mut self,
        is_laptop: bool,
        reading: PowerReading,
        shed_level: ShedLevel,
        now: Duration,
    ) {
        self.offloader.observe(is_laptop, reading, shed_level, now);
    }

    /// Registers a new answer, and returns whether other machines are asked first.
    pub(super) fn admit(
        &mut self,
        number: u64,
        request: &Request,
        engine: Option<LocalEngine<'_>>,
        now: Duration,
    ) -> bool {
        let (id, leaves) = match engine {
            Some(_) => self.offloader.admit(request, engine, now),
            None => (self.offloader.track(request, None), false),
        };
        self.entries.insert(number, (id, Location::Pending));
        leaves
    }

    pub(super) fn numbers(&self) -> Vec<u64> {
        self.entries.keys().copied().collect()
    }

    /// Running answers that should move.
    pub(super) fn leavers(&self) -> BTreeSet<u64> {
        let leavers = self.offloader.leavers().into_iter();
        leavers.map(|(request, _)| request.bits() as u64).collect()
    }

    /// Follows an answer to the place that has `rest` of it; `here` is this node.
    pub(super) fn locate(
        &mut self,
        number: u64,
        rest: &Request,
        location: Location,
        here: NodeId,
        now: Duration,
    ) {
        let Some((id, known)) = self.entries.get_mut(&number).filter(|(_, known)| *known != location) else {
            return;
        };
        // A handover has an entry of its own.
        if matches!((*known, location), (Location::Local, Location::Remote(_))) {
            let moved = self.offloader.track(rest, None);
            self.offloader.remove(std::mem::replace(id, moved), now);
        }
        *known = location;
        self.offloader.locate(*id, location);
        let node = match location {
            Location::Local => here,
            Location::Remote(node) => node,
            Location::Pending => return,
        };
        if rest.has_long_context() {
            self.affinity.note(&PrefixHashes::of(rest), node, now);
        }
    }

    pub(super) fn remove(&mut self, number: u64, now: Duration) {
        if let Some((id, _)) = self.entries.remove(&number) {
            self.offloader.remove(id, now);
        }
    }

    /// The owner's bound on a new answer's time elsewhere.
    pub(super) fn finish_within(&self, number: u64) -> Option<Duration> {
        self.offloader.finish_within(self.entries.get(&number)?.0)
    }

    /// The same for a running answer that should move.
    pub(super) fn handover_within(
        &mut self,
        rest: &Request,
        engine: Option<LocalEngine<'_>>,
        now: Duration,
    ) -> Option<Duration> {
        let search = self.offloader.track(rest, engine);
        let within = self.offloader.finish_within(search);
        self.offloader.remove(search, now);
        within
    }

    /// The node from which a request's KV should come. `target` is `None` if a coordinator chooses it.
    pub(super) fn kv_source(
        &self,
        request: &Request,
        target: Option<NodeId>,
        now: Duration,
    ) -> Option<NodeId> {
        let sources = match self.rules {
            Rules::ByLoad => by_load::kv_sources(&self.affinity, request, target, now),
            Rules::Defaults | Rules::OptedIn => {
                let hashes = PrefixHashes::of(request);
                self.affinity.kv_sources((request, &hashes), target, now)
            }
        };
        sources.first().copied()
    }

    /// Tokens of a request that a node has had before.
    pub(super) fn tokens_at(&self, request: &Request, node: NodeId, now: Duration) -> u32 {
        let hits = self.affinity.hits(request.class, &PrefixHashes::of(request), now);
        hits.get(&node).map_or(0, |hit| hit.tokens)
    }
}
