//! The latest steps of shedding, for the page. The replicated state has only the last one of each node.

use std::collections::{BTreeMap, VecDeque};

use pomona_admin::overview::ShedStep;
use pomona_raft::Replica;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const KEPT_STEPS: usize = 100;

/// The newest step first.
pub(crate) type ShedHistory = watch::Receiver<VecDeque<ShedStep>>;

pub(crate) fn start(replica: &Replica, tasks: &mut JoinSet<()>, stop: &CancellationToken) -> ShedHistory {
    let (history, receiver) = watch::channel(VecDeque::new());
    let (mut states, stop) = (replica.state(), stop.clone());
    states.mark_changed();
    tasks.spawn(async move {
        let mut seen = BTreeMap::new();
        while let Some(Ok(())) = stop.run_until_cancelled(states.changed()).await {
            let state = states.borrow_and_update();
            for (id, shed) in &state.offload.shed {
                let Some(node) = state.nodes.get(id).filter(|_| seen.get(id) != Some(shed)) else {
                    continue;
                };
                history.send_modify(|steps| {
                    steps.push_front(ShedStep {
                        at_s: shed.since_s,
                        name: node.name.clone(),
                        level: shed.shedding.shed_level,
                        reason: shed.reason.clone(),
                    });
                    steps.truncate(KEPT_STEPS);
                });
            }
            seen.clone_from(&state.offload.shed);
        }
    });
    receiver
}
