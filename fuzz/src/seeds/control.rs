//! A frame for every message on the control stream.

use pomona_common::machine::gpu_limits::{GpuLimits, LengthLimit, MemoryLimit};
use pomona_common::machine::report::{ClassReport, EngineReport, ModelProgress, NodeReport};
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds, Staging};
use pomona_common::model_versions::{ModelVersion, ModelVersions, TestLoad};
use pomona_common::policy::plan::NodeTarget;
use pomona_common::policy::spending::Windows;
use pomona_common::protocol::control::{CoordinatorMessage, Hello, NodeMessage, Report};
use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, RemovedCoordinators};
use pomona_common::protocol::instructions::{Agreed, Instructions};
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::protocol::store_listing::StoreListing;
use pomona_common::version_settings::{SettingsRank, ToldSettings, VersionSettings};
use pomona_common::vision::{VisionFamily, VisionSpec};
use pomona_common::{
    Class, KeyId, MachineRole, NodeId, SamplingDefaults, SamplingOverrides, StoreKey, Watts,
};

use super::{batch, engine_knobs, framed, gate_counters, key, knob_set, model};

pub(super) fn frames() -> Vec<Vec<u8>> {
    let hello =
        Hello { name: "mini".into(), configured: Some(knob_set()), store: store(), ..Hello::default() };
    let of_nodes = [
        NodeMessage::Hello(Box::new(hello)),
        NodeMessage::AskQuorum,
        NodeMessage::Store(Box::new(store())),
        NodeMessage::Report(Box::new(report())),
        NodeMessage::Renew { public_key: vec![4; 65] },
        NodeMessage::Evicted,
        NodeMessage::Spent(batch()),
    ];

    let (applied, id) = (9, KeyId::from_bits(7));
    let spent = vec![(batch().spent[0].account.clone(), Windows::default())];
    let of_coordinators = [
        CoordinatorMessage::Welcome { version: "1".into() },
        CoordinatorMessage::Facts(Box::new(coordinator_facts())),
        CoordinatorMessage::Instructions { position: applied, instructions: Box::new(instructions()) },
        CoordinatorMessage::ReturnToPlan,
        CoordinatorMessage::Renewed { certificate: "c".into() },
        CoordinatorMessage::Fetch { record: model(), sources: vec![([10, 0, 0, 1], 7713).into()] },
        CoordinatorMessage::Through(model()),
        CoordinatorMessage::Give,
        CoordinatorMessage::Evict,
        CoordinatorMessage::StoreKey(StoreKey([7; 32])),
        CoordinatorMessage::Keys { applied, ids: vec![id], role: MachineRole::Rack },
        CoordinatorMessage::Key { applied, id, record: Box::new(key()) },
        CoordinatorMessage::Spent { applied, spent, charged: Some((3, 1)) },
    ];
    let of_nodes = of_nodes.iter().map(|message| framed(0, message));
    of_nodes.chain(of_coordinators.iter().map(|message| framed(1, message))).collect()
}

fn settings() -> VersionSettings {
    let vision = VisionSpec { family: VisionFamily::Qwen { cell: 32 }, image_token: 7 };
    VersionSettings { sampling: SamplingDefaults::built_in(), vision: Some(vision) }
}

fn store() -> StoreListing {
    let version = ModelVersion { record: model(), files: "f".into(), replaces: vec![model().digests] };
    let test_load = Some(TestLoad::failed("no memory"));
    let versions = ModelVersions { current: Some(version.clone()), next: Some(version), test_load };
    StoreListing {
        versions: [(model().name, versions)].into(),
        settings: [(model().name, settings())].into(),
        unpublished: ["w".to_owned()].into(),
        ..StoreListing::default()
    }
}

pub(super) fn model_speeds() -> ModelSpeeds {
    let staging =
        Staging { layers: 64, kv_bytes_per_token: 65_536, activation_bytes_per_token: 10_240, layout: 7 };
    let speed = ModelSpeed {
        prefill_ns_per_token: Some(4_000_000),
        context_unit: 30_000,
        decode_ns_per_token: None,
        staging: Some(staging),
    };
    [(model().name, speed)].into()
}

pub(super) fn gpu_limits() -> GpuLimits {
    let limit = LengthLimit { tokens: 8, left_s: 300, is_first: true, longest_answered: Some(20) };
    let memory = MemoryLimit { percent: 75, left_s: 1800, lengths: [(model().name, limit)].into() };
    GpuLimits { memory: Some(memory), ..GpuLimits::default() }
}

fn report() -> Report {
    let classes = [(Class::Batch, ClassReport::default())].into();
    let engine = EngineReport { classes, knobs: engine_knobs(), ..EngineReport::default() };
    let facts = NodeFacts {
        stall_cause: Some(StallCause::PowerBudget { budget: Watts(45.0), draw: Some(Watts(60.0)) }),
        uses: [(model().name, ModelUse { class: Some(Class::Batch), idle_s: 3, ..ModelUse::default() })]
            .into(),
        gpu_limits: gpu_limits(),
        ..NodeFacts::default()
    };
    Report {
        readings: NodeReport { engine: Some(engine), ..NodeReport::default() },
        facts,
        model_speeds: model_speeds(),
        gate_counters: gate_counters(),
        progress: vec![ModelProgress { model: model().name, is_copy: true, done: 1, total: 2 }],
        disk_free: Some(64 << 30),
        ..Report::default()
    }
}

fn coordinator_facts() -> CoordinatorFacts {
    CoordinatorFacts {
        settings: [(
            model().name,
            (model().digests, ToldSettings { settings: settings(), rank: SettingsRank::default() }),
        )]
        .into(),
        contexts: [(model().name, 8)].into(),
        removed: RemovedCoordinators { epoch: 1, numbers: [2].into(), ranges: [(4, 1000)].into() },
        quorum: [1, 3].into(),
        ..CoordinatorFacts::default()
    }
}

fn instructions() -> Instructions {
    let models = [(model().name, SamplingDefaults::built_in())].into();
    let agreed = Agreed {
        knobs: Some(knob_set()),
        fallbacks: Some(Default::default()),
        slos: Some(Default::default()),
        aliases: Some(Default::default()),
        sampling: Some(SamplingOverrides { version: 1, models, efforts: [].into() }),
        truncation: Some(Default::default()),
    };
    Instructions {
        target: Some(NodeTarget { generation: 3, models: [(model().name, "it fits".to_owned())].into() }),
        catalogue: vec![model()].into(),
        lease_ends_s: Some(1_000_000),
        members: [NodeId::from_bits(7)].into(),
        coordinators: vec![(1, ([10, 0, 0, 1], 7712).into())],
        power_budget: Some(Watts(35.0)),
        agreed,
        ..Instructions::default()
    }
}
