//! Orders a pull's copies, and has them loaded. The plan changes only once a copy has arrived, so a pull that ends
//! early leaves nothing behind.

use std::collections::BTreeSet;

use pomona_admin::access::Caller;
use pomona_admin::models::{PULL_POLL_INTERVAL, Pull, PullWatch};
use pomona_clocks::wall_s;
use pomona_common::{MachineRole, ModelName, NodeId, limits};
use pomona_decide::{ClusterState, Command, Move, PlanStep, Replicas, Reply, Verdict};

use super::progress::{progress, verdicts};
use crate::admin::{AdminCaller, AdminError, current, write};
use crate::nodes::order_book::Requester;

/// The nodes that await each step. A step is taken once, so that it undoes no removal by an operator.
struct Pending {
    orders: BTreeSet<NodeId>,
    loads: BTreeSet<NodeId>,
}

pub(super) async fn follow(admin: &AdminCaller, pull: &Pull) -> Result<(), AdminError> {
    let (state, model) = (current(admin).await?, &pull.model);
    let stopped: Vec<_> = pull.nodes.iter().copied().filter(|id| state.is_stopped_on(model, *id)).collect();
    admin.backend.dispatcher.resume(model, &stopped).await;

    let nodes: BTreeSet<_> = pull.nodes.iter().copied().collect();
    let mut pending = Pending { orders: nodes.clone(), loads: nodes };
    let copied = async {
        let mut watch = PullWatch::default();
        loop {
            pending.advance(admin, pull).await;
            if pending.has_ended(admin, pull, &mut watch).await {
                return;
            }
            tokio::time::sleep(PULL_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(limits::COPY_TIMEOUT, copied).await;

    for id in &pull.nodes {
        admin.backend.sessions.end_request(*id, model, Requester::Operator);
    }
    Ok(())
}

impl Pending {
    /// Takes the next step on each node that has room for the model, so that a pull evicts nothing.
    async fn advance(&mut self, admin: &AdminCaller, pull: &Pull) {
        let (state, model, sessions) = (admin.backend.replica.known(), &pull.model, &admin.backend.sessions);
        let Some(record) = state.catalogue.get(model) else {
            return;
        };

        for (id, verdict) in verdicts(admin, &state, pull) {
            let is_stored =
                sessions.get(id).is_some_and(|node| node.snapshot().stores_latest(&state, record));
            if matches!(verdict, Verdict::Cannot(_)) {
                continue;
            }

            if !is_stored && self.orders.remove(&id) {
                sessions.request_copy(id, model, Requester::Operator);
                if is_laptop_at_hand(admin, &state, id) {
                    sessions.request_copy(id, model, Requester::Owner);
                }
            } else if is_stored && self.loads.contains(&id) && keep_loaded(admin, id, model).await {
                self.loads.remove(&id);
                self.orders.remove(&id);
            }
        }
    }

    /// The planner may load a copy between two steps, and a counted model then still lacks its pin.
    async fn has_ended(&mut self, admin: &AdminCaller, pull: &Pull, watch: &mut PullWatch) -> bool {
        let has_ended = watch.has_ended(&progress(admin, pull).await);
        if has_ended {
            self.advance(admin, pull).await;
        }
        has_ended
    }
}

/// An operator's pull to the laptop at hand is its owner's, and so runs on battery too.
fn is_laptop_at_hand(admin: &AdminCaller, state: &ClusterState, id: NodeId) -> bool {
    let is_at_hand = match admin.origin {
        Caller::Node(node) => node == id,
        Caller::Local => state.coordinator_beside(id) == Some(admin.backend.replica.number()),
    };
    is_at_hand && state.nodes.get(&id).is_some_and(|node| node.role == MachineRole::Laptop)
}

/// Plans a copy that has arrived, and pins it where the policy alone would unload it. Returns `false` if the next poll
/// has to try again.
async fn keep_loaded(admin: &AdminCaller, node: NodeId, model: &ModelName) -> bool {
    let Ok(state) = current(admin).await else {
        return false;
    };
    let mut policy = state.placement.policy(model);
    let is_in_pool = state.nodes.get(&node).is_some_and(|record| policy.is_in_pool(record.role));

    if (policy.replicas != Replicas::Everywhere || !is_in_pool) && policy.pins.insert(node) {
        return write(admin, Command::SetPolicy { model: model.clone(), policy }).await.is_ok();
    }
    if state.is_planned_on(model, node) {
        return true;
    }

    // The planner leaves out an unrequested model that would shorten another one's context.
    let load = Move { model: model.clone(), node, load: true, reason: "stored here and fits".into() };
    let step = PlanStep { parent: state.plan.id, moves: vec![load], welcome: Vec::new() };
    matches!(admin.backend.replica.write(Command::Replan { step, now_s: wall_s() }).await, Ok(Reply::Done))
}
