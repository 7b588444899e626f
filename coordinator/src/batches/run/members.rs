//! Decides whether a member, present or not, may hold a line that the nodes at hand cannot.
//!
//! Usable contexts are not replicated. A member that this process has never heard may therefore hold anything.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_clocks::wall_s;
use pomona_common::machine::capacity::MemoryBudget;
use pomona_common::{Audience, BatchOwner, ModelName, ModelRecord, NodeId};
use pomona_decide::{ClusterState, NodeInventory, RequestScope};

use crate::nodes::inventory::inventory;
use crate::nodes::sessions::Sessions;

/// A node that has sent no capacity by then sends none.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(3);

/// The latest reports of the members, kept while they are absent.
#[derive(Debug, Default)]
pub(super) struct Members(BTreeMap<NodeId, Member>);

#[derive(Debug, Default)]
struct Member {
    is_present: bool,
    inventory: NodeInventory,
    /// Usable contexts when each stored model was last loaded.
    contexts: BTreeMap<ModelName, u32>,
}

/// A member that has, or may have, a model.
#[derive(Debug, Clone)]
struct Holder {
    node: NodeId,
    name: String,
    state: HolderState,
    context: Option<u32>,
    /// Bytes of KV cache beside the model; `None` if the member was never heard.
    kv_bytes: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HolderState {
    Open,
    /// The holder has a drawback that closes it to jobs, or declines the job.
    Closed,
    NotLoaded,
    Absent,
}

/// Usable contexts of one model, in tokens.
#[derive(Debug)]
pub(super) struct Room {
    /// The largest one that takes lines now.
    ready: u32,
    /// The largest one that any member may have.
    possible: u32,
    /// The holder with that one.
    largest: Option<Holder>,
    /// Every member's context; 0 if unknown.
    contexts: BTreeMap<NodeId, u32>,
    /// The largest one that each present member may have that has not loaded the model.
    unloaded: Vec<(NodeId, u32)>,
    has_absent: bool,
}

impl Members {
    pub(super) fn observe(&mut self, state: &ClusterState, sessions: &Sessions) {
        self.0.retain(|node, _| state.nodes.contains_key(node));
        for member in self.0.values_mut() {
            member.is_present = false;
        }
        for (node, inventory) in inventory(sessions) {
            let Some(connected) = sessions.get(node) else {
                continue;
            };
            let capacity = connected.snapshot().capacity.clone();
            if capacity.is_none() && connected.since.elapsed() < CAPACITY_TIMEOUT {
                continue;
            }
            let member = self.0.entry(node).or_default();
            let before = &member.inventory.stored;
            // Another version of a model has another context.
            member.contexts.retain(|name, _| {
                let mut same = inventory.stored.iter().filter(|record| record.name == *name);
                same.any(|record| before.contains(record))
            });
            if let Some(engine) = capacity.as_ref().and_then(|capacity| capacity.engine.as_ref()) {
                member.contexts.extend(engine.contexts.clone());
            }
            member.inventory = inventory;
            member.is_present = true;
        }
    }

    pub(super) fn room(&self, state: &ClusterState, owner: BatchOwner, model: &ModelRecord) -> Room {
        let pools = state.job_pools(owner);
        // A machine whose owner declines is a closed holder.
        let scope = RequestScope::of_batch(&model.name, &pools, None);
        let policy = state.placement.policies.get(&model.name);
        let mut holders = Vec::new();
        for (node, record) in &state.nodes {
            let is_allowed = record.approved
                && policy.is_none_or(|policy| policy.is_in_pool(record.role))
                && state.rank_for(scope, *node, Audience::Team).is_some();
            if is_allowed {
                holders.extend(self.holder(state, *node, model, state.job_origin(owner)));
            }
        }
        let mut room = Room::of(&holders, model.context);
        for node in state.nodes.keys() {
            room.contexts.entry(*node).or_default();
        }
        room
    }

    /// `None` if the member is known not to have the model, and is not planned to get it.
    fn holder(
        &self,
        state: &ClusterState,
        node: NodeId,
        model: &ModelRecord,
        origin: Option<NodeId>,
    ) -> Option<Holder> {
        let mut holder = Holder {
            node,
            name: state.node_name(node),
            state: HolderState::Absent,
            context: None,
            kv_bytes: None,
        };
        let Some(member) = self.0.get(&node) else {
            return Some(holder);
        };
        let inventory = &member.inventory;
        let is_stored = inventory.stored.iter().any(|record| record.name == model.name);
        let target = state.plan.nodes.get(&node);
        if !is_stored && !target.is_some_and(|target| target.models.contains_key(&model.name)) {
            return None;
        }
        holder.context = member.contexts.get(&model.name).copied();
        holder.kv_bytes = Some(match inventory.memory_total {
            Some(memory) if inventory.has_automatic_budget => {
                MemoryBudget::for_machine(memory, None, model.weight_bytes).kv
            }
            _ => inventory.kv_budget,
        });
        holder.state = if !member.is_present {
            HolderState::Absent
        } else if !inventory.audience.includes(origin) {
            HolderState::Closed
        } else if !inventory.loaded.contains(&model.name) {
            HolderState::NotLoaded
        } else if !state.is_open_to_jobs(node, inventory.vitals(&model.name), &model.name, wall_s()) {
            HolderState::Closed
        } else {
            HolderState::Open
        };
        Some(holder)
    }
}

impl Room {
    fn of(holders: &[Holder], trained: u32) -> Self {
        let is_measured = |holder: &&Holder| holder.context.is_some() || holder.state == HolderState::Open;
        let measured = holders.iter().filter(is_measured);
        let measured_bytes = measured.filter_map(|holder| holder.kv_bytes).max();
        let mut room = Self {
            ready: 0,
            possible: 0,
            largest: None,
            contexts: BTreeMap::new(),
            unloaded: Vec::new(),
            has_absent: holders.iter().any(|holder| holder.state == HolderState::Absent),
        };
        for holder in holders {
            // Without a reported context, only more memory than the others have is worth waiting for.
            let may_be_larger = holder.kv_bytes.is_none() || holder.kv_bytes > measured_bytes;
            let unknown = if may_be_larger { trained } else { 0 };
            let possible = holder.context.unwrap_or(unknown).min(trained);
            if possible > room.possible {
                room.possible = possible;
                room.largest = Some(holder.clone());
            }
            if holder.state == HolderState::NotLoaded {
                room.unloaded.push((holder.node, possible));
            }
            let context = holder.context.unwrap_or(0);
            if holder.state == HolderState::Open {
                room.ready = room.ready.max(context);
            }
            room.contexts.insert(holder.node, context);
        }
        room
    }

    /// Whether any member may hold so many tokens.
    pub(super) fn may_hold(&self, tokens: u32) -> bool {
        tokens <= self.possible
    }

    /// Whether a line of so many tokens has to wait for a member.
    pub(super) fn must_wait(&self, tokens: u32) -> bool {
        tokens > self.ready && self.may_hold(tokens)
    }

    /// The members that must not get a line of so many tokens; none if no other could take it.
    pub(super) fn excluded(&self, tokens: u32) -> Vec<NodeId> {
        if tokens > self.ready {
            return Vec::new();
        }
        let smaller = self.contexts.iter().filter(|(_, context)| **context < tokens);
        smaller.map(|(node, _)| *node).collect()
    }

    /// The present members that have not loaded the model, and may hold a line of so many tokens.
    pub(super) fn unloaded_for(&self, tokens: u32) -> Vec<NodeId> {
        let large = self.unloaded.iter().filter(|(_, possible)| *possible >= tokens);
        large.map(|(node, _)| *node).collect()
    }

    /// The [same members](Self::unloaded_for), if the model is stopped on all of them.
    pub(super) fn stops_in_the_way(&self, tokens: u32, is_stopped: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let nodes = self.unloaded_for(tokens);
        if nodes.iter().copied().all(is_stopped) { nodes } else { Vec::new() }
    }

    pub(super) fn has_absent_holder(&self) -> bool {
        self.has_absent
    }

    /// Explains the wait of lines for which [`Room::must_wait`] holds.
    pub(super) fn wait_reason(&self, model: &ModelName) -> Option<String> {
        let holder = self.largest.as_ref()?;
        let name = &holder.name;
        let obstacle = match holder.state {
            HolderState::Open => return None,
            HolderState::Closed => "takes no batch work now".to_owned(),
            HolderState::NotLoaded => format!("has not loaded `{model}`: see `pomona model place`"),
            HolderState::Absent => "is absent: start it, or remove it if it is gone for good".to_owned(),
        };
        Some(format!(
            "some lines need a larger context than the machines at hand have; {name} may hold them, and {obstacle}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::HolderState::{Absent, Closed, NotLoaded, Open};
    use super::*;

    const TRAINED: u32 = 262_144;
    const LINE: u32 = 100_000;

    /// The room of a Mac that holds 37,000 tokens in 4 bytes, and of a second one.
    fn beside_small(state: HolderState, context: Option<u32>, kv_bytes: Option<u64>) -> Room {
        let small = Holder {
            node: NodeId::from_bits(1),
            name: "mini".into(),
            state: Open,
            context: Some(37_000),
            kv_bytes: Some(4),
        };
        let other = Holder { node: NodeId::from_bits(2), name: "studio".into(), state, context, kv_bytes };
        Room::of(&[small, other], TRAINED)
    }

    #[test]
    fn a_line_waits_only_for_a_member_that_may_hold_it() {
        for (state, context, kv_bytes, waits) in [
            (Absent, None, None, true),
            (Absent, Some(200_000), Some(30), true),
            (Closed, Some(200_000), Some(30), true),
            (NotLoaded, None, Some(30), true),
            (NotLoaded, None, Some(4), false),
            (Absent, Some(60_000), Some(8), false),
            (Open, Some(60_000), Some(8), false),
            (Open, None, Some(30), false),
        ] {
            let room = beside_small(state, context, kv_bytes);
            assert_eq!([room.may_hold(LINE), room.must_wait(LINE)], [waits; 2], "{room:?}");
            assert!(!room.may_hold(TRAINED + 1) && !room.must_wait(37_000));
            assert!(room.excluded(LINE).is_empty());
            let reason = room.wait_reason(&"m".parse().unwrap());
            assert!(!waits || reason.unwrap().contains("studio"));
        }
    }

    #[test]
    fn a_waiting_line_ends_the_stop_of_a_present_member_that_may_hold_it() {
        let room = beside_small(NotLoaded, Some(200_000), Some(30));
        assert_eq!(room.stops_in_the_way(LINE, |_| true), [NodeId::from_bits(2)]);
        assert!(room.stops_in_the_way(LINE, |_| false).is_empty());
        assert!(room.stops_in_the_way(200_001, |_| true).is_empty());
        let room = beside_small(Absent, Some(200_000), Some(30));
        assert!(room.stops_in_the_way(LINE, |_| true).is_empty());
    }

    #[test]
    fn a_cut_line_runs_again_only_where_it_gets_further() {
        let room = beside_small(Open, Some(200_000), Some(30));
        assert!(room.may_hold(37_016) && !room.must_wait(37_016));
        assert_eq!(room.excluded(37_016), [NodeId::from_bits(1)]);
        assert!(!room.may_hold(200_016));
    }
}
