//! Each row of a table changes one cluster of four idle nodes that all have the model.

mod bursts;
mod illness;
mod owners;
mod refusals;
mod requests;
mod sources;
mod speeds;
mod standby;
mod stops;
mod tries;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use pomona_common::machine::report::{EngineReport, LoadedModel, NodeReport};
use pomona_common::{
    Audience, Class, Failure, Fallbacks, MachineRole, ModelDigests, ModelName, ModelRecord, NodeId, Pools,
    Request, Seek, ShedLevel, Task,
};
use pomona_routing::{PrefixHit, ReportAge};

use super::*;
use crate::records::placement::Availability;
use crate::records::sets::Revision;
use crate::state::{ClusterState, NodeRecord};

const LAPTOP: NodeId = NodeId::from_bits(1);
const RACK: NodeId = NodeId::from_bits(2);
/// A second rack machine.
const SPARE: NodeId = NodeId::from_bits(3);
const RENTED: NodeId = NodeId::from_bits(4);

struct Scene {
    state: ClusterState,
    nodes: Vec<NodeSnapshot>,
    hits: BTreeMap<NodeId, PrefixHit>,
    request: Request,
    avoid: Vec<NodeId>,
    ingress: Option<NodeId>,
}

/// A name, a change of the scene, and the expected decision.
type Case<T> = (&'static str, fn(&mut Scene), T);

fn check<T: Debug, U: Debug + PartialEq<T>>(base: fn() -> Scene, decide: fn(&Scene) -> U, cases: &[Case<T>]) {
    for (name, change, expected) in cases {
        let mut scene = base();
        change(&mut scene);
        assert_eq!(decide(&scene), *expected, "{name}");
    }
}

fn model() -> ModelName {
    "org/a".parse().unwrap()
}

/// A request whose rendezvous order has `RACK` before `SPARE`.
fn plain_request() -> Request {
    Request { cache_salt: 1, ..Request::new(model()) }
}

impl Scene {
    fn new() -> Self {
        let mut state = ClusterState::default();
        let record = ModelRecord {
            name: model(),
            digests: ModelDigests::default(),
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 1,
            created_s: 0,
        };
        state.catalogue.insert(model(), record);
        let engine =
            EngineReport { models: [(model(), LoadedModel::default())].into(), ..EngineReport::default() };
        let report = Arc::new(NodeReport { engine: Some(engine), ..NodeReport::default() });
        let mut nodes = Vec::new();
        for (id, role) in [
            (LAPTOP, MachineRole::Laptop),
            (RACK, MachineRole::Rack),
            (SPARE, MachineRole::Rack),
            (RENTED, MachineRole::Rented),
        ] {
            let record = NodeRecord { role, ..NodeRecord::default() };
            state.nodes.insert(id, record);
            let target = state.plan.nodes.entry(id).or_default();
            target.models.insert(model(), String::new());
            nodes.push(NodeSnapshot {
                id,
                audience: Audience::Team,
                stores_model: true,
                report: Some(report.clone()),
                report_age: ReportAge::NOW,
                illness: None,
                lacks_room_to_wake: false,
                in_flight: InFlightRequests::default(),
                just_ended: 0,
                surplus_answers: 0,
                has_had_people: false,
                context: None,
                speed: None,
                is_outdated: false,
            });
        }
        Self {
            state,
            nodes,
            hits: BTreeMap::new(),
            request: plain_request(),
            avoid: Vec::new(),
            ingress: None,
        }
    }

    fn loaded_only_on_rack() -> Self {
        let mut scene = Self::new();
        for id in [LAPTOP, SPARE, RENTED] {
            scene.node(id).report = None;
        }
        scene
    }

    fn seeking_better() -> Self {
        let mut scene = Self::new();
        scene.request.seek = Seek::Better;
        scene
    }

    fn node(&mut self, id: NodeId) -> &mut NodeSnapshot {
        self.nodes.iter_mut().find(|node| node.id == id).unwrap()
    }

    fn engine(&mut self, id: NodeId) -> &mut EngineReport {
        let report = Arc::make_mut(self.node(id).report.as_mut().unwrap());
        report.engine.as_mut().unwrap()
    }

    /// Opens so many requests like the scene's on a node.
    fn send(&mut self, id: NodeId, count: u32) {
        let kind = RequestKind::of(&self.request);
        (0..count).for_each(|_| self.node(id).in_flight.begin(kind));
    }

    fn fill_slots(&mut self, id: NodeId) {
        let engine = self.engine(id);
        let slots = engine.knobs.interactive.max_slots;
        engine.classes.entry(Class::Interactive).or_default().running = slots;
    }

    fn drain(&mut self, id: NodeId) {
        let draining = Availability::Draining { until_s: 60 };
        self.state.placement.availability.insert(id, draining);
    }

    fn stop(&mut self, id: NodeId) {
        self.state.stops.entry(model()).or_default().insert(id, 0);
    }

    /// Has a node shed load, and asks for this class.
    fn shed(&mut self, id: NodeId, class: Class) {
        let record = self.state.offload.shed.entry(id).or_default();
        record.shedding.shed_level = ShedLevel::Hold;
        self.request.class = class;
    }

    fn cache_prefix(&mut self, id: NodeId) {
        self.hits.insert(id, PrefixHit { tokens: 64, own: 64 });
    }

    fn make_private(&mut self) {
        self.state.clouds.private.insert(model());
    }

    fn cluster(&self) -> Cluster<'_> {
        Cluster { state: &self.state, nodes: self.nodes.clone(), now_s: 0 }
    }

    fn search(&self) -> Search<'_> {
        Search { request: &self.request, avoid: &self.avoid, ingress: self.ingress }
    }

    fn tries(&self) -> Vec<NodeId> {
        let cluster = self.cluster();
        let loaded = cluster.candidates(&self.request, &self.hits);
        let routes = self.search().tries(cluster.worth_asking(self.search(), loaded));
        routes.iter().map(|route| route.node).collect()
    }

    fn waits(&self) -> bool {
        let loaded = self.cluster().candidates(&self.request, &self.hits);
        waits_for_replica(&self.request, &loaded)
    }

    /// The request for `RACK`, with all other nodes as sources, the last one first.
    fn sent(&self) -> Request {
        let others = self.nodes.iter().rev().filter(|node| node.id != RACK);
        let sources = others.map(|node| KvSource { node: node.id, report_age: node.report_age });
        self.search().request_for(&self.state, RACK, sources)
    }

    fn restriction(&self) -> String {
        self.cluster().restriction(&self.request).map_or_default(detail)
    }
}

fn detail(failure: Failure) -> String {
    let Failure::ModelNotLoaded { detail, .. } = failure else {
        panic!("{failure:?}");
    };
    detail
}
