//! Every kind of node against every request and message that names a model.

use std::sync::Arc;

use pomona_common::protocol::admin::AdminCall;
use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{
    Aliases, KeyId, LengthRefusal, LengthRefusals, MachineRole, ModelDigests, ModelRecord, Request,
    SamplingDefaults, SamplingOverrides, TextPrompt, TextRequest, Truncation,
};
use pomona_decide::{NodeRecord, Revision};

use super::*;
use crate::control::sent_state::SentState;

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

fn work(model: &str) -> [StreamRequest; 5] {
    [
        StreamRequest::Run(Box::new(Request::new(name(model)))),
        StreamRequest::Spill(Box::new(text_request(model))),
        StreamRequest::FetchText(name(model)),
        StreamRequest::FetchSampling(name(model)),
        StreamRequest::FetchVision(name(model)),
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

/// The number of messages that name the model.
fn mentions(messages: &[CoordinatorMessage], model: &str) -> usize {
    let texts = messages.iter().map(|message| format!("{message:?}"));
    texts.filter(|text| text.contains(model)).count()
}

#[test]
fn catalogue_aliases_and_sampling_follow_the_private_mark_both_ways() {
    let private = Arc::new(state());
    let mut public = state();
    public.clouds.private.clear();
    let public = Arc::new(public);
    let mut sent = SentState::default();
    for (state, secret) in [(&private, 0), (&public, 3), (&private, 0)] {
        let updates = sent.updates(state, RENTED, 1);
        assert_eq!((mentions(&updates, "open"), mentions(&updates, "secret")), (3, secret));
        assert!(sent.updates(state, RENTED, 1).is_empty());
    }
    assert_eq!(mentions(&SentState::default().updates(&private, LAPTOP, 1), "secret"), 3);
}

#[test]
fn updates_truncation_and_length_refusals_name_a_private_model_only_to_the_team() {
    let mut state = state();
    state
        .truncation
        .0
        .push_back(revision(Truncation { version: 1, models: [name("open"), name("secret")].into() }));
    let state = Arc::new(state);
    let refusal = LengthRefusal { at_s: 1, machine: "mini".into() };
    let refusals = LengthRefusals([(name("secret"), refusal)].into());
    for (node, secret) in [(RACK, 5), (RENTED, 0), (UNKNOWN, 0)] {
        let mut sent = SentState::default();
        let mut messages = sent.updates(&state, node, 1);
        messages.extend(sent.length_refusals(&state, node, refusals.clone()));
        assert_eq!(mentions(&messages, "open"), 4, "{node}");
        assert_eq!(mentions(&messages, "secret"), secret, "{node}");
        assert_eq!(may_know(&state, node, &name("secret").next_version()), node == RACK);
        assert!(may_know(&state, node, &name("open").next_version()));
    }
}

#[test]
fn the_teams_nodes_admit_no_rented_peer_while_a_model_is_private() {
    let mut state = state();
    let mut sent = SentState::default();
    let members = CoordinatorMessage::Members(vec![LAPTOP, RACK]);
    assert!(sent.updates(&Arc::new(state.clone()), RACK, 1).contains(&members));
    assert!(may_dial(&state, RACK, RENTED), "last copies leave a rented node directly");
    state.clouds.private.clear();
    let members = CoordinatorMessage::Members(vec![LAPTOP, RACK, RENTED]);
    assert!(sent.updates(&Arc::new(state), RACK, 1).contains(&members));
}

#[test]
fn only_a_rented_node_is_told_that_keys_are_required() {
    let state = state();
    let mut sent = SentState::default();
    for is_required in [false, true, false] {
        let message = CoordinatorMessage::KeysRequired(is_required);
        assert_eq!(sent.keys_required(&state, RENTED, is_required), Some(message));
        assert_eq!(sent.keys_required(&state, RENTED, is_required), None);
    }
    assert_eq!(SentState::default().keys_required(&state, LAPTOP, true), None);
}

#[test]
fn the_last_copy_of_a_private_model_is_not_deleted() {
    let state = state();
    assert!(private_copies::deletable(&state, |holder, _| holder == RENTED).is_empty());
    assert_eq!(private_copies::deletable(&state, |holder, _| holder != RACK), [name("secret")]);
}
