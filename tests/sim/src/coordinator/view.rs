//! Targets of a coordinator's answers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::request::stage::SharedPrefill;
use pomona_common::{Class, NodeId, Request, Seek, ShedLevel};
use pomona_decide::dispatch::{Cluster, KvSource, NodeSnapshot, PEOPLE_MEMORY, RequestKind, Search};
use pomona_decide::planner::Switch;
use pomona_decide::stages::stage_request;
use pomona_routing::{Holders, PrefixHashes, PrefixHit};

use super::errands::StageRequests;
use super::{Connected, Coordinator, REPORT_LAG_MS};
use crate::answers::Targets;
use crate::policy::{Seen, by_load};

/// Grant timeout of a node, in milliseconds.
const GRANT_TIMEOUT_MS: u64 = 5_000;
/// Input for routing answers.
pub(super) struct View<'a> {
    pub(super) coordinator: &'a Coordinator,
    pub(super) in_flight: RefCell<Vec<(NodeId, RequestKind)>>,
    /// Stages that were planned, by the number of their answer.
    pub(super) offered: RefCell<Vec<(u64, StageRequests)>>,
    pub(super) now: u64,
    pub(super) now_s: u64,
}

impl View<'_> {
    /// Prefix hits at the nodes.
    fn warm(&self, request: &Request) -> BTreeMap<NodeId, PrefixHit> {
        let now = Duration::from_millis(self.now);
        self.coordinator.affinity.warm(&PrefixHashes::of(request), now)
    }

    fn just_ended(&self, node: NodeId) -> u32 {
        let is_recent = |(at, place): &&(u64, NodeId)| *place == node && self.now < at + REPORT_LAG_MS;
        self.coordinator.ends.iter().filter(is_recent).count() as u32
    }

    pub(super) fn snapshot(&self, request: &Request) -> Cluster<'_> {
        let awake = self.coordinator.machine.awake(self.now);
        let in_flight = self.in_flight.borrow();
        let is_recent = |at: u64| Duration::from_millis(awake - at) < PEOPLE_MEMORY;
        let mut nodes = Vec::new();
        for (id, connected) in &self.coordinator.sessions {
            nodes.push(NodeSnapshot {
                id: *id,
                audience: connected.audience,
                stores_model: connected.stored.iter().any(|record| record.name == request.model),
                report: connected.report.as_ref().map(|(_, report)| report.clone()),
                report_age: connected.report_age(awake),
                illness: connected.facts.illness,
                lacks_room_to_wake: connected.facts.without_room_to_wake.contains(&request.model),
                in_flight: connected.in_flight(*id, &in_flight),
                just_ended: self.just_ended(*id),
                // Simulated requests have one answer.
                surplus_answers: 0,
                has_had_people: connected.people_seen_at.is_some_and(is_recent),
                context: connected.capacity.context(&request.model),
                speed: connected.model_speeds.get(&request.model).copied(),
                // Simulated models have one version.
                is_outdated: false,
            });
        }
        Cluster { state: &self.coordinator.state, nodes, now_s: self.now_s }
    }

    fn search<'a>(&self, request: &'a Request, avoid: &'a [NodeId]) -> Search<'a> {
        let number = request.id.bits() as u64;
        Search { request, avoid, ingress: self.coordinator.asked_by.get(&number).copied() }
    }

    /// The nodes that the product would ask, in its order.
    fn tries(&self, request: &Request, avoid: &[NodeId]) -> Vec<NodeId> {
        let (search, cluster) = (self.search(request, avoid), self.snapshot(request));
        let now = Duration::from_millis(self.now);
        let by_load = self.coordinator.by_load.as_ref();
        let by_load = by_load.filter(|_| request.class != Class::Batch);
        let hits = match by_load {
            Some(_) => self.warm(request),
            None => self.coordinator.affinity.hits_of(request, &PrefixHashes::of(request), now),
        };
        let candidates = cluster.worth_asking(search, cluster.candidates(request, &hits));
        match by_load {
            Some(by_load) => by_load.order(&candidates, &request.model, avoid, now),
            None => search.tries(candidates).into_iter().map(|route| route.node).collect(),
        }
    }

    /// The node on which a request waits for a more urgent class, if it has to.
    fn parking(&self, request: &Request) -> Option<NodeId> {
        if !self.coordinator.lacks_place(request) {
            return None;
        }
        match self.coordinator.switch(request, self.now, self.now_s)? {
            Switch::Wait(node) => Some(node),
            Switch::Step(_) | Switch::Refused(_) => None,
        }
    }

    /// The connected nodes from which `target` may fetch a request's KV, best first.
    fn kv_sources(&self, cluster: &Cluster<'_>, request: &Request, target: NodeId) -> Vec<KvSource> {
        let (affinity, now) = (&self.coordinator.affinity, Duration::from_millis(self.now));
        let find = |id: NodeId| cluster.nodes.iter().find(|node| node.id == id && self.silence(id).is_none());
        let sources = if self.coordinator.by_load.is_some() {
            by_load::kv_sources(affinity, request, Some(target), now)
        } else {
            let holders = Holders {
                replicas: &cluster.rendezvous_order(request),
                is_live: &|id| find(id).is_some_and(|node| !node.report_age.is_late()),
            };
            affinity.kv_sources_among((request, &PrefixHashes::of(request)), target, holders, now)
        };
        let source = |node: &NodeSnapshot| KvSource { node: node.id, report_age: node.report_age };
        sources.into_iter().filter_map(find).map(source).collect()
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
        let order = self.tries(request, avoid).into_iter().chain(self.parking(request));
        // The machines are chosen here.
        order.map(|node| (node, Seek::Any)).collect()
    }

    fn shed_level(&self, place: NodeId) -> ShedLevel {
        self.coordinator.state.shedding(place).shed_level
    }

    fn silence(&self, place: NodeId) -> Option<(NodeId, Duration)> {
        // Other routers move nothing.
        let connected =
            self.coordinator.sessions.get(&place).filter(|_| self.coordinator.router.is_none())?;
        Some((place, connected.facts.illness?.kill_in()?))
    }

    fn prepare(&self, request: &Request, place: NodeId, avoid: &[NodeId]) -> Request {
        // Other routers move no KV.
        if self.coordinator.router.is_some() {
            let mut sent = request.clone();
            sent.hints.kv_source = None;
            return sent;
        }
        let (search, cluster) = (self.search(request, avoid), self.snapshot(request));
        let sources = self.kv_sources(&cluster, request, place);
        let mut sent = search.request_for(cluster.state, place, sources);
        sent.hints.awaits_place = self.parking(request) == Some(place);
        if self.coordinator.by_load.is_none()
            && let Ok(plan) = cluster.stage_plan(SharedPrefill::default(), search, place)
        {
            plan.announce(request, &mut sent);
            let stages = plan.stages.iter();
            let stages = stages.map(|(node, stage)| (*node, stage_request(&sent, *stage)));
            let number = request.id.bits() as u64;
            self.offered.borrow_mut().push((number, stages.collect()));
        }
        sent
    }

    fn better(&self, request: &Request, than: NodeId) -> Option<NodeId> {
        self.tries(request, &[than]).first().copied()
    }

    fn chosen(&self, place: NodeId, request: &Request) {
        self.in_flight.borrow_mut().push((place, RequestKind::of(request)));
    }

    fn faster(&self, line: &Request, than: NodeId) -> Option<(NodeId, NodeId)> {
        // Spares every other answer a snapshot at each tick.
        if !line.hints.is_job_line {
            return None;
        }
        self.snapshot(line).faster_node(line, than, &self.warm(line)).map(|node| (node, node))
    }

    fn grant(&self, _seek: Seek) -> u64 {
        GRANT_TIMEOUT_MS
    }
}
