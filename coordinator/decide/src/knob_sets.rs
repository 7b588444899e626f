//! What a change of the knobs that the cluster agrees on starts from, and when they may not be changed.

use pomona_common::policy::gate::Gate;
use pomona_common::protocol_versions::FULL_TILES_SINCE;
use pomona_common::{KnobSet, MachineRole, NodeId, Pools};

use crate::records::gate_rules::Remedy;
use crate::state::ClusterState;

/// The knobs of a node's configuration.
#[derive(Debug, Clone)]
pub struct ConfiguredKnobs {
    pub set: KnobSet,
    /// Of the node, which tells its built-in defaults.
    pub protocol: u16,
}

/// The different sets that nodes are configured with; the defaults without any node. Nodes that differ only in the
/// built-in defaults of their versions have one set.
pub fn distinct_sets(nodes: &[ConfiguredKnobs]) -> Vec<KnobSet> {
    let (older, current): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.protocol < FULL_TILES_SINCE);
    let mut sets: Vec<KnobSet> = Vec::new();
    for node in current {
        if !sets.contains(&node.set) {
            sets.push(node.set.clone());
        }
    }

    for node in older {
        if !sets.iter().any(|set| set.may_be_meant_by(&node.set)) {
            sets.push(node.set.clone());
        }
    }

    if sets.is_empty() { vec![KnobSet::default()] } else { sets }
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

/// Why no acceptance run may load the cluster now, if so. A warm laptop that takes no part does not count.
pub fn trial_forbidden(state: &ClusterState, takes_part: impl Fn(&NodeId) -> bool) -> Option<String> {
    state.gates.open.iter().find_map(|(node, gates)| {
        let ((gate, _), open) =
            gates.iter().find(|((gate, _), _)| *gate != Gate::Comfort || takes_part(node))?;
        let name = state.nodes.get(node).map_or("a node", |record| &record.name);
        Some(format!("the {gate} gate of {name} has tripped ({}); see `pomona gates`", open.reason))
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
    use pomona_common::policy::gate::Stage;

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
    }

    #[test]
    fn built_in_defaults_of_two_versions_are_no_different_knobs() {
        let node = |protocol, interactive, batch| {
            let mut set = KnobSet::default();
            (set.interactive.max_slots, set.batch.max_slots) = (interactive, batch);
            ConfiguredKnobs { set, protocol }
        };
        let slots = |nodes: &[ConfiguredKnobs]| {
            Vec::from_iter(distinct_sets(nodes).into_iter().map(|set| set.batch.max_slots))
        };

        assert_eq!(slots(&[]), [32]);
        assert_eq!(slots(&[node(29, 16, 10), node(30, 20, 32)]), [32]);
        assert_eq!(slots(&[node(29, 16, 12), node(30, 20, 12)]), [12]);
        assert_eq!(slots(&[node(29, 16, 10), node(30, 20, 10)]), [10]);
        assert_eq!(slots(&[node(30, 20, 10), node(30, 20, 32)]), [10, 32]);
        assert_eq!(slots(&[node(29, 16, 12), node(30, 20, 32)]), [32, 12]);
    }
}
