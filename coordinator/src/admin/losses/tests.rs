use std::collections::BTreeMap;

use pomona_admin::losses::LossKind::{self, AbsentHolders, Context, Keys, Overrides, Pools, Privacy};
use pomona_admin::models::Copies;
use pomona_common::policy::key::{KeyHash, KeyRecord, KeyTerms};
use pomona_common::{Aliases, KeyId, MachineRole, ModelDigests, ModelName, ModelRecord, SamplingOverrides};
use pomona_decide::{ClusterState, Revision};

use super::rules::{Cluster, Removal, privacy_lost_with};

fn name(text: &str) -> ModelName {
    text.parse().unwrap()
}

fn aliases(pairs: &[(&str, &str)]) -> Aliases {
    let models = pairs.iter().map(|(alias, model)| (alias.parse().unwrap(), name(model)));
    Aliases { version: 1, models: models.collect() }
}

/// The models `v1` and `v2`, and these aliases.
fn state(pairs: &[(&str, &str)]) -> ClusterState {
    let mut state = ClusterState::default();
    for model in ["v1", "v2"].map(name) {
        let record = ModelRecord {
            name: model.clone(),
            digests: ModelDigests::default(),
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 4096,
            created_s: 0,
        };
        state.catalogue.insert(model, record);
    }
    state.aliases.0.push_back(Revision { set: aliases(pairs), by: String::new(), at_s: 0 });
    state
}

fn add_key(state: &mut ClusterState, key: &str, model: &str) {
    let terms = KeyTerms { models: [name(model)].into(), ..KeyTerms::default() };
    let record = KeyRecord {
        name: key.to_owned(),
        made_s: 0,
        secret: KeyHash([0; 32]),
        before: None,
        expires_s: None,
        terms,
    };
    state.keys.keys.insert(KeyId::from_bits(1 + state.keys.keys.len() as u128), record);
}

fn cluster(state: &ClusterState) -> Cluster<'_> {
    Cluster { state, jobs: &[], usable_contexts: BTreeMap::new() }
}

fn kinds(losses: Vec<super::Loss>) -> Vec<LossKind> {
    let mut kinds: Vec<_> = losses.into_iter().map(|loss| loss.kind).collect();
    kinds.sort();
    kinds
}

fn of_alias(state: &ClusterState, alias: &str, model: Option<&str>) -> Vec<LossKind> {
    kinds(cluster(state).of_alias(&alias.parse().unwrap(), model.map(name).as_ref()))
}

fn copies(nodes: &[&str], declining: &[&str], disconnected: &[&str]) -> Copies {
    let names = |nodes: &[&str]| nodes.iter().map(|node| (*node).to_owned()).collect();
    Copies {
        in_catalogue: true,
        nodes: names(nodes),
        declining: names(declining),
        disconnected: names(disconnected),
        ..Copies::default()
    }
}

fn of_removal(state: &ClusterState, cleared: Option<&str>, copies: &Copies) -> Vec<LossKind> {
    let cleared = cleared.map(|node| [node.to_owned()].into());
    let removal = Removal { model: &name("v1"), cleared, has_own_copy: false, keeps_pools: true };
    kinds(cluster(state).of_removal(&removal, copies))
}

#[test]
fn a_move_lists_each_setting_until_the_successor_has_it() {
    let mut state = state(&[("support", "v1")]);
    assert_eq!(of_alias(&state, "support", Some("v2")), []);

    let give_settings = |state: &mut ClusterState, model: &str| {
        state.clouds.private.insert(name(model));
        state.placement.policies.entry(name(model)).or_default().pools.insert(MachineRole::Rack);
        let mut set: SamplingOverrides = state.sampling.in_force();
        set.models.entry(name(model)).or_default().set("temperature", 0.2).unwrap();
        state.sampling.0.push_back(Revision { set, by: String::new(), at_s: 0 });
    };
    give_settings(&mut state, "v1");
    add_key(&mut state, "follows", "support");
    assert_eq!(of_alias(&state, "support", Some("v2")), [Privacy, Pools, Overrides]);
    assert_eq!(of_alias(&state, "support", Some("v1")), []);
    assert_eq!(of_alias(&state, "another", Some("v2")), []);

    give_settings(&mut state, "v2");
    assert_eq!(of_alias(&state, "support", Some("v2")), []);

    add_key(&mut state, "stays", "v1");
    state.catalogue.get_mut(&name("v2")).unwrap().context = 2048;
    assert_eq!(of_alias(&state, "support", Some("v2")), [Keys, Context]);
}

#[test]
fn every_way_from_a_private_model_to_an_open_one_loses_privacy() {
    type Pairs = &'static [(&'static str, &'static str)];
    let cases: [(Pairs, Pairs, bool); 8] = [
        (&[("support", "v1")], &[("support", "v2")], true),
        (&[("claude-*", "v1")], &[("claude-*", "v1"), ("claude-x", "v2")], true),
        (&[("support", "v1"), ("*", "v2")], &[("*", "v2")], true),
        (&[("default", "v1")], &[], true),
        (&[], &[("removed", "v2")], true),
        (&[("support", "v1")], &[], false),
        (&[("support", "v2")], &[("support", "v1")], false),
        (&[("*", "v1")], &[("*", "v1"), ("new", "v2")], true),
    ];
    for (before, after, is_lost) in cases {
        let mut state = state(before);
        state.clouds.private.extend(["v1", "removed"].map(name));
        assert_eq!(privacy_lost_with(&state, &aliases(after)).is_some(), is_lost, "{before:?} to {after:?}");

        let (alias, _) =
            before.iter().chain(after).find(|pair| before.contains(pair) != after.contains(pair)).unwrap();
        let model = after.iter().find(|(own, _)| own == alias).map(|(_, model)| *model);
        assert_eq!(of_alias(&state, alias, model).contains(&Privacy), is_lost, "{before:?} to {after:?}");
    }
}

#[test]
fn a_new_model_takes_the_name_of_an_alias_but_not_of_the_catch_all() {
    let mut state = state(&[("support", "v1"), ("*", "v1"), ("dangling", "gone")]);
    state.clouds.private.insert(name("v1"));
    for (model, expected) in
        [("support", &[Privacy, LossKind::Aliases][..]), ("new", &[]), ("dangling", &[]), ("v2", &[])]
    {
        assert_eq!(kinds(cluster(&state).of_new_model(&name(model))), expected, "{model}");
    }
    state.clouds.private.insert(name("gone"));
    assert_eq!(kinds(cluster(&state).of_new_model(&name("dangling"))), [Privacy]);
}

#[test]
fn a_removal_loses_nothing_while_the_team_keeps_a_copy() {
    let mut state = state(&[("claude-*", "v1"), ("other", "v2")]);
    assert_eq!(of_removal(&state, Some("a"), &copies(&["a", "b"], &[], &["c"])), []);
    assert_eq!(of_removal(&state, Some("b"), &copies(&["a", "b"], &["b"], &[])), []);
    assert_eq!(of_removal(&state, Some("a"), &copies(&["a", "b"], &["b"], &[])), [LossKind::Copies]);
    assert_eq!(
        of_removal(&state, Some("a"), &copies(&["a"], &[], &[])),
        [LossKind::Copies, LossKind::Aliases]
    );

    add_key(&mut state, "limited", "v1");
    let all = of_removal(&state, None, &copies(&["a", "b"], &[], &["c"]));
    assert_eq!(all, [LossKind::Copies, AbsentHolders, LossKind::Aliases, LossKind::Aliases, Keys]);
}

#[test]
fn a_removal_loses_privacy_only_if_another_model_answers() {
    for (alias, model, is_lost) in [("*", "v2", true), ("default", "v1", true), ("support", "v1", false)] {
        let mut state = state(&[(alias, model)]);
        state.clouds.private.insert(name("v1"));
        assert_eq!(
            of_removal(&state, None, &copies(&["a"], &[], &[])).contains(&Privacy),
            is_lost,
            "{alias}"
        );
    }
}

#[test]
fn pools_are_lost_only_beside_an_older_coordinator() {
    let mut state = state(&[]);
    state.placement.policies.entry(name("v1")).or_default().pools.insert(MachineRole::Rack);
    for keeps_pools in [true, false] {
        let removal = Removal { model: &name("v1"), cleared: None, has_own_copy: false, keeps_pools };
        let losses = kinds(cluster(&state).of_removal(&removal, &copies(&["a"], &[], &[])));
        assert_eq!(losses.contains(&Pools), !keeps_pools);
    }
}

#[test]
fn a_replacement_names_what_leads_to_the_model() {
    let mut state = state(&[("support", "v1")]);
    add_key(&mut state, "limited", "v1");
    let losses = cluster(&state).of_replacement(&name("v1"), &copies(&["laptop-7"], &[], &["mini-2"]));
    let text: String = losses.into_iter().map(|loss| loss.text).collect();
    assert!(["laptop-7", "mini-2", "support", "limited"].iter().all(|word| text.contains(word)), "{text}");
}

#[test]
fn a_key_that_is_limited_to_an_alias_is_named_wherever_the_alias_loses_its_model() {
    let mut state = state(&[("fast", "v1"), ("other", "v2")]);
    add_key(&mut state, "unaffected", "other");
    let lists = |state: &ClusterState| {
        let only = copies(&["a"], &[], &[]);
        [
            of_alias(state, "fast", None),
            of_removal(state, None, &only),
            kinds(cluster(state).of_replacement(&name("v1"), &only)),
            kinds(cluster(state).of_stranded(&name("v1"))),
        ]
        .map(|losses| losses.contains(&Keys))
    };
    assert_eq!(lists(&state), [false; 4]);
    add_key(&mut state, "limited", "fast");
    assert_eq!(lists(&state), [true; 4]);
}

#[test]
fn a_copy_that_cannot_be_read_does_not_remain() {
    let state = state(&[("fast", "v1")]);
    let with_fault = Copies { unreadable: vec!["b".to_owned()], ..copies(&["a", "b"], &[], &[]) };
    assert_eq!(of_removal(&state, Some("a"), &with_fault), [LossKind::Copies, LossKind::Aliases]);
    assert_eq!(of_removal(&state, Some("b"), &with_fault), []);
}

#[test]
fn an_alias_that_moves_loses_its_vectors_or_its_adapter() {
    let embedder = |digest| ModelDigests::of_weights(pomona_common::ModelTask::Embedding, digest);
    let tuned = |digest| ModelDigests::of_weights_with_adapter(digest);
    for (from, to, is_lost) in [
        (embedder("a"), embedder("b"), true),
        (embedder("a"), embedder("a"), false),
        (tuned("a"), "b".to_owned(), true),
        (tuned("a"), tuned("b"), false),
        ("a".to_owned(), tuned("b"), false),
    ] {
        let mut state = state(&[("name", "v1")]);
        for (model, weights) in [("v1", &from), ("v2", &to)] {
            state.catalogue.get_mut(&name(model)).unwrap().digests.weights.clone_from(weights);
        }
        assert_eq!(!of_alias(&state, "name", Some("v2")).is_empty(), is_lost, "{from} to {to}");
    }
}
