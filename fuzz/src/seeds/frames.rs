//! One frame of every message.

use pomona_common::machine::device_failure::{DeviceFailure, DeviceFault};
use pomona_common::machine::launch_limits::Launch;
use pomona_common::protocol::admin::{AdminCall, AdminFrame};
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::protocol::blobs::{BlobRequest, StoredBlob};
use pomona_common::protocol::control::TextBundle;
use pomona_common::protocol::engine::{
    DiskCacheSettings, EngineCommand, EngineEvent, EngineReadings, EngineSettings, ModelOptions,
};
use pomona_common::protocol::generation::{Chunk, TokenLogprob};
use pomona_common::protocol::hub_origin::{HubCommit, HubOrigin};
use pomona_common::protocol::join::{JoinAnswer, JoinRequest};
use pomona_common::protocol::kv_permit::{KvPermit, KvRequest, KvTicket};
use pomona_common::protocol::prefill::PrefillProgress;
use pomona_common::protocol::renew::{RenewAnswer, RenewRequest};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol::trial::{Trial, TrialStage};
use pomona_common::protocol::weights::{Manifest, ManifestFile, WeightsRequest};
use pomona_common::{
    EncoderInput, Encoding, Energy, Failure, GenerationEvent, KeyId, KnobSet, MachineRole, NodeId, Pools,
    Request, Reuse, Seek, Task, TokenId, Vectors,
};

use super::{cloud, engine_knobs, framed, model, text_request};
use crate::targets::TOKENIZER;

/// The corpus numbers the frames in this order, so new ones go last.
pub(super) fn all() -> Vec<Vec<u8>> {
    [
        super::control::frames(),
        engine_messages(),
        waits_and_failures(),
        generation_messages(),
        membership_and_weights_messages(),
        scoring_and_trial_messages(),
        admin_messages(),
        encoding_messages(),
        reuse_messages(),
        kv_permit_messages(),
        batch_call_messages(),
        blob_messages(),
        guard_messages(),
        vec![framed(14, &hub_origin())],
        vec![framed(5, &EngineCommand::Reserve { model: model().name, bytes: 9 })],
    ]
    .concat()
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

fn scoring_and_trial_messages() -> Vec<Vec<u8>> {
    let scoring = Request { task: pomona_common::Task::Score, ..Request::canary(model().name) };
    let scores = Chunk {
        position: 1,
        tokens: vec![5],
        logprobs: vec![TokenLogprob { logprob: -0.5, top: vec![(5, -0.5)] }],
    };
    vec![
        framed(2, &StreamRequest::FetchUsage(String::new())),
        run(scoring.clone()),
        framed(3, &GenerationEvent::Prompt(scores)),
        start(scoring),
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

fn admin_messages() -> Vec<Vec<u8>> {
    let head = AdminFrame::Head { status: 200, content_type: "t".into() };
    vec![
        framed(2, &StreamRequest::Admin(Box::new(AdminCall::get("/a".into())))),
        framed(13, &head),
        framed(13, &AdminFrame::Data(vec![7])),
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
        framed(5, &EngineCommand::FetchKv { sequence: 1, socket }),
        framed(5, &serve),
        framed(5, &EngineCommand::Load { model, folder: "f".into(), options }),
        framed(
            5,
            &EngineCommand::Configure(Box::new(EngineSettings {
                disk_cache: Some(settings),
                ..EngineSettings::default()
            })),
        ),
        framed(3, &GenerationEvent::Reuse(reuse)),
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
        framed(13, &AdminFrame::HeadWith { status: 200, headers }),
    ]
}

fn engine_messages() -> Vec<Vec<u8>> {
    let launch = Some(Launch { sequence: 1, queries: 128, keys: 200 });
    let failure = DeviceFailure { fault: DeviceFault::Watchdog, message: "m".into(), launch };
    let readings = EngineReadings { speeds: super::control::model_speeds(), ..EngineReadings::default() };
    vec![
        framed(5, &EngineCommand::FetchStages { sequence: 1, sockets: vec!["a".into(), "b".into()] }),
        framed(6, &EngineEvent::Report(Box::new(readings))),
        framed(6, &EngineEvent::DeviceFailed(failure)),
        framed(6, &EngineEvent::LimitedContexts([(model().name, 8)].into())),
    ]
}

fn waits_and_failures() -> Vec<Vec<u8>> {
    let progress = PrefillProgress { done: 100, tokens: 900, left_ms: Some(7000) };
    let waits = [
        GenerationEvent::Progress,
        GenerationEvent::AwaitsStages,
        GenerationEvent::Prefill { progress, best_ms: Some(8000) },
        GenerationEvent::Parked { behind: Some(model().name) },
    ];
    let failures = [
        Failure::ContextExceeded { tokens: 9, context: 8 },
        Failure::DeviceFailed { detail: "d".into() },
        Failure::SlowReader,
        Failure::SpoiledAnswer,
        Failure::SuspectedPrompt,
        Failure::unplanned(&model().name),
        Failure::declined(&model().name, "mini"),
    ];
    let limited = super::control::gpu_limits().refusal_at(&model().name, 9).map(Failure::GpuLimited);
    let events = waits.into_iter().chain(failures.into_iter().chain(limited).map(GenerationEvent::Failed));
    events.map(|event| framed(3, &event)).collect()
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

fn guard_messages() -> Vec<Vec<u8>> {
    let mut request = Box::new(Request::new(model().name));
    request.hints.loop_guard = true;
    request.hints.excluded = vec![NodeId::from_bits(2)];
    let start = EngineCommand::Start { sequence: 1, request: request.clone() };
    vec![
        framed(5, &start),
        framed(2, &StreamRequest::Run(request)),
        framed(3, &GenerationEvent::Looped { cycle_tokens: 4 }),
        framed(3, &GenerationEvent::Failed(Failure::StepFailed { detail: "d".into() })),
    ]
}
