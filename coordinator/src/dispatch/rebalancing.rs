//! Moves of batch jobs' lines to faster nodes: the shell around `Cluster::faster_node`.

use pomona_common::{ModelName, NodeId, Request};
use pomona_routing::{PrefixHashes, is_clearly_faster};

use super::Dispatcher;
use crate::nodes::connected::Connected;

impl Dispatcher {
    pub(super) fn find_faster_node(&self, current: NodeId, line: &Request) -> Option<NodeId> {
        // Every line asks several times a second, and most clusters have equal Macs.
        if !self.is_outpaced(current, &line.model) {
            return None;
        }

        let hashes = PrefixHashes::of(line);
        let hits = self.affinity.lock().hits(line.class, &hashes, self.began.elapsed());
        self.decide(line, |cluster| cluster.faster_node(line, current, &hits))
    }

    /// Whether another node runs a model clearly faster, or is without the people that this one answers.
    pub(super) fn is_outpaced(&self, node: NodeId, model: &ModelName) -> bool {
        let pace = |connected: &Connected| {
            let reported = connected.snapshot();
            reported.model_speeds.get(model).map(|speed| (*speed, reported.has_had_people()))
        };
        let nodes = self.sessions.all();
        let Some((own_speed, has_people)) = nodes.get(&node).and_then(|connected| pace(connected)) else {
            return false;
        };

        let mut others = nodes.values().filter_map(|other| pace(other));
        others.any(|(speed, is_busy)| (has_people && !is_busy) || is_clearly_faster(speed, own_speed))
    }
}
