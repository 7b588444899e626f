//! Targets of a coordinator's answers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{NodeId, Request, Seek, ShedLevel};
use pomona_decide::dispatch::{Cluster, History, NodeSnapshot, Search};
use pomona_routing::{PrefixHashes, PrefixHit, Route};

use super::{Connected, Coordinator};
use crate::answers::Targets;
use crate::policy::Seen;

/// Grant timeout of a node, in milliseconds.
const GRANT_TIMEOUT_MS: u64 = 5_000;
/// Input for routing answers.
pub(super) struct View<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) in_flight: RefCell<Vec<NodeId>>,
    pub(super) now: u64,
    pub(super) now_s: u64,
}

impl View<'_> {
    /// Prefix hits at the nodes.
    fn warm(&self, request: &Request) -> BTreeMap<NodeId, PrefixHit> {
        let now = Duration::from_millis(self.now);
        self.coordinator.affinity.warm(&PrefixHashes::of(request), now)
    }

    fn snapshot(&self) -> Cluster<'_> {
        let awake = self.coordinator.machine.awake(self.now);
        let in_flight = self.in_flight.borrow();
        let mut nodes = Vec::new();
        for (id, connected) in &self.coordinator.sessions {
            nodes.push(NodeSnapshot {
                id: *id,
                report: connected.report.as_ref().map(|(_, report)| report.clone()),
                report_age: connected.report_age(awake),
                in_flight: in_flight.iter().filter(|target| *target == id).count() as u32,
                // Simulated nodes report no capacity: their engines refuse by themselves.
                context: None,
                // Simulated models have one version.
                is_outdated: false,
                is_blind: false,
            });
        }
        Cluster {
            state: &self.coordinator.state,
            nodes,
            now_s: self.now_s,
        }
    }

    /// The nodes that the product would ask, in its order.
    fn tries(&self, request: &Request, avoid: &[NodeId]) -> Vec<Route> {
        let number = request.id.bits() as u64;
        let search = Search {
            request,
            avoid,
            ingress: self.coordinator.asked_by.get(&number).copied(),
        };
        let hits = self.warm(request);
        let history = History {
            hits: &hits,
            prefills: &self.coordinator.prefills,
            now: Duration::from_millis(self.now),
        };
        let cluster = self.snapshot();
        let loaded = cluster.candidates(request, history);
        search.tries(cluster.worth_asking(search, loaded))
    }

    /// Input for other routers: nodes with the model, their prefix hits and their users' activity.
    fn seen(&self, request: &Request) -> Vec<Seen> {
        let warm = self.warm(request);
        let of_node = |(id, connected): (&NodeId, &Connected)| {
            let (_, report) = connected.report.as_ref()?;
            let has = report.engine.as_ref()?.models.contains_key(&request.model);
            let activity = report.machine.conditions.activity;
            has.then(|| Seen {
                node: *id,
                calls: activity.capture.value() == Some(true),
                builds: activity.indexing.value() == Some(true),
                warm: warm.get(id).map_or(0, |warm| warm.tokens),
            })
        };
        self.coordinator.sessions.iter().filter_map(of_node).collect()
    }
}

impl Targets<NodeId> for View<'_> {
    fn order(&self, request: &Request, avoid: &[NodeId]) -> Vec<(NodeId, Seek)> {
        if let Some(router) = &self.coordinator.router {
            let order = router.order(request, &self.seen(request)).into_iter();
            return order.map(|node| (node, Seek::Any)).collect();
        }
        let order = self.tries(request, avoid).into_iter();
        // The machines are chosen here.
        order.map(|route| (route.node, Seek::Any)).collect()
    }

    fn shed_level(&self, place: NodeId) -> ShedLevel {
        self.coordinator.state.shedding(place).shed_level
    }

    fn better(&self, request: &Request, than: NodeId) -> Option<NodeId> {
        let handover = Request {
            seek: Seek::Better,
            ..request.clone()
        };
        self.tries(&handover, &[than]).first().map(|route| route.node)
    }

    fn chosen(&self, place: NodeId) {
        self.in_flight.borrow_mut().push(place);
    }

    fn grant(&self, _seek: Seek) -> u64 {
        GRANT_TIMEOUT_MS
    }
}
