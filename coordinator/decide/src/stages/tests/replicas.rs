//! Each case changes a cluster of three idle rack minis. The first one decodes.

use std::sync::Arc;

use pomona_common::machine::report::{EngineReport, LoadedModel, NodeReport};
use pomona_common::request::PromptImage;
use pomona_common::{
    Audience, Class, Line, MachineRole, ModelDigests, ModelRecord, Pools, Request, ShedLevel, Task,
};
use pomona_routing::ReportAge;

use super::*;
use crate::dispatch::{Cluster, InFlightRequests, NodeSnapshot, RequestKind, Search};
use crate::records::placement::Availability;
use crate::state::{ClusterState, NodeRecord};

const TOKENS: u32 = 32_000;
const ROW_BYTES: u64 = (TOKENS as u64 + 3072) * STAGING.kv_bytes_per_token;
const DECODER: NodeId = NodeId::from_bits(0);
const HELPER: NodeId = NodeId::from_bits(1);

struct Scene {
    state: ClusterState,
    nodes: Vec<NodeSnapshot>,
    request: Request,
    avoid: Vec<NodeId>,
    ingress: Option<NodeId>,
}

type Case = (&'static str, fn(&mut Scene));

impl Scene {
    fn new() -> Self {
        let request = Request { prompt: (0..TOKENS).collect(), ..Request::new("org/a".parse().unwrap()) };
        let mut state = ClusterState::default();
        let record = ModelRecord {
            name: request.model.clone(),
            digests: ModelDigests::default(),
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 2 * TOKENS,
            created_s: 0,
        };
        state.catalogue.insert(request.model.clone(), record);
        let mut engine = EngineReport {
            models: [(request.model.clone(), LoadedModel::default())].into(),
            ..EngineReport::default()
        };
        engine.knobs.kv_budget_bytes = 2 * ROW_BYTES;
        let report = Arc::new(NodeReport { engine: Some(engine), ..NodeReport::default() });
        let mut nodes = Vec::new();
        for id in [0, 1, 2].map(NodeId::from_bits) {
            let record = NodeRecord { role: MachineRole::Rack, ..NodeRecord::default() };
            state.nodes.insert(id, record);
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
                speed: Some(MINI),
                is_outdated: false,
            });
        }
        Self { state, nodes, request, avoid: Vec::new(), ingress: None }
    }

    fn engine(&mut self, index: usize) -> &mut EngineReport {
        let report = Arc::make_mut(self.nodes[index].report.as_mut().unwrap());
        report.engine.as_mut().unwrap()
    }

    fn report_running(&mut self, index: usize, running: u32) {
        self.engine(index).classes.entry(Class::Interactive).or_default().running = running;
    }

    fn run_job(&mut self) {
        for index in 0..self.nodes.len() {
            self.engine(index).classes.entry(Class::Batch).or_default().running = 32;
            self.nodes[index].in_flight.begin(RequestKind {
                class: Class::Batch,
                is_editors: false,
                is_surplus: false,
            });
        }
    }

    fn set_role(&mut self, node: NodeId, role: MachineRole) {
        self.state.nodes.get_mut(&node).unwrap().role = role;
    }

    fn plan(&self) -> Result<StagePlan, Unshared> {
        let cluster = Cluster { state: &self.state, nodes: self.nodes.clone(), now_s: 0 };
        let search = Search { request: &self.request, avoid: &self.avoid, ingress: self.ingress };
        cluster.stage_plan(SharedPrefill::Auto, search, DECODER)
    }
}

fn check(cases: &[Case], expected: Result<&[u128], Unshared>) {
    for (name, change) in cases {
        let mut scene = Scene::new();
        change(&mut scene);
        let ids =
            |plan: StagePlan| -> Vec<u128> { plan.stages.iter().map(|(node, _)| node.bits()).collect() };
        assert_eq!(scene.plan().map(ids), expected.map(<[u128]>::to_vec), "{name}");
    }
}

#[test]
fn idle_rack_replicas_take_part() {
    let cases: &[Case] = &[
        ("idle", |_| ()),
        ("background", |s| s.request.class = Class::Background),
        ("the decoder reports the last turn", |s| s.report_running(0, 1)),
        ("beside a job", Scene::run_job),
        ("through a node of the team", |s| s.ingress = Some(HELPER)),
        ("a key for the rack only", |s| s.request.pools = Pools::only([MachineRole::Rack])),
    ];
    check(cases, Ok(&[1, 2, 0]));
}

#[test]
fn other_replicas_are_left_out() {
    let cases: &[Case] = &[
        ("laptop", |s| s.set_role(HELPER, MachineRole::Laptop)),
        ("rented", |s| s.set_role(HELPER, MachineRole::Rented)),
        ("no speeds", |s| s.nodes[1].speed = None),
        ("other version", |s| s.nodes[1].is_outdated = true),
        ("not loaded", |s| s.engine(1).models.clear()),
        ("small context", |s| s.nodes[1].context = Some(TOKENS)),
        ("just asked", |s| s.nodes[1].in_flight.begin(RequestKind::of(&s.request))),
        ("busy", |s| s.report_running(1, 1)),
        ("busy beside a job", |s| {
            s.run_job();
            s.report_running(1, 1);
        }),
        ("silent", |s| s.nodes[1].report_age.age_ms = 60_000),
        ("far away", |s| s.nodes[1].report_age.line = Line::Wan),
        ("has failed this answer", |s| s.avoid.push(HELPER)),
        ("excluded", |s| s.request.hints.excluded.push(HELPER)),
        ("drained", |s| {
            let draining = Availability::Draining { until_s: 60 };
            s.state.placement.availability.insert(HELPER, draining);
        }),
        ("sheds work", |s| {
            s.state.offload.shed.entry(HELPER).or_default().shedding.shed_level = ShedLevel::Hold;
        }),
    ];
    check(cases, Ok(&[2, 0]));
}

#[test]
fn the_decoder_has_to_be_an_idle_rack_machine_with_memory() {
    let cases: &[Case] = &[
        ("laptop", |s| s.set_role(DECODER, MachineRole::Laptop)),
        ("just asked", |s| s.nodes[0].in_flight.begin(RequestKind::of(&s.request))),
        ("busy", |s| s.report_running(0, 2)),
        ("outside the pools", |s| s.request.pools = Pools::only([MachineRole::Laptop])),
    ];
    check(cases, Err(Unshared::DecoderUnfit));
    let small: &[Case] = &[("1.4 rows", |s| s.engine(0).knobs.kv_budget_bytes = ROW_BYTES * 14 / 10)];
    check(small, Err(Unshared::NoMemory));
    let enough: &[Case] = &[("1.5 rows", |s| s.engine(0).knobs.kv_budget_bytes = ROW_BYTES * 15 / 10)];
    check(enough, Ok(&[1, 2, 0]));
}

#[test]
fn other_kinds_of_request_are_not_shared() {
    let cases: &[Case] = &[
        ("batch", |s| s.request.class = Class::Batch),
        ("scores", |s| s.request.task = Task::Score),
        ("warm-up", |s| s.request.task = Task::WarmUp { max_tokens: 1 }),
        ("has begun", |s| s.request.resume.push(1)),
        ("replaced weights", |s| s.request.digests.weights = "older".to_owned()),
        ("through a rented node", |s| {
            s.set_role(HELPER, MachineRole::Rented);
            s.ingress = Some(HELPER);
        }),
        ("image", |s| {
            s.request.images.push(PromptImage {
                start: 0,
                end: 8,
                width: 64,
                height: 128,
                file: Vec::new().into(),
            });
        }),
    ];
    check(cases, Err(Unshared::Unsuited));
}

#[test]
fn a_stage_has_the_scope_of_its_answer_and_yields_to_editors() {
    let mut scene = Scene::new();
    scene.request.cache_salt = 7;
    scene.request.pools = Pools::only([MachineRole::Rack]);
    scene.request.hints.kv_source = Some(HELPER);
    let plan = scene.plan().unwrap();
    let mut sent = Request { pools: Pools::default(), ..scene.request.clone() };
    plan.announce(&scene.request, &mut sent);
    assert_eq!((sent.hints.stages.len(), sent.hints.stages_below), (3, plan.worth_below));
    let stage = stage_request(&sent, plan.stages[1].1);
    assert_eq!((stage.cache_salt, &stage.pools), (7, &scene.request.pools));
    assert_eq!((stage.class, stage.hints.kv_source), (Class::Background, None));
    assert_eq!(stage.task.stage().and_then(|stage| stage.upstream), Some(HELPER));
}
