//! What a change of the knobs that the cluster agrees on starts from, and when they may not be changed.

use pomona_common::{KnobSet, MachineRole, NodeId, Pools};
use serde::{Deserialize, Serialize};

use crate::records::gate_rules::Remedy;
use crate::state::ClusterState;

/// Sets of configurations that a first change stores: half of the history.
const MAX_STORED_SETS: usize = 8;
const MAX_NAMED_NODES: usize = 3;

/// The knobs of a node's configuration.
#[derive(Debug, Clone)]
pub struct ConfiguredKnobs {
    pub name: String,
    pub set: KnobSet,
}

/// Nodes that have the same knobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnobGroup {
    /// Names of the nodes.
    pub nodes: Vec<String>,
    pub knobs: KnobSet,
}

/// Groups nodes by their configured knobs; without any node, the one group has the defaults.
pub fn group_by_knobs(nodes: &[ConfiguredKnobs]) -> Vec<KnobGroup> {
    let mut nodes = Vec::from_iter(nodes);
    nodes.sort_by_key(|node| &node.name);

    let mut groups: Vec<KnobGroup> = Vec::new();
    for node in nodes {
        match groups.iter_mut().find(|group| group.knobs == node.set) {
            Some(group) => group.nodes.push(node.name.clone()),
            None => groups.push(KnobGroup { nodes: vec![node.name.clone()], knobs: node.set.clone() }),
        }
    }

    if groups.is_empty() { vec![KnobGroup { nodes: Vec::new(), knobs: KnobSet::default() }] } else { groups }
}

/// The values of one knob on all nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnobValues {
    pub name: String,
    pub default: u32,
    /// Names of the nodes with each value; the default comes last.
    pub nodes: Vec<(u32, Vec<String>)>,
}

impl KnobValues {
    pub fn all(groups: &[KnobGroup]) -> Vec<Self> {
        let defaults = KnobSet::default().values().into_iter();
        let mut knobs: Vec<_> =
            defaults.map(|(name, default)| Self { name, default, nodes: Vec::new() }).collect();
        for group in groups {
            for (knob, (_, value)) in knobs.iter_mut().zip(group.knobs.values()) {
                match knob.nodes.iter_mut().find(|(known, _)| *known == value) {
                    Some((_, nodes)) => nodes.extend(group.nodes.iter().cloned()),
                    None => knob.nodes.push((value, group.nodes.clone())),
                }
                knob.nodes.sort_by_key(|(value, _)| *value == knob.default);
            }
        }
        knobs
    }

    /// As in "batch.window_ms is 80 on laptop, and 50 on mini".
    pub fn describe(&self) -> String {
        let parts = self.nodes.iter().map(|(value, nodes)| format!("{value} on {}", few_names(nodes)));
        format!("{} is {}", self.name, parts.collect::<Vec<_>>().join(", and "))
    }
}

fn few_names(names: &[String]) -> String {
    match names.split_at_checked(MAX_NAMED_NODES) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// The set that a change starts from, if it sets every knob in which the nodes differ.
///
/// # Errors
/// Names the differences, and a command that keeps the values which were configured.
pub fn starting_set(groups: &[KnobGroup], is_changed: impl Fn(&str) -> bool) -> Result<KnobSet, String> {
    let mut differing = KnobValues::all(groups);
    differing.retain(|knob| knob.nodes.len() > 1);
    if differing.iter().all(|knob| is_changed(&knob.name)) {
        return Ok(groups.first().map_or_default(|group| group.knobs.clone()));
    }

    let differences = differing.iter().map(KnobValues::describe).collect::<Vec<_>>().join("; ");
    let kept = differing.iter().map(|knob| format!("{}={}", knob.name, knob.nodes[0].0));
    Err(format!(
        "the machines have different knobs: {differences}. First give all the same, as with `pomona knobs set {}`",
        kept.collect::<Vec<_>>().join(" ")
    ))
}

/// The configured sets that a cluster's first change stores before itself, so that a rollback can return to them.
/// Version 0 has the defaults already.
pub fn sets_to_store<'a>(groups: &'a [KnobGroup], changed: &KnobSet) -> Vec<&'a KnobGroup> {
    let kept_anyway = [KnobSet::default(), KnobSet { version: 0, ..changed.clone() }];
    groups.iter().filter(|group| !kept_anyway.contains(&group.knobs)).take(MAX_STORED_SETS).collect()
}

/// Why a set must not follow the one before now, if so: a gate forbids it. Forcing it is recorded.
pub fn forbidden(state: &ClusterState, before: &KnobSet, after: &KnobSet) -> Option<String> {
    let larger = enlarges_batch(before, after)?;
    let (node, gate) = state.gates.forbids(Remedy::EnlargeBatch)?;
    let name = state.nodes.get(&node).map_or("a node", |record| &record.name);
    Some(format!(
        "{larger}: cannot increase the share of batch work while the {gate} gate of {name} has tripped \
         (`pomona gates`); --force overrides this, and is audited"
    ))
}

/// Why no acceptance run may load its machines now, if so. The gates of other machines do not count.
pub fn trial_forbidden(state: &ClusterState, takes_part: impl Fn(&NodeId) -> bool) -> Option<String> {
    state.gates.open.iter().filter(|(node, _)| takes_part(node)).find_map(|(node, gates)| {
        let ((gate, _), open) = gates.first_key_value()?;
        let name = state.nodes.get(node).map_or("a node", |record| &record.name);
        Some(format!("the {gate} gate of {name} has tripped ({}); see `pomona gates`, or choose other machines with --node", open.reason))
    })
}

/// The kinds of machine that take part in a run. Laptops sleep and have people at them, so they are a last resort.
pub fn trial_pools(mut holders: impl Iterator<Item = MachineRole>, with_laptops: Option<bool>) -> Pools {
    if with_laptops.unwrap_or_else(|| holders.all(|role| role == MachineRole::Laptop)) {
        return Pools::default();
    }
    Pools::only([MachineRole::Rack, MachineRole::Rented])
}

/// The knobs by which a set gives batch more of a node than the one before, if it does.
fn enlarges_batch(before: &KnobSet, after: &KnobSet) -> Option<String> {
    let larger = |of: fn(&KnobSet) -> u32| of(after) > of(before);
    let smaller = |of: fn(&KnobSet) -> u32| of(after) < of(before);
    let knobs = [
        ("batch.window_ms", larger(|set| set.batch.window_ms)),
        ("batch.max_slots", larger(|set| set.batch.max_slots)),
        ("batch.reserved_slots", larger(|set| set.batch.reserved_slots)),
        ("batch.prefill_chunk", larger(|set| set.batch.prefill_chunk)),
        ("batch.step_share", larger(|set| set.batch.step_share)),
        ("slice_ms", larger(|set| set.slice_ms)),
        ("interactive.max_slots", smaller(|set| set.interactive.max_slots)),
        ("interactive.reserved_slots", smaller(|set| set.interactive.reserved_slots)),
        ("interactive.step_share", smaller(|set| set.interactive.step_share)),
    ];
    let changed = knobs.into_iter().filter(|(_, changed)| *changed);
    let names: Vec<&str> = changed.map(|(name, _)| name).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use pomona_common::EngineKnobs;
    use pomona_common::policy::gate::{Gate, Stage};

    use super::*;
    use crate::gates::Open;

    fn knobs(window_ms: u32) -> KnobSet {
        let mut set = KnobSet::of(&EngineKnobs::default());
        set.batch.window_ms = window_ms;
        set
    }

    #[test]
    fn batch_is_not_enlarged_while_a_tail_gate_has_tripped() {
        let mut state = ClusterState::default();
        let (before, larger) = (knobs(50), knobs(200));
        assert_eq!(forbidden(&state, &before, &larger), None);
        let open = Open { stage: Stage::Tripped, since_s: 1, reason: String::new(), relocates: None };
        let node = pomona_common::NodeId::from_bits(1);
        state.gates.open.insert(node, [((Gate::Tail, None), open)].into());
        let why = forbidden(&state, &before, &larger);
        assert!(why.is_some_and(|why| why.starts_with("batch.window_ms: cannot increase")));
        assert_eq!(forbidden(&state, &larger, &before), None);

        assert!(trial_forbidden(&state, |id| *id == node).is_some());
        assert_eq!(trial_forbidden(&state, |id| *id != node), None);
    }

    fn groups(windows_ms: &[(&str, u32)]) -> Vec<KnobGroup> {
        let node = |(name, window_ms): &(&str, u32)| ConfiguredKnobs {
            name: (*name).to_owned(),
            set: knobs(*window_ms),
        };
        group_by_knobs(&windows_ms.iter().map(node).collect::<Vec<_>>())
    }

    #[test]
    fn a_change_has_to_name_the_knobs_in_which_nodes_differ() {
        let mixed = groups(&[("a", 50), ("b", 50), ("c", 50), ("d", 50), ("laptop", 80)]);
        assert_eq!(
            starting_set(&mixed, |name| name == "slice_ms").unwrap_err(),
            "the machines have different knobs: batch.window_ms is 80 on laptop, and 50 on a, b, c and 1 more. First \
             give all the same, as with `pomona knobs set batch.window_ms=80`"
        );
        assert!(starting_set(&mixed, |name| name == "batch.window_ms").is_ok());
        assert_eq!(starting_set(&groups(&[("a", 80), ("b", 80)]), |_| false), Ok(knobs(80)));
    }

    #[test]
    fn a_first_change_stores_the_configured_sets_that_it_would_lose() {
        let mixed = groups(&[("a", 50), ("b", 80), ("c", 120)]);
        for (changed_ms, expected) in [(200, vec![80, 120]), (80, vec![120])] {
            let stored = sets_to_store(&mixed, &knobs(changed_ms));
            assert_eq!(stored.iter().map(|group| group.knobs.batch.window_ms).collect::<Vec<_>>(), expected);
        }
    }
}
