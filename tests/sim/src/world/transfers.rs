//! Moves KV into a node: from its disk, and over the network from other nodes and stages.
//!
//! All transfers between machines pass a coordinator, as by default, and share its link evenly. Those of laptops also
//! share the Wi-Fi.

use pomona_common::{MachineRole, NodeId, RequestId};
use pomona_sched::SequenceId;

use super::{TICK, World};
use crate::engine::{Download, Source, Supply};

/// Bytes per second of gigabit Ethernet, of Wi-Fi, and of an SSD with decryption. The last two are estimates.
const WIRED_RATE: u64 = 110_000_000;
const WIFI_RATE: u64 = 30_000_000;
const DISK_RATE: u64 = 1_000_000_000;
/// Microseconds for a permit, a connection and the source's offer. Estimate.
const OFFER_US: u64 = 100_000;
/// Microseconds for the grants, tickets and connections of stages, as the product's plan assumes.
const STAGE_SETUP_US: u64 = 2_000_000;

impl World {
    /// Advances a node's downloads by one tick.
    pub(super) fn move_kv(&mut self, node: usize) {
        let engine = &self.nodes[node].engine;
        let ids: Vec<SequenceId> = engine.downloads().map(|(id, _)| id).collect();
        if ids.is_empty() || engine.is_wedged() {
            return;
        }
        for id in ids {
            if let Some(supply) = self.supply(node, id) {
                self.nodes[node].engine.supply(id, supply);
            }
        }
        let effects = self.nodes[node].catch_up(self.now);
        self.apply_node_effects(node, effects);
    }

    /// `None` while a download is being set up.
    fn supply(&mut self, node: usize, id: SequenceId) -> Option<Supply> {
        let engine = &self.nodes[node].engine;
        let (_, download) = engine.downloads().find(|(other, _)| *other == id)?;
        let age = download.age(engine);
        let bytes = self.rate(node, download) * TICK / 1000;
        let ready = match download.source {
            Source::Disk => Some(u32::MAX),
            Source::Peer(_) if age < OFFER_US => return None,
            Source::Peer(source) if download.is_offered => self.serving(source).map(|_| u32::MAX),
            Source::Peer(source) => {
                let Some(ends) = self.offer(source, download) else {
                    return Some(Supply::Lost);
                };
                self.nodes[node].engine.take_offer(id, ends);
                Some(u32::MAX)
            }
            Source::Stages if age < STAGE_SETUP_US => return None,
            Source::Stages => {
                let (request, stages) = (download.request.id, download.request.hints.stages.clone());
                let tokens = download.tokens.len() as u32;
                self.feed_stages(request, &stages, tokens)
            }
        };
        Some(ready.map_or(Supply::Lost, |ready| Supply::Open { bytes, ready }))
    }

    /// The index of a node that can send KV now.
    fn serving(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| {
            node.id == id && node.machine.runs() && !node.sessions.is_empty() && !node.engine.is_wedged()
        })
    }

    fn offer(&self, source: NodeId, download: &Download) -> Option<Vec<u32>> {
        let (engine, request) = (&self.nodes[self.serving(source)?].engine, &download.request);
        let longest = |end: &u32| {
            let tokens = &download.tokens[..*end as usize];
            engine.offerable(&request.model, request.cache_scope(), tokens)
        };
        Some(download.ends.iter().map(longest).collect())
    }

    /// Lets each stage compute what the one before it has. Returns the position of the last; `None` if one is gone.
    fn feed_stages(&mut self, request: RequestId, stages: &[NodeId], tokens: u32) -> Option<u32> {
        let mut ready = tokens;
        for stage in stages {
            let node = self.serving(*stage)?;
            let effects = self.nodes[node].catch_up(self.now);
            let progress = self.nodes[node].engine.feed_stage(request, ready);
            self.apply_node_effects(node, effects);
            ready = progress?;
        }
        Some(ready)
    }

    /// Bytes per second that a download of this node gets now.
    fn rate(&self, node: usize, download: &Download) -> u64 {
        if download.source == Source::Disk {
            let downloads = self.nodes[node].engine.downloads();
            return DISK_RATE / downloads.filter(|(_, other)| other.source == Source::Disk).count() as u64;
        }
        let (mut wired, mut wireless) = (0, 0);
        for (target, other) in self.nodes.iter().enumerate() {
            for (_, one) in other.engine.downloads().filter(|(_, one)| one.source != Source::Disk) {
                wired += 1;
                wireless += self.wifi_hops(target, one);
            }
        }
        match self.wifi_hops(node, download) {
            0 => WIRED_RATE / wired,
            _ => (WIRED_RATE / wired).min(WIFI_RATE / wireless),
        }
    }

    fn wifi_hops(&self, target: usize, download: &Download) -> u64 {
        let nodes = self.nodes.iter().enumerate();
        let ends = nodes.filter(|(index, node)| *index == target || download.source == Source::Peer(node.id));
        ends.filter(|(_, node)| node.mac.kind.role == MachineRole::Laptop).count() as u64
    }
}
