//! Sizes the window of lines in flight by the batch slots of the nodes.

use pomona_api::IngressStats;
use pomona_clocks::wall_s;
use pomona_common::{Audience, BatchOwner, Class, ModelName, NodeId};
use pomona_decide::batch_slots::{batch_slots, lines_of_key, lines_on_node};
use pomona_decide::{ClusterState, RequestScope};

use super::shares::{Demand, Destination};
use crate::nodes::connected::Connected;
use crate::nodes::sessions::Sessions;

/// A node that has the model loaded.
#[derive(Debug, Clone, Copy)]
enum Capacity {
    /// The node takes new lines, and has this many batch slots.
    Open(u32),
    /// The node takes no lines, and still holds this many.
    Closed(u32),
}

/// Lines on a closed node must not use up the windows of others. Without any node, one line is sent, which gets
/// the model placed.
fn window(nodes: impl Iterator<Item = Capacity>) -> u32 {
    let lines = nodes.map(|node| match node {
        Capacity::Open(slots) => lines_on_node(slots),
        Capacity::Closed(held) => held,
    });
    lines.fold(0, u32::saturating_add).max(1)
}

fn capacities(
    state: &ClusterState,
    sessions: &Sessions,
    destination: &Destination,
    origin: Option<NodeId>,
) -> Vec<Capacity> {
    let now_s = wall_s();
    let nodes = sessions.all().into_iter().filter_map(|(id, connected)| {
        let model = destination.model.as_ref()?;
        // Lines that run on a declining node still count.
        state.rank_for(RequestScope::of_batch(model, &destination.pools, origin), id, Audience::Team)?;
        let report = connected.snapshot().report.clone()?;
        let engine = report.engine.as_ref();
        let engine = engine.filter(|engine| engine.models.contains_key(model))?;
        let is_closed = !state.is_open_to_jobs(id, connected.vitals(model), model, now_s)
            || !connected.snapshot().audience.includes(origin)
            || engine.knobs.batch.is_paused();
        let batch = engine.classes.get(&Class::Batch);
        let reported = batch.map_or(0, |batch| batch.running.saturating_add(batch.waiting));
        Some(if is_closed {
            Capacity::Closed(reported.min(connected.in_flight().of_class(Class::Batch)))
        } else {
            Capacity::Open(batch_slots(engine))
        })
    });
    nodes.collect()
}

/// The lines that all nodes with a model take at once.
pub(super) fn lines_of_cluster(sessions: &Sessions) -> usize {
    let of_node = |connected: &Connected| {
        let report = connected.snapshot().report.clone()?;
        let engine = report.engine.as_ref().filter(|engine| !engine.models.is_empty())?;
        Some(lines_on_node(engine.knobs.batch.max_slots) as usize)
    };
    sessions.all().values().filter_map(|connected| of_node(connected)).sum()
}

/// The demand for one line, under the present terms of its key and the latest reports.
pub(super) fn demand(
    state: &ClusterState,
    sessions: &Sessions,
    stats: &IngressStats,
    owner: BatchOwner,
    model: Option<ModelName>,
    bytes: u64,
) -> Demand {
    let terms = state.job_terms(owner);
    let destination = Destination { model, pools: state.job_pools(owner) };
    Demand {
        owner,
        window: window(capacities(state, sessions, &destination, state.job_origin(owner)).into_iter()),
        cluster_limit: stats.job_lines() as u32,
        owner_limit: terms.map_or(u32::MAX, |terms| lines_of_key(terms, destination.model.as_ref())),
        destination,
        bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::Capacity::{Closed, Open};
    use super::*;

    #[test]
    fn the_window_follows_open_slots_and_held_lines() {
        let of = |nodes: &[Capacity]| window(nodes.iter().copied());
        assert_eq!(of(&[]), 1);
        assert_eq!(of(&[Open(10), Open(1)]), 17);
        assert_eq!(of(&[Open(10), Closed(0)]), 15);
        assert_eq!(of(&[Open(10), Closed(4)]), 19);
    }
}
