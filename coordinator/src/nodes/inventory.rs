//! Inputs of planner and ladder from the nodes' sessions, and which models are in use.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{ModelName, NodeId};
use pomona_decide::{ClusterState, Inventory, NodeInventory, NodeSessionView, NodeSignals};

use crate::nodes::connected::Connected;
use crate::nodes::sessions::Sessions;

/// Inventory of the nodes that have reported. Before that, nothing is known about their memory.
pub(crate) fn inventory(sessions: &Sessions) -> Inventory {
    let nodes = sessions.all().into_iter();
    nodes.filter_map(|(id, connected)| Some((id, node_inventory(sessions, id, &connected)?))).collect()
}

fn node_inventory(sessions: &Sessions, id: NodeId, connected: &Connected) -> Option<NodeInventory> {
    let snapshot = connected.snapshot();
    let mut node = NodeInventory::of(NodeSessionView {
        is_far: connected.session.is_far(),
        report: snapshot.report.as_ref()?,
        report_age: connected.report_age(),
        facts: &snapshot.facts,
        capacity: snapshot.capacity.as_deref(),
        stored: &snapshot.stored,
        store: &snapshot.store,
        removed: &snapshot.removed,
        progress: &snapshot.progress,
        disk_free: snapshot.disk_free,
        audience: snapshot.audience,
        joules_per_token: sessions.collector.joules_per_token(id),
        copy_on_demand: sessions.copy_on_demand,
    });
    node.unpublished.extend(sessions.unstored_marks.lock().iter().cloned());
    Some(node)
}

/// Signals for the ladder from the nodes that have reported.
pub(crate) fn signals(sessions: &Sessions) -> BTreeMap<NodeId, NodeSignals> {
    let nodes = sessions.all().into_iter();
    nodes.filter_map(|(id, connected)| Some((id, node_signals(&connected)?))).collect()
}

fn node_signals(connected: &Connected) -> Option<NodeSignals> {
    let snapshot = connected.snapshot();
    let report = snapshot.report.as_ref()?;
    let mut signals = NodeSignals {
        speeds: snapshot.speeds,
        kill_causes: snapshot.kill_causes.clone(),
        facts: snapshot.facts.clone(),
        audience: snapshot.audience,
        ..NodeSignals::of(report, snapshot.gate_counters.clone(), connected.report_age())
    };
    if let Some(capacity) = &snapshot.capacity {
        signals.discount_cache(report, capacity);
    }
    Some(signals)
}

/// Tracks from the nodes' reports which models are in use, apart from jobs.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    tokens: BTreeMap<(NodeId, ModelName), u64>,
    /// Nodes that had reported at the last observation.
    reporting: BTreeSet<NodeId>,
    /// When a model was last seen in use, in seconds since 1970.
    used_s: BTreeMap<ModelName, u64>,
}

impl Usage {
    /// Models with a use that is due to be recorded, and one time for all of them.
    pub(crate) fn take_due(
        &mut self,
        sessions: &Sessions,
        state: &ClusterState,
        now_s: u64,
    ) -> Option<(Vec<ModelName>, u64)> {
        self.observe(sessions, now_s);
        self.used_s.retain(|name, used_s| state.placement.used_s(name) < *used_s && *used_s <= now_s);
        let due = |(name, _): &(&ModelName, &u64)| is_stale(state, name, now_s);
        let due: Vec<(&ModelName, &u64)> = self.used_s.iter().filter(due).collect();
        // Of several times the earliest: a step later the others are due again.
        let at_s = due.iter().map(|(_, used_s)| **used_s).min()?;
        Some((due.into_iter().map(|(name, _)| name.clone()).collect(), at_s))
    }

    fn observe(&mut self, sessions: &Sessions, now_s: u64) {
        let mut tokens = BTreeMap::new();
        let known = std::mem::take(&mut self.reporting);
        for (id, connected) in sessions.all() {
            let snapshot = connected.snapshot();
            let Some(report) = &snapshot.report else {
                continue;
            };
            self.reporting.insert(id);
            for (name, loaded) in report.engine.iter().flat_map(|engine| &engine.models) {
                let key = (id, name.clone());
                // The first report of a node does not say when its tokens were generated.
                let initial = if known.contains(&id) { 0 } else { loaded.tokens };
                let before = self.tokens.get(&key).copied().unwrap_or(initial);
                let is_used = loaded.running > 0 || loaded.waiting > 0 || loaded.tokens > before;
                let usage = snapshot.facts.uses.get(name);
                if is_used && usage.is_some_and(ModelUse::is_demand) {
                    self.used_s.insert(name.clone(), now_s);
                }
                tokens.insert(key, loaded.tokens);
            }
        }
        self.tokens = tokens;
    }
}

/// Whether a model's recorded use is old enough to be recorded again.
pub(crate) fn is_stale(state: &ClusterState, model: &ModelName, now_s: u64) -> bool {
    let placement = &state.placement;
    state.catalogue.contains_key(model) && placement.used_s(model) + placement.use_step_s(model) <= now_s
}
