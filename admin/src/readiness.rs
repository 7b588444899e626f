//! Finds the models that the cluster is expected to serve, but cannot. Pure.

use std::collections::BTreeSet;
use std::fmt;

use pomona_common::machine::report::NodeReport;
use pomona_common::{ModelName, NodeId};
use pomona_decide::{ClusterState, Replicas};
use serde::{Deserialize, Serialize};

use crate::node_state::engine_crashes;

/// Models without a replica that one status examines, because each costs a planning run.
const MAX_EXAMINED: usize = 16;

/// A model that is expected to answer, but cannot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnavailableModel {
    pub model: ModelName,
    /// Why it is expected to answer, such as `pinned`.
    pub expected: String,
    pub cause: String,
    pub advice: String,
}

impl fmt::Display for UnavailableModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { model, expected, cause, advice } = self;
        write!(f, "{model} ({expected}) cannot answer: {cause}; {advice}")
    }
}

/// Lists the models that are pinned, have replicas, an alias or demand, and are loaded on none of the `connected` nodes.
///
/// `unplaced` says why a request would not get a model placed. One that it would is loaded on demand, and is available.
pub fn unavailable_models(
    state: &ClusterState,
    connected: &[(NodeId, &NodeReport)],
    refused: &[NodeId],
    now_s: u64,
    mut unplaced: impl FnMut(&ModelName) -> Option<String>,
) -> Vec<UnavailableModel> {
    let engines = connected.iter().filter_map(|(_, report)| report.engine.as_ref());
    let loaded: BTreeSet<&ModelName> = engines.flat_map(|engine| engine.models.keys()).collect();
    let aliases = state.aliases.in_force();
    let names: BTreeSet<&ModelName> = state.catalogue.keys().chain(aliases.models.values()).collect();
    let expected = names.difference(&loaded).filter_map(|model| {
        let alias = aliases.models.iter().find(|(_, target)| target == model);
        let alias = alias.map(|(alias, _)| format!("alias {alias}"));
        Some((*model, expectation(state, model, now_s).or(alias)?))
    });
    let examine = |(model, expected): (&ModelName, String)| {
        // A request ends the stop, and then needs no absent node.
        let is_stopped_in_reach = connected.iter().any(|(id, _)| state.is_stopped_on(model, *id));
        let (cause, advice) = match pending_load(state, connected, model) {
            Some(pending) => pending,
            None if !state.catalogue.contains_key(model) => {
                ("no node stores it".to_owned(), format!("`pomona model pull {model}`, or change the alias"))
            }
            None => match absent_holder(state, model).filter(|_| !is_stopped_in_reach) {
                Some((id, node)) if refused.contains(&id) => (
                    format!("{node} holds it and is refused"),
                    format!("update {node}, or pull the model on another node"),
                ),
                Some((_, node)) => (
                    format!("{node} holds it and is not connected"),
                    format!("start {node}, or pull the model on another node"),
                ),
                None => {
                    (unplaced(model)?, format!("`pomona plan explain {model}` says what each node lacks"))
                }
            },
        };
        Some(UnavailableModel { model: model.clone(), expected, cause, advice })
    };
    expected.take(MAX_EXAMINED).filter_map(examine).collect()
}

/// Lists the declined models that have an alias or replicas. Demand or a pin may be for the owner's own use.
pub fn declined_models(
    state: &ClusterState,
    is_declined: impl Fn(&ModelName) -> bool,
) -> Vec<UnavailableModel> {
    let aliases = state.aliases.in_force();
    let mut declined = Vec::new();
    for model in state.catalogue.keys().filter(|model| is_declined(model)) {
        let alias = aliases.models.iter().find(|(_, target)| *target == model);
        let expected = match (alias, state.placement.policy(model).replicas) {
            (Some((alias, _)), _) => format!("alias {alias}"),
            (None, Replicas::Count(1)) => "1 replica".to_owned(),
            (None, Replicas::Count(count @ 2..)) => format!("{count} replicas"),
            (None, _) => continue,
        };

        declined.push(UnavailableModel {
            model: model.clone(),
            expected,
            cause: "the owners of its machines declined other people's requests (`node.share`)".to_owned(),
            advice: "pull it on another machine".to_owned(),
        });
    }
    declined
}

/// Why policy or requests call for a model, if they do.
fn expectation(state: &ClusterState, model: &ModelName, now_s: u64) -> Option<String> {
    let policy = state.placement.policy(model);
    match policy.replicas {
        _ if !policy.pins.is_empty() => Some("pinned".to_owned()),
        // An operator unloaded it on purpose.
        Replicas::Count(0) => None,
        Replicas::Count(1) => Some("1 replica".to_owned()),
        Replicas::Count(count) => Some(format!("{count} replicas")),
        Replicas::Everywhere => state.placement.is_in_demand(model, now_s).then(|| "in demand".to_owned()),
    }
}

/// Cause and advice for a model that a connected node is planned to hold. A load in progress goes before a failed one.
fn pending_load(
    state: &ClusterState,
    connected: &[(NodeId, &NodeReport)],
    model: &ModelName,
) -> Option<(String, String)> {
    let holders = connected.iter().filter(|(id, _)| is_planned(state, *id, model));
    let (id, report) = holders.min_by_key(|(_, report)| has_failed(report, model))?;
    let node = &state.nodes.get(id)?.name;
    if let Some(crashes) = engine_crashes(report) {
        return Some((format!("on {node}, {crashes}"), format!("run `pomona doctor` on {node}")));
    }
    let detail = report.blocked.as_ref().map_or_default(|why| format!(" ({why})"));
    Some(if report.failed.contains(model) {
        (format!("{node} failed to load it{detail}"), format!("see `pomona logs` on {node}"))
    } else {
        (format!("{node} has not loaded it yet"), "wait until `pomona ps` lists it".to_owned())
    })
}

/// Whether a node has failed at a model, so that waiting does not help.
pub(crate) fn has_failed(report: &NodeReport, model: &ModelName) -> bool {
    report.failed.contains(model) || engine_crashes(report).is_some()
}

/// Name of a planned holder, for a model that has no connected one.
fn absent_holder<'a>(state: &'a ClusterState, model: &ModelName) -> Option<(NodeId, &'a str)> {
    let (id, node) = state.nodes.iter().find(|(id, _)| is_planned(state, **id, model))?;
    Some((*id, &node.name))
}

fn is_planned(state: &ClusterState, node: NodeId, model: &ModelName) -> bool {
    let target = state.plan.nodes.get(&node);
    target.is_some_and(|target| target.models.contains_key(model))
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::report::{EngineReport, LoadedModel};
    use pomona_common::{ModelDigests, ModelRecord};
    use pomona_decide::{ModelPolicy, NodeRecord};

    use super::*;

    const NOW_S: u64 = 1_000_000;
    const MINI: NodeId = NodeId::from_bits(9);

    fn coder() -> ModelName {
        "coder".parse().unwrap()
    }

    fn stored() -> ClusterState {
        let mut state = ClusterState::default();
        let record = ModelRecord {
            name: coder(),
            digests: ModelDigests::default(),
            weight_bytes: 16 << 30,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 262_144,
            created_s: 0,
        };
        state.catalogue.insert(coder(), record);
        let node = NodeRecord { name: "mini-9".into(), ..NodeRecord::default() };
        state.nodes.insert(MINI, node);
        state
    }

    fn with_policy(replicas: Replicas, pins: &[NodeId], used_s: u64) -> ClusterState {
        let mut state = stored();
        let policy = ModelPolicy { replicas, pins: pins.iter().copied().collect(), ..ModelPolicy::default() };
        state.placement.policies.insert(coder(), policy);
        state.placement.used_s.insert(coder(), used_s);
        state
    }

    fn lines(state: &ClusterState, connected: &[(NodeId, &NodeReport)]) -> Vec<String> {
        let found = unavailable_models(state, connected, &[], NOW_S, |_| Some("no room".into()));
        found.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn fresh_cluster_and_stored_only_model_are_ready() {
        for state in [
            ClusterState::default(),
            stored(),
            with_policy(Replicas::Everywhere, &[], NOW_S - 86_400),
            with_policy(Replicas::Count(0), &[], NOW_S),
        ] {
            assert_eq!(lines(&state, &[]), [""; 0]);
        }
    }

    #[test]
    fn pins_replicas_and_demand_make_a_model_expected() {
        for (state, expected) in [
            (with_policy(Replicas::Count(0), &[MINI], 0), "pinned"),
            (with_policy(Replicas::Count(1), &[], 0), "1 replica"),
            (with_policy(Replicas::Count(3), &[], 0), "3 replicas"),
            (with_policy(Replicas::Everywhere, &[], NOW_S - 60), "in demand"),
        ] {
            let line = format!(
                "coder ({expected}) cannot answer: no room; `pomona plan explain coder` says what each node lacks"
            );
            assert_eq!(lines(&state, &[]), [line]);
        }
    }

    #[test]
    fn model_that_loads_on_demand_is_available() {
        let state = with_policy(Replicas::Count(1), &[], 0);
        assert_eq!(unavailable_models(&state, &[], &[], NOW_S, |_| None), []);
    }

    #[test]
    fn stop_on_an_absent_node_hides_no_outage() {
        let mut state = with_policy(Replicas::Count(1), &[], 0);
        let laptop = NodeId::from_bits(2);
        state.stops.entry(coder()).or_default().insert(laptop, NOW_S);
        assert!(lines(&state, &[])[0].contains("no room"));
        let target = state.plan.nodes.entry(MINI).or_default();
        target.models.insert(coder(), String::new());
        assert!(lines(&state, &[])[0].contains("start mini-9"));
        let report = NodeReport::default();
        assert_eq!(unavailable_models(&state, &[(laptop, &report)], &[], NOW_S, |_| None), []);
    }

    #[test]
    fn unready_cause_tracks_the_planned_node_until_loaded() {
        let mut state = with_policy(Replicas::Everywhere, &[MINI], 0);
        let target = state.plan.nodes.entry(MINI).or_default();
        target.models.insert(coder(), String::new());
        // The planner counts an absent holder as a place.
        let found = unavailable_models(&state, &[], &[], NOW_S, |_| None);
        assert!(found[0].advice.contains("start mini-9"), "{found:?}");
        let mut report = NodeReport::default();
        assert!(lines(&state, &[(MINI, &report)])[0].contains("mini-9 has not loaded it yet"));
        report.blocked = Some("coder: the engine keeps crashing".into());
        assert!(lines(&state, &[(MINI, &report)])[0].contains("on mini-9, the engine keeps crashing"));
        (report.failed, report.blocked) = (vec![coder()], Some("bad weights".into()));
        assert!(lines(&state, &[(MINI, &report)])[0].contains("failed to load it (bad weights)"));
        let other = NodeReport {
            engine: Some(EngineReport {
                models: [(coder(), LoadedModel::default())].into(),
                ..EngineReport::default()
            }),
            ..NodeReport::default()
        };
        let connected = [(MINI, &report), (NodeId::from_bits(2), &other)];
        assert_eq!(lines(&state, &connected), [""; 0]);
    }
}
