//! Meaningful inputs that seed the corpus. `POMONA_WRITE_CORPUS=1 cargo test -p
//! pomona-fuzz` writes those that are missing.

mod batch_commands;
mod control;
mod frames;
mod stops;
mod upkeep;

use std::collections::BTreeMap;

use pomona_common::machine::gate_counters::{FirstToken, GateCounters};
use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::policy::key::{KeyHash, KeyLimits, KeyRecord, KeyTerms};
use pomona_common::policy::spending::{Account, Amount, Batch, IngressId, Spent};
use pomona_common::{
    Class, CloudName, ClusterId, EngineKnobs, KeyId, KeyPrint, KnobSet, MachineRole, ModelDigests,
    ModelRecord, Money, NodeId, Pools, RequestId, ShedLevel, TextPrompt, TextRequest, TokenId, TokenVerifier,
};
use pomona_decide::gates::{Sample, Transition};
use pomona_decide::{
    Admits, Approval, AuditRecord, Audited, Availability, CloudUsage, ClusterState, Comfort, Command, Keep,
    Lease, ModelPolicy, Move, PlanStep, Proposal, Replicas, Reserved, Revision, ShedRecord, Spill, SpillId,
    TokenRecord, apply_proposal,
};
use pomona_wire::{Message, stored};

/// The inputs of a target, each with a name.
pub fn of(target: &str) -> Vec<(String, Vec<u8>)> {
    let named = |inputs: Vec<Vec<u8>>| -> Vec<(String, Vec<u8>)> {
        let numbered = inputs.into_iter().enumerate();
        numbered.map(|(i, bytes)| (format!("seed-{i:02}"), bytes)).collect()
    };
    let texts = |texts: &[&str]| named(texts.iter().map(|text| text.as_bytes().to_vec()).collect());
    match target {
        "frame" => named(frames::all()),
        "named_request" => named(crate::named_request::seeds()),
        "stored" => {
            let mut inputs = states(commands());
            inputs.extend(states(upkeep::commands()).pop());
            inputs.extend(states(stops::commands()).pop());
            named(inputs)
        }
        "command" => named(vec![
            commands().iter().flat_map(length_prefixed).collect(),
            length_prefixed(&sampling_command()),
            batch_commands::all().iter().flat_map(length_prefixed).collect(),
            upkeep::commands().iter().flat_map(length_prefixed).collect(),
            stops::commands().iter().flat_map(length_prefixed).collect(),
            length_prefixed(&Command::GrantFormerCoordinator {
                node: NodeId::from_bits(7),
                name: "anna".into(),
                now_s: 100,
            }),
            length_prefixed(&Command::SkipCoordinatorNumbers { last: 1000 }),
            length_prefixed(&Command::CapUses { now_s: 100 }),
            length_prefixed(&Command::ProlongKey { id: KeyId::from_bits(3), terms: Box::default(), expires_s: 900 }),
            length_prefixed(&Command::MarkUnpublished("ab12".into())),
        ]),
        "cloud_events" => texts(&[
            "\u{5}: hello\n\ndata: {\"choices\":[{\"delta\":{\"content\":\"a\"}}]}\n\ndata: {\"choices\":[{\"delta\":{},\"finish_reason\":\"stop\"}],\"usage\":{\"prompt_tokens\":1,\"completion_tokens\":1}}\n\ndata: [DONE]\n\n",
            "\u{1}event: x\r\ndata: {\"choices\":[{\"text\":\"b\",\"finish_reason\":\"length\"}]}\r\n\r\n",
            "\u{40}data: {\"error\":{\"message\":\"no\"}}\n\n",
        ]),
        "join_token" => texts(&["pomona-join-1-", "pomona-join-1-00000000000000000000000000000001-x"]),
        "request" => texts(&[
            r#" {"model":"m","messages":[{"role":"user","content":"hi"}],"stream":true,"max_tokens":5}"#,
            "!{\"model\":\"m\",\"prompt\":\"hi\",\"temperature\":0.5,\"stop\":[\"a\"],\"n\":2,\"logprobs\":3}",
            r#" {"model":"m","messages":[{"role":"user","content":[{"type":"text","text":"hi"}]}],"seed":-1}"#,
        ]),
        "template" => texts(&[
            "{% for m in messages %}<|{{ m.role }}|>{{ m.content | trim }}\n{% endfor %}{% if add_generation_prompt %}>{% endif %}",
            "{%- macro x(a) -%}{{ a * 3 }}{%- endmacro -%}{{ x(bos_token) }}{{ raise_exception('no') }}",
            "{% for i in range(1000000) %}{% for j in range(1000000) %}{{ i }}{% endfor %}{% endfor %}",
        ]),
        "image" => named(crate::image::seeds()),
        "calls" => texts(&crate::calls::SEEDS),
        "model_config" => texts(&[
            r#"{"model_type":"llama","hidden_size":64,"num_hidden_layers":2,"intermediate_size":128,"num_attention_heads":4,"num_key_value_heads":2,"rms_norm_eps":1e-5,"vocab_size":100,"rope_theta":10000.0,"max_position_embeddings":2048,"quantization":{"group_size":64,"bits":4}}"#,
            r#"{"model_type":"llama","hidden_size":18446744073709551615,"num_attention_heads":0}"#,
        ]),
        "safetensors_header" => named(vec![safetensors()]),
        "gguf" => named(vec![b"GGUF\x03\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x14\0\0\0\0\0\0\0general.architecture\x08\0\0\0\x05\0\0\0\0\0\0\0llama".to_vec()]),
        "kv_block" => named(crate::kv_block::seeds()),
        "kv_transfer" => named(crate::kv_transfer::seeds()),
        "batch" => named(crate::batch::seeds()),
        "configuration" => texts(&[
            "[http]\nnode = \"127.0.0.1:7710\"\n[engine.batch]\nwindow_ms = 50\n[security]\napprove = \"manual\"\n",
            "[cloud.a]\nurl = \"https://a/v1\"\nmodels.m = { name = \"x\", input = 0.1, output = 1 }\n",
            "coordinators = [\"10.0.0.1:7712\"]\n[probe]\npower = false\n",
        ]),
        "prices" => texts(&[
            "item,name,price\nenergy,,0.30\nrent,mini-9,$1.6e-1\npurchase,,\"1,400.00\"\n",
            "\u{feff}Prices;;\r\nItem;Name;Price\r\noutput;;0,60 €\r\npurchase;;1.400,00\r\n",
        ]),
        _ => Vec::new(),
    }
}

fn framed<M: Message>(kind: u8, message: &M) -> Vec<u8> {
    let frame = pomona_wire::encode(message).expect("a message");
    [&[kind], frame.as_slice()].concat()
}

/// The defaults of the first release, which the corpus has.
fn engine_knobs() -> EngineKnobs {
    let mut knobs = EngineKnobs { total_slots: 24, ..EngineKnobs::default() };
    (knobs.interactive.max_slots, knobs.batch.max_slots) = (16, 10);
    knobs.batch.step_share = 100;
    knobs
}

fn knob_set() -> KnobSet {
    KnobSet { version: 1, ..KnobSet::of(&engine_knobs()) }
}

fn model() -> ModelRecord {
    ModelRecord {
        name: "org/model".parse().expect("a name"),
        digests: ModelDigests::default(),
        weight_bytes: 1 << 30,
        dequantized_bytes: 1 << 31,
        kv_bytes_per_token: 1024,
        context: 4096,
        created_s: 1,
    }
}

/// Commands in the order in which the corpus applies them.
fn commands() -> Vec<Command> {
    let (node, now_s) = (NodeId::from_bits(7), 100);
    [
        joining_commands(node, now_s),
        placement_commands(node, now_s),
        setting_commands(node),
        operating_commands(node, now_s),
        key_commands(now_s),
        cloud_commands(now_s),
        access_commands(node, now_s),
    ]
    .concat()
}

/// A seed of its own, so that the states made of the other commands keep their bytes.
fn sampling_command() -> Command {
    let set = pomona_common::SamplingOverrides {
        version: 1,
        models: [(model().name, pomona_common::SamplingDefaults::built_in())].into(),
        efforts: [].into(),
    };
    let (by, at_s) = ("anna".into(), 9);
    Command::SetSampling(Revision { set, by, at_s })
}

fn joining_commands(node: NodeId, now_s: u64) -> Vec<Command> {
    let token = TokenId::from_bits(4);
    vec![
        Command::Found(ClusterId::from_bits(1)),
        Command::OpenToken {
            id: token,
            token: TokenRecord {
                verifier: TokenVerifier([0; 32]),
                admits: Admits::Node(MachineRole::Rented),
                name: "mini".into(),
                expires_s: 700,
                used_by: None,
            },
            lease: Some(Lease::until(90_000, 600)),
            now_s,
        },
        Command::ConsumeToken {
            token,
            node,
            name: "other".into(),
            key: KeyPrint([1; 32]),
            approved: true,
            now_s,
        },
    ]
}

fn placement_commands(node: NodeId, now_s: u64) -> Vec<Command> {
    let name = model().name;
    vec![
        Command::AddModel(model()),
        Command::SetPolicy {
            model: name.clone(),
            policy: ModelPolicy {
                replicas: Replicas::Count(2),
                pins: [node].into(),
                keep: Keep::Ttl(60),
                ..ModelPolicy::default()
            },
        },
        Command::UseModels { models: vec![name.clone()], now_s },
        Command::Replan {
            step: PlanStep {
                parent: 0,
                moves: vec![Move { model: name, node, load: true, reason: "pinned here".into() }],
                welcome: vec![node],
            },
            now_s,
        },
        Command::Shed { node, seen: ShedLevel::Normal, shed: ShedRecord::default() },
        Command::Unload {
            node,
            model: model().name,
            until_s: now_s + 3600,
            seen: ShedLevel::MoveRunning,
            shed: ShedRecord::default(),
        },
    ]
}

fn setting_commands(node: NodeId) -> Vec<Command> {
    vec![
        Command::SetComfort { node, comfort: Comfort::Watts(30) },
        Command::SetKnobs(Revision { set: knob_set(), by: "anna".into(), at_s: 9 }),
        Command::SetFallbacks(Revision {
            set: pomona_common::Fallbacks::default(),
            by: "anna".into(),
            at_s: 9,
        }),
        Command::SetSlos(Revision { set: pomona_common::SloSet::default(), by: "anna".into(), at_s: 9 }),
        Command::SetAliases(Revision { set: pomona_common::Aliases::default(), by: "anna".into(), at_s: 9 }),
    ]
}

fn operating_commands(node: NodeId, now_s: u64) -> Vec<Command> {
    vec![
        Command::CountKills { node, instance: 1, totals: gate_counters().kills, now_s },
        Command::PassGate(Box::new(transition(node, now_s))),
        Command::CloseTicket(1),
        Command::ForgiveKills { node, model: model().name },
        Command::SetAvailability { node, availability: Availability::Draining { until_s: 200 } },
        Command::RecordKills { node, instance: 1, total: 3, now_s },
        Command::AnnounceCoordinator {
            number: 1,
            name: "rack".into(),
            laptop: false,
            address: ([10, 0, 0, 1], 7712).into(),
        },
        Command::Evict { node, seen: None, now_s },
    ]
}

fn key_commands(now_s: u64) -> Vec<Command> {
    vec![
        Command::MakeKey { id: KeyId::from_bits(3), record: Box::new(key()) },
        Command::ChangeKey { id: KeyId::from_bits(3), terms: Box::default() },
        Command::RotateKey {
            id: KeyId::from_bits(3),
            secret: KeyHash([4; 32]),
            grace_until_s: now_s + 60,
            now_s,
        },
        Command::ChargeKeys { charges: vec![(IngressId::Coordinator(1), batch())], now_s },
    ]
}

fn cloud_commands(now_s: u64) -> Vec<Command> {
    vec![
        Command::SetBudget { key: KeyId::from_bits(3), monthly: Some(Money(5_000_000)) },
        Command::ApproveCloud {
            cloud: cloud(),
            approval: Approval {
                address: "https://a.example/v1".into(),
                by: "anna".into(),
                at_s: now_s,
                until_s: now_s + 60,
                monthly_money: Money(9_000_000),
                monthly_tokens: 1000,
            },
        },
        Command::ReserveSpill(Box::new(spill(now_s))),
        Command::SettleSpill { id: spill(now_s).id, took: CloudUsage { money: Money(7), tokens: 7 } },
        Command::SetPrivate { model: model().name, private: true },
    ]
}

fn access_commands(node: NodeId, now_s: u64) -> Vec<Command> {
    vec![
        Command::RevokeKey(KeyId::from_bits(8)),
        Command::Audited(Box::new(Audited {
            record: AuditRecord::default(),
            command: Command::RevokeKey(KeyId::from_bits(8)),
        })),
        Command::DoubtNode(node),
        Command::ApproveNode(node),
        Command::TrustNode(node),
        Command::RevokeNode { node, now_s },
        Command::SetRole { node, role: pomona_common::MachineRole::Rack },
    ]
}

fn cloud() -> CloudName {
    "openai".parse().expect("a name")
}

fn text_request() -> TextRequest {
    TextRequest {
        request: RequestId::from_bits(5),
        choice: 0,
        model: model().name,
        digests: ModelDigests::default(),
        class: Class::Batch,
        key: Some(KeyId::from_bits(3)),
        pools: Pools::default(),
        prompt: TextPrompt::Chat(vec![("user".into(), "hi".into())]),
        prompt_tokens: 3,
        max_tokens: 9,
        stops: vec!["END".into()],
        temperature: 0.5,
        top_p: 1.0,
        presence_penalty: 0.0,
        frequency_penalty: 0.0,
        seed: Some(7),
        body: None,
    }
}

fn spill(at_s: u64) -> Spill {
    Spill {
        id: SpillId { request: RequestId::from_bits(5), choice: 0, attempt: 1 },
        reserved: Reserved {
            cloud: cloud(),
            key: Some(KeyId::from_bits(3)),
            money: Money(12),
            tokens: 12,
            at_s,
        },
        address: "https://a.example/v1".into(),
        model: model().name,
        class: Class::Batch,
        pools: Pools::default(),
        record: AuditRecord::default(),
    }
}

fn key() -> KeyRecord {
    KeyRecord {
        expires_s: Some(900),
        terms: KeyTerms {
            class: Some(Class::Batch),
            models: [model().name].into(),
            private: true,
            limits: KeyLimits { tokens_per_day: Some(1000), ..KeyLimits::default() },
            of_models: [(model().name, KeyLimits::default())].into(),
            ..KeyTerms::default()
        },
        ..KeyRecord::new("ci", KeyHash([3; 32]), 5)
    }
}

fn batch() -> Batch {
    let account = Account { key: KeyId::from_bits(3), model: None };
    let amount = Amount { requests: 1, tokens: 40 };
    Batch { instance: 1, number: 1, spent: vec![Spent { account, at_s: 5, amount }] }
}

fn gate_counters() -> GateCounters {
    GateCounters {
        kills: [(model().name, 2)].into(),
        answers: 9,
        first_tokens: vec![FirstToken {
            model: model().name,
            uncached: 20,
            ttft_ms: 300.0,
            took_ms: 900,
            given_up: false,
        }],
        ..GateCounters::default()
    }
}

fn transition(node: NodeId, at_s: u64) -> Transition {
    Transition {
        number: 0,
        node,
        subject: (Gate::Residency, None),
        from: Stage::Clear,
        to: Stage::Escalated,
        at_s,
        reason: "83.0 % for 300 s, the limit is 82".into(),
        samples: vec![Sample { ago_s: 3, value: 83.0 }],
        relocates: Some(model().name),
        ticket: Some("give it smaller models".into()),
    }
}

fn length_prefixed(command: &Command) -> Vec<u8> {
    let bytes = stored::encode_since(command, command.since()).expect("a command");
    [&[bytes.len() as u8], bytes.as_slice()].concat()
}

/// The empty state, and the state after each command.
fn states(commands: Vec<Command>) -> Vec<Vec<u8>> {
    let mut state = ClusterState::default();
    let mut states = vec![pomona_raft::encode_state(&state).expect("a state")];
    for (index, command) in (1..).zip(commands) {
        let proposal = Proposal { id: u128::from(index), seen: index - 1, command };
        apply_proposal(&mut state, index, &proposal);
        states.push(pomona_raft::encode_state(&state).expect("a state"));
    }
    states
}

fn safetensors() -> Vec<u8> {
    let header =
        r#"{"a":{"dtype":"F32","shape":[2,2],"data_offsets":[0,16]},"__metadata__":{"format":"pt"}}"#;
    let length = (header.len() as u64).to_le_bytes();
    [&length, header.as_bytes(), &[0; 16]].concat()
}

/// All inputs, by target.
pub fn all() -> BTreeMap<&'static str, Vec<(String, Vec<u8>)>> {
    crate::TARGETS.iter().map(|(name, _)| (*name, of(name))).collect()
}
