//! Every kind of node against every request that names a model.

use pomona_common::policy::plan::NodeTarget;
use pomona_common::protocol::admin::AdminCall;
use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{
    Aliases, KeyId, MachineRole, ModelDigests, ModelRecord, Request, SamplingDefaults, SamplingOverrides,
    TextPrompt, TextRequest, Truncation, limits,
};
use pomona_decide::{Keep, ModelPolicy, NodeRecord, Revision, instructions, may_dial};

use super::*;

const LAPTOP: NodeId = NodeId::from_bits(1);
const RACK: NodeId = NodeId::from_bits(2);
const RENTED: NodeId = NodeId::from_bits(3);
const UNKNOWN: NodeId = NodeId::from_bits(4);

fn name(text: &str) -> ModelName {
    text.parse().unwrap()
}

fn revision<T>(set: T) -> Revision<T> {
    Revision { set, by: String::new(), at_s: 0 }
}

/// The models `open` and `secret`, each with an alias and sampling values. `secret` is private.
fn state() -> ClusterState {
    let mut state = ClusterState::default();
    for (node, role) in [LAPTOP, RACK, RENTED].into_iter().zip(MachineRole::ALL) {
        state.nodes.insert(node, NodeRecord { role, ..NodeRecord::default() });
    }
    let mut aliases = Aliases::default();
    let mut sampling = SamplingOverrides::default();
    for model in ["open", "secret"] {
        let record = ModelRecord {
            name: name(model),
            digests: ModelDigests::default(),
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 1,
            created_s: 0,
        };
        state.catalogue.insert(name(model), record);
        aliases.models.insert(format!("my-{model}").parse().unwrap(), name(model));
        sampling.models.insert(name(model), SamplingDefaults::built_in());
        sampling.efforts.insert(name(model), pomona_common::Effort::Low);
    }
    state.aliases.0.push_back(revision(aliases));
    state.sampling.0.push_back(revision(sampling));
    state.clouds.private.insert(name("secret"));
    state
}

fn text_request(model: &str) -> TextRequest {
    TextRequest::new(name(model), TextPrompt::Text("Hi".into()), 1)
}

fn work(model: &str) -> [StreamRequest; 3] {
    [
        StreamRequest::Run(Box::new(Request::new(name(model)))),
        StreamRequest::Spill(Box::new(text_request(model))),
        StreamRequest::FetchText(name(model)),
    ]
}

#[test]
fn no_work_is_done_for_a_model_that_is_closed_to_the_endpoint() {
    for (closed, is_refused) in [("open", true), ("another", false)] {
        for request in work("open") {
            let refused = refusal(&state(), RENTED, (false, &[name(closed)].into()), &request);
            assert_eq!(matches!(refused, Some(Failure::UnknownModel { .. })), is_refused, "{request:?}");
        }
    }
}

fn verdict(node: NodeId, needs_keys: bool, request: &StreamRequest) -> &'static str {
    match refusal(&state(), node, (needs_keys, &BTreeSet::new()), request) {
        None => "served",
        Some(Failure::UnknownModel { .. }) => "no such model",
        Some(Failure::Invalid { .. }) => "needs a key",
        Some(_) => "ask elsewhere",
    }
}

#[test]
fn each_kind_of_node_gets_only_the_work_of_its_role() {
    for (node, needs_keys, model, expected) in [
        (LAPTOP, true, "secret", "served"),
        (RACK, true, "secret", "served"),
        (RENTED, false, "open", "served"),
        (RENTED, false, "secret", "no such model"),
        (RENTED, true, "open", "needs a key"),
        (RENTED, true, "secret", "needs a key"),
        (UNKNOWN, false, "open", "served"),
        (UNKNOWN, false, "secret", "no such model"),
        (UNKNOWN, true, "open", "ask elsewhere"),
    ] {
        for request in work(model) {
            assert_eq!(verdict(node, needs_keys, &request), expected, "{node} {needs_keys} {request:?}");
        }
    }
    let status = StreamRequest::Admin(Box::new(AdminCall::get("/admin/v1/status".into())));
    assert_eq!(verdict(RENTED, true, &status), "served");
}

#[test]
fn a_rented_node_cannot_claim_the_cache_or_the_budget_of_a_key() {
    let key = KeyId::from_bits(7);
    let request = Request { cache_salt: key.cache_salt(), ..Request::new(name("open")) };
    let text = TextRequest { key: Some(key), ..text_request("open") };
    for request in [StreamRequest::Run(Box::new(request)), StreamRequest::Spill(Box::new(text))] {
        assert_eq!(verdict(RENTED, false, &request), "needs a key");
        assert_eq!(verdict(LAPTOP, false, &request), "served");
    }
}

/// Has every part of the state that holds names of models name these, for every node.
fn name_everywhere(state: &mut ClusterState, models: &[ModelName]) {
    let truncation = Truncation { version: 1, models: models.iter().cloned().collect() };
    state.truncation.0.push_back(revision(truncation));
    let pins: BTreeSet<NodeId> = state.nodes.keys().copied().collect();
    for model in models {
        let policy = ModelPolicy { keep: Keep::Ttl(60), pins: pins.clone(), ..ModelPolicy::default() };
        state.placement.policies.insert(model.clone(), policy);
    }
    let reason = format!("it has taken the place of {}", models[1]);
    let target = NodeTarget {
        generation: 1,
        models: models.iter().map(|model| (model.clone(), reason.clone())).collect(),
    };
    state.plan.nodes.extend(pins.into_iter().map(|node| (node, target.clone())));
}

#[test]
fn only_the_teams_instructions_name_a_private_model() {
    let mut state = state();
    name_everywhere(&mut state, &[name("open"), name("secret")]);
    let names = |state: &ClusterState, node| {
        let whole = format!("{:?}", instructions(state, node, "", 0));
        ["open", "secret"].map(|model| whole.contains(model))
    };

    for (node, is_told) in [(LAPTOP, true), (RACK, true), (RENTED, false), (UNKNOWN, false)] {
        assert_eq!(names(&state, node), [true, is_told], "{node}");
        assert_eq!(may_know(&state, node, &name("secret").next_version()), is_told);
        assert!(may_know(&state, node, &name("open").next_version()));
    }
    state.clouds.private.clear();
    assert_eq!(names(&state, RENTED), [true, true]);
}

#[test]
fn the_instructions_of_the_largest_cluster_arrive() {
    let mut state = state();
    let models = Vec::from_iter((0..limits::MODELS).map(|number| name(&format!("{number:x>128}"))));
    let template = state.catalogue[&name("open")].clone();
    for (number, model) in models.iter().enumerate() {
        let digest = |part: usize| {
            format!("{:064x}", (3 * number + part + 1) as u128 * 0x9e37_79b9_7f4a_7c15_f39c_c060)
        };
        let digests = ModelDigests { weights: digest(0), tokenizer: digest(1), template: digest(2) };
        state
            .catalogue
            .insert(model.clone(), ModelRecord { name: model.clone(), digests, ..template.clone() });
    }
    state.nodes.extend(
        (10..10 + limits::NODES as u128).map(|bits| (NodeId::from_bits(bits), NodeRecord::default())),
    );
    name_everywhere(&mut state, &models);

    let instructions = Box::new(instructions(&state, RACK, "", 0));
    assert!(instructions.catalogue.len() >= limits::MODELS && instructions.members.len() >= limits::NODES);
    let sent = CoordinatorMessage::Instructions { position: 1, instructions };
    let frame = pomona_wire::encode(&sent).unwrap();
    assert!(pomona_wire::read_from(&mut frame.as_slice()).unwrap() == Some(sent));
}

#[test]
fn the_teams_nodes_admit_no_rented_peer_while_a_model_is_private() {
    let mut state = state();
    assert_eq!(instructions(&state, RACK, "", 0).members, [LAPTOP, RACK].into());
    assert!(may_dial(&state, RACK, RENTED), "last copies leave a rented node directly");
    state.clouds.private.clear();
    assert_eq!(instructions(&state, RACK, "", 0).members, [LAPTOP, RACK, RENTED].into());
}

#[test]
fn the_last_copy_of_a_private_model_is_not_deleted() {
    let state = state();
    assert!(private_copies::deletable(&state, |holder, _| holder == RENTED).is_empty());
    assert_eq!(private_copies::deletable(&state, |holder, _| holder != RACK), [name("secret")]);
}
