//! One frame of every message.

use pomona_common::machine::capacity::{EngineCapacity, MemoryBudget, NodeCapacity};
use pomona_common::machine::device_failure::{DeviceFailure, DeviceFault};
use pomona_common::machine::gate_counters::Speeds;
use pomona_common::machine::gpu_limits::{GpuLimits, LengthLimit, MemoryLimit};
use pomona_common::machine::launch_limits::Launch;
use pomona_common::machine::report::{ClassReport, EngineReport, ModelProgress, NodeReport};
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds, Staging};
use pomona_common::policy::plan::NodeTarget;
use pomona_common::policy::spending::Windows;
use pomona_common::protocol::admin::{AdminCall, AdminFrame};
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::protocol::blobs::{BlobRequest, StoredBlob};
use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage, TextBundle};
use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, RemovedCoordinators};
use pomona_common::protocol::engine::{DiskCacheSettings, EngineCommand, EngineEvent, ModelOptions};
use pomona_common::protocol::generation::{Chunk, TokenLogprob};
use pomona_common::protocol::hub_origin::{HubCommit, HubOrigin};
use pomona_common::protocol::join::{JoinAnswer, JoinRequest};
use pomona_common::protocol::kv_permit::{KvPermit, KvRequest, KvTicket};
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::prefill::{PrefillProgress, RunningPrefill};
use pomona_common::protocol::renew::{RenewAnswer, RenewRequest};
use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol::trial::{Trial, TrialStage};
use pomona_common::protocol::weights::{Manifest, ManifestFile, WeightsRequest};
use pomona_common::vision::{VisionFamily, VisionSpec};
use pomona_common::{
    Class, EncoderInput, Encoding, Energy, Failure, GenerationEvent, Histogram, KeyId, KnobSet, MachineRole,
    NodeId, Pools, Request, Reuse, Seek, Shedding, Task, TokenId, Vectors, Watts,
};

use super::{batch, cloud, engine_knobs, framed, gate_counters, key, knob_set, model, text_request};
use crate::targets::TOKENIZER;

/// The corpus numbers the frames in this order, so new ones go last.
pub(super) fn all() -> Vec<Vec<u8>> {
    [
        node_messages(),
        coordinator_messages(),
        key_messages(),
        generation_messages(),
        membership_and_weights_messages(),
        messages_since_first_release(),
        context_messages(),
        sampling_messages(),
        admin_messages(),
        encoding_messages(),
        reuse_messages(),
        kv_permit_messages(),
        batch_call_messages(),
        blob_messages(),
        guard_and_tuning_messages(),
        super::upkeep::frames(),
        vision_messages(),
        speed_messages(),
        owner_messages(),
        facts_and_waits(),
        device_messages(),
        removals_and_gpu_limits(),
        limits_and_quorums(),
        vec![framed(16, &hub_origin())],
        vec![framed(5, &EngineCommand::Reserve { model: model().name, bytes: 9 })],
    ]
    .concat()
}

fn node_messages() -> Vec<Vec<u8>> {
    let millis = Histogram::new(1.0, 18);
    let class = ClassReport { window_ms: millis.clone(), ttft_ms: millis, ..ClassReport::default() };
    let report = NodeReport {
        engine: Some(EngineReport {
            classes: [(Class::Batch, class)].into(),
            knobs: engine_knobs(),
            ..EngineReport::default()
        }),
        ..NodeReport::default()
    };
    vec![
        framed(0, &NodeMessage::Report(Box::new(report))),
        framed(0, &NodeMessage::Store { models: vec![model()] }),
        framed(0, &NodeMessage::Woke { slept_ms: 7_200_000 }),
        framed(0, &NodeMessage::Room { free_bytes: 64 << 30 }),
        framed(0, &NodeMessage::Configured(Box::new(KnobSet::of(&engine_knobs())))),
        framed(
            0,
            &NodeMessage::KillCauses([(model().name, "jetsam ended it: per-process-limit".into())].into()),
        ),
        framed(0, &NodeMessage::GateCounters(Box::new(gate_counters()))),
        framed(0, &NodeMessage::Speeds(Speeds { answers: 30, slow: 2, steps_percent: Some(60) })),
    ]
}

fn coordinator_messages() -> Vec<Vec<u8>> {
    let target =
        NodeTarget { generation: 3, models: [(model().name, "stored here and fits".to_owned())].into() };
    vec![
        framed(1, &CoordinatorMessage::Target(target)),
        framed(1, &CoordinatorMessage::Coordinators(vec![(1, ([10, 0, 0, 1], 7712).into())])),
        framed(1, &CoordinatorMessage::Lease { applied: 9, ends_s: Some(1_000_000) }),
        framed(1, &CoordinatorMessage::Through(model())),
        framed(1, &CoordinatorMessage::StoreKey(pomona_common::StoreKey([7; 32]))),
        framed(1, &CoordinatorMessage::Shedding { applied: 9, shedding: Shedding::default() }),
        framed(1, &CoordinatorMessage::Knobs(Box::new(knob_set()))),
        framed(1, &CoordinatorMessage::Fallbacks(Box::default())),
        framed(1, &CoordinatorMessage::Slos(Box::default())),
        framed(1, &CoordinatorMessage::Comfort { applied: 9, watts: Some(Watts(35.0)) }),
    ]
}

fn key_messages() -> Vec<Vec<u8>> {
    vec![
        framed(
            1,
            &CoordinatorMessage::Keys { applied: 9, ids: vec![KeyId::from_bits(7)], role: MachineRole::Rack },
        ),
        framed(1, &CoordinatorMessage::Key { applied: 9, id: KeyId::from_bits(7), record: Box::new(key()) }),
        framed(
            1,
            &CoordinatorMessage::Spent {
                applied: 9,
                spent: vec![(batch().spent[0].account.clone(), Windows::default())],
                charged: Some((3, 1)),
            },
        ),
        framed(0, &NodeMessage::Spent(batch())),
    ]
}

fn generation_messages() -> Vec<Vec<u8>> {
    let canary = Request::canary(model().name);
    let pooled = Request { pools: Pools::only([MachineRole::Rack]), ..canary.clone() };
    let forwarded = Request { task: Task::Forward(text_request().into()), ..canary.clone() };
    let moved = Request { seek: Seek::Better, ..forwarded.clone() };
    vec![
        run(canary.clone()),
        run(pooled),
        framed(2, &StreamRequest::Spill(Box::new(text_request()))),
        run(forwarded),
        run(moved),
        framed(3, &GenerationEvent::Text("apples".into())),
        framed(3, &GenerationEvent::Energy(Energy { joules: 12.5, source: "macmon".into() })),
        framed(3, &GenerationEvent::GrantedByCloud(cloud())),
        framed(3, &GenerationEvent::Failed(Failure::EngineLost)),
        framed(4, &bundle()),
        start(canary),
        framed(6, &EngineEvent::Progress(1)),
    ]
}

fn membership_and_weights_messages() -> Vec<Vec<u8>> {
    let node = NodeId::from_bits(7);
    vec![
        framed(7, &join_request()),
        framed(8, &JoinAnswer::Refused("no".into())),
        framed(9, &WeightsRequest::Manifest(model().name)),
        framed(10, &manifest()),
        framed(
            11,
            &RenewRequest {
                certificate: "-----BEGIN CERTIFICATE-----".into(),
                public_key: vec![4; 65],
                signature: vec![1; 70],
            },
        ),
        framed(12, &RenewAnswer::Refused(format!("no node {node}"))),
    ]
}

fn messages_since_first_release() -> Vec<Vec<u8>> {
    let scoring = Request { task: pomona_common::Task::Score, ..Request::canary(model().name) };
    let scores = Chunk {
        position: 1,
        tokens: vec![5],
        logprobs: vec![TokenLogprob { logprob: -0.5, top: vec![(5, -0.5)] }],
    };
    vec![
        framed(1, &CoordinatorMessage::Aliases(Box::default())),
        framed(2, &StreamRequest::FetchUsage(String::new())),
        run(scoring.clone()),
        framed(3, &GenerationEvent::Prompt(scores)),
        start(scoring),
        framed(
            0,
            &NodeMessage::Progress(vec![ModelProgress {
                model: model().name,
                is_copy: true,
                done: 1,
                total: 2,
            }]),
        ),
        framed(2, &StreamRequest::FetchUsage("1:2:3".into())),
        framed(
            2,
            &StreamRequest::TryKnobs(Box::new(Trial {
                run: 1,
                stage: TrialStage::Candidate(KnobSet::of(&engine_knobs())),
            })),
        ),
    ]
}

fn context_messages() -> Vec<Vec<u8>> {
    let engine = EngineCapacity {
        budget: MemoryBudget { kv: 1, scratch: 2 },
        gpu_limit: None,
        cached: 3,
        peak: 4,
        contexts: [(model().name, 8)].into(),
    };
    let contexts = CoordinatorMessage::Contexts(engine.contexts.clone());
    let capacity = NodeCapacity { is_automatic: true, gpu_limit: Some(5), engine: Some(engine) };
    let bounded = Request {
        hints: pomona_common::Hints { boundaries: vec![1], ..pomona_common::Hints::default() },
        ..Request::canary(model().name)
    };
    let exceeded = Failure::ContextExceeded { tokens: 9, context: 8 };
    vec![
        framed(0, &NodeMessage::Capacity(Box::new(capacity))),
        framed(1, &contexts),
        run(bounded),
        framed(3, &GenerationEvent::Progress),
        framed(3, &GenerationEvent::Failed(exceeded)),
    ]
}

fn sampling_messages() -> Vec<Vec<u8>> {
    let defaults = pomona_common::SamplingDefaults::built_in();
    let overrides = pomona_common::SamplingOverrides {
        version: 1,
        models: [(model().name, defaults.clone())].into(),
        efforts: [].into(),
    };
    vec![
        framed(1, &CoordinatorMessage::Sampling(Box::new(overrides))),
        framed(2, &StreamRequest::FetchSampling(model().name)),
        framed(13, &defaults),
    ]
}

fn admin_messages() -> Vec<Vec<u8>> {
    let head = AdminFrame::Head { status: 200, content_type: "t".into() };
    vec![
        framed(2, &StreamRequest::Admin(Box::new(AdminCall::get("/a".into())))),
        framed(14, &head),
        framed(14, &AdminFrame::Data(vec![7])),
    ]
}

fn encoding_messages() -> Vec<Vec<u8>> {
    let inputs = vec![EncoderInput::single(1)];
    let request = Request {
        task: pomona_common::Task::Encode(Encoding { inputs }.into()),
        ..Request::canary(model().name)
    };
    let vectors = Vectors { width: 2, values: vec![0.6, 0.8] };
    vec![start(request.clone()), run(request), framed(3, &GenerationEvent::Vectors(vectors))]
}

fn reuse_messages() -> Vec<Vec<u8>> {
    let reuse = Reuse { disk_tokens: 1, drafted_tokens: 3, accepted_tokens: 2, peer_tokens: 4 };
    let settings = DiskCacheSettings {
        folder: "f".into(),
        secret: [7; 32],
        max_bytes: 1,
        min_free_bytes: 2,
        max_age_s: 3,
        daily_write_bytes: 4,
        scopes: [0, 5].into(),
    };
    let (model, socket) = (model().name, String::from("s"));
    let moved = Request {
        hints: pomona_common::Hints {
            kv_source: Some(NodeId::from_bits(2)),
            ..pomona_common::Hints::default()
        },
        seek: Seek::At(NodeId::from_bits(3)),
        ..Request::canary(model.clone())
    };
    let serve =
        EngineCommand::ServeKv { socket: socket.clone(), model: model.clone(), weights: "w".into(), salt: 5 };
    let options = ModelOptions { kv_bits: Some(8), draft_folder: Some("d".into()) };
    vec![
        run(moved),
        framed(1, &CoordinatorMessage::Draining { applied: 1, is_draining: true }),
        framed(5, &EngineCommand::FetchKv { sequence: 1, socket }),
        framed(5, &serve),
        framed(5, &EngineCommand::ModelOptions { model, options }),
        framed(3, &GenerationEvent::Reuse(reuse)),
        framed(5, &EngineCommand::Speculation(true)),
        framed(5, &EngineCommand::DiskCache(settings)),
    ]
}

fn kv_permit_messages() -> Vec<Vec<u8>> {
    let ticket = KvTicket { nonce: u128::MAX, source: NodeId::from_bits(1), target: NodeId::from_bits(2) };
    let request = KvRequest {
        request: pomona_common::RequestId::from_bits(3),
        source: ticket.source,
        model: model().name,
        weights: "w".into(),
        salt: 5,
        pools: Pools::only([MachineRole::Rack]),
    };
    vec![
        framed(2, &StreamRequest::PermitKv(Box::new(request.clone()))),
        framed(2, &StreamRequest::ExpectKv(Box::new(KvPermit { ticket, request }))),
        framed(9, &WeightsRequest::Kv(ticket)),
    ]
}

fn blob_messages() -> Vec<Vec<u8>> {
    let blob = pomona_common::BlobRef { digest: pomona_common::BlobDigest([7; 32]), bytes: u64::MAX };
    let stored = StoredBlob { blob, generation: 1, age_s: 2 };
    let requests = [
        BlobRequest::Put(blob),
        BlobRequest::Get(blob),
        BlobRequest::List,
        BlobRequest::ListPinned,
        BlobRequest::Delete(vec![stored]),
    ];
    let frames = requests.map(|request| framed(2, &StreamRequest::Blob(Box::new(request))));
    frames.into()
}

fn batch_call_messages() -> Vec<Vec<u8>> {
    let headers = vec![("content-length".to_owned(), "7".to_owned())];
    let call = BatchCall {
        method: "POST".into(),
        path: "/v1/files".into(),
        headers: headers.clone(),
        key: Some(KeyId::from_bits(1)),
        base_url: "http://h".into(),
    };
    vec![
        framed(2, &StreamRequest::Batch(Box::new(call))),
        framed(14, &AdminFrame::HeadWith { status: 200, headers }),
    ]
}

fn vision_messages() -> Vec<Vec<u8>> {
    let spec = VisionSpec { family: VisionFamily::Qwen { cell: 32 }, image_token: 7 };
    vec![framed(2, &StreamRequest::FetchVision(model().name)), framed(15, &Ok::<_, Failure>(Some(spec)))]
}

fn speed_messages() -> Vec<Vec<u8>> {
    let speed = ModelSpeed {
        prefill_ns_per_token: Some(4_000_000),
        context_unit: 30_000,
        decode_ns_per_token: None,
        staging: Some(Staging {
            layers: 64,
            kv_bytes_per_token: 65_536,
            activation_bytes_per_token: 10_240,
            layout: 7,
        }),
    };
    let speeds = ModelSpeeds::from([(model().name, speed)]);
    let fetch = EngineCommand::FetchStages { sequence: 1, sockets: vec!["a".into(), "b".into()] };
    vec![
        framed(0, &NodeMessage::ModelSpeeds(speeds.clone())),
        framed(5, &EngineCommand::ReportSpeeds),
        framed(5, &fetch),
        framed(6, &EngineEvent::Speeds(speeds)),
        framed(3, &GenerationEvent::AwaitsStages),
    ]
}

fn removals_and_gpu_limits() -> Vec<Vec<u8>> {
    let removed = RemovedCoordinators { epoch: 1, numbers: [2].into(), ranges: [].into() };
    let gpu_limits = GpuLimits {
        lengths: [(
            model().name,
            LengthLimit { tokens: 8, left_s: 300, is_first: false, longest_answered: None },
        )]
        .into(),
        memory: Some(MemoryLimit { percent: 75, left_s: 1800, lengths: [].into() }),
    };
    let too_long = Failure::DeviceFailed { detail: "d".into(), too_long: Some((9, 8)) };

    vec![
        framed(
            1,
            &CoordinatorMessage::Facts(Box::new(CoordinatorFacts { removed, ..CoordinatorFacts::default() })),
        ),
        framed(0, &NodeMessage::Facts(Box::new(NodeFacts { gpu_limits, ..NodeFacts::default() }))),
        framed(3, &GenerationEvent::Failed(too_long)),
        framed(3, &GenerationEvent::Failed(Failure::SlowReader)),
    ]
}

fn limits_and_quorums() -> Vec<Vec<u8>> {
    let limit = LengthLimit { tokens: 8, left_s: 300, is_first: true, longest_answered: Some(20) };
    let memory = MemoryLimit { percent: 75, left_s: 1800, lengths: [(model().name, limit)].into() };
    let gpu_limits = GpuLimits { memory: Some(memory), ..GpuLimits::default() };
    let refusal = gpu_limits.refusal_at(&model().name, 9).map(Failure::GpuLimited);
    let removed = RemovedCoordinators { epoch: 1, numbers: [2].into(), ranges: [(4, 1000)].into() };
    let facts = CoordinatorFacts { removed, quorum: [1, 3].into(), ..CoordinatorFacts::default() };

    let mut frames = vec![
        framed(1, &CoordinatorMessage::Facts(Box::new(facts))),
        framed(
            0,
            &NodeMessage::Facts(Box::new(NodeFacts {
                gpu_limits,
                copy_epoch: Some(7),
                ..NodeFacts::default()
            })),
        ),
        framed(5, &EngineCommand::MemoryShare(75)),
        framed(6, &EngineEvent::LimitedContexts([(model().name, 8)].into())),
    ];
    frames.extend(refusal.map(|refusal| framed(3, &GenerationEvent::Failed(refusal))));
    frames
}

fn facts_and_waits() -> Vec<Vec<u8>> {
    let progress = PrefillProgress { done: 100, tokens: 900, left_ms: Some(7000) };
    let facts = NodeFacts {
        stall_cause: Some(StallCause::PowerBudget { budget: Watts(45.0), draw: Some(Watts(60.0)) }),
        prefills: vec![RunningPrefill { model: model().name, progress }],
        uses: Some(
            [(model().name, ModelUse { class: Some(Class::Batch), idle_s: 3, ..ModelUse::default() })].into(),
        ),
        parked: [(model().name, 2)].into(),
        failed_loads: [model().name].into(),
        ..NodeFacts::default()
    };
    let withheld = CoordinatorFacts {
        withheld: [model().name].into(),
        lacks_models: true,
        ..CoordinatorFacts::default()
    };
    vec![
        framed(3, &GenerationEvent::Prefill { progress, best_ms: Some(8000) }),
        framed(0, &NodeMessage::Facts(Box::new(facts))),
        framed(1, &CoordinatorMessage::Facts(Box::new(withheld))),
        framed(3, &GenerationEvent::Parked { behind: Some(model().name) }),
    ]
}

fn device_messages() -> Vec<Vec<u8>> {
    let launch = Some(Launch { sequence: 1, queries: 128, keys: 200 });
    let failure = DeviceFailure { fault: DeviceFault::Watchdog, message: "m".into(), launch };
    vec![framed(6, &EngineEvent::DeviceFailed(failure))]
}

fn owner_messages() -> Vec<Vec<u8>> {
    vec![framed(5, &EngineCommand::AgentPace(20)), framed(0, &NodeMessage::Declines(true))]
}

fn run(request: Request) -> Vec<u8> {
    framed(2, &StreamRequest::Run(Box::new(request)))
}

fn start(request: Request) -> Vec<u8> {
    let request = Box::new(request);
    framed(5, &EngineCommand::Start { sequence: 1, request })
}

fn bundle() -> TextBundle {
    TextBundle {
        tokenizer_json: TOKENIZER.as_bytes().to_vec(),
        chat_template: "{{ messages[0].content }}".into(),
        stop_tokens: vec![2],
        bos_token: "a".into(),
        eos_token: "b".into(),
        add_bos: true,
        vocab: 4,
    }
}

fn join_request() -> JoinRequest {
    JoinRequest {
        token: TokenId::from_bits(1),
        node: NodeId::from_bits(2),
        name: "mini".into(),
        public_key: vec![4; 65],
        proof: [7; 32],
        signature: vec![1; 70],
    }
}

fn manifest() -> Manifest {
    Manifest {
        files: vec![ManifestFile {
            name: "model.safetensors".into(),
            bytes: 5 << 20,
            chunks: vec![[1; 32], [2; 32]],
        }],
    }
}

fn hub_origin() -> HubOrigin {
    let paths = [("model.safetensors".to_owned(), "4bit/model.safetensors".to_owned())].into();
    let commits = vec![HubCommit { repository: model().name, commit: "c".repeat(40), paths }];
    HubOrigin { commits, ..HubOrigin::default() }
}

fn guard_and_tuning_messages() -> Vec<Vec<u8>> {
    let mut request = Box::new(Request::new(model().name));
    request.hints.loop_guard = true;
    request.hints.excluded = vec![NodeId::from_bits(2)];
    let start = EngineCommand::Start { sequence: 1, request: request.clone() };
    vec![
        framed(5, &start),
        framed(2, &StreamRequest::Run(request)),
        framed(3, &GenerationEvent::Looped { cycle_tokens: 4 }),
        framed(3, &GenerationEvent::Failed(Failure::StepFailed { detail: "d".into() })),
        framed(5, &EngineCommand::TuningFolder("f".into())),
        framed(5, &EngineCommand::MayTune(true)),
    ]
}
