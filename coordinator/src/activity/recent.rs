//! The latest moves of answers and steps of shedding, for the page.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use pomona_admin::overview::{Migration, ShedStep};
use pomona_common::{NodeId, Request};
use pomona_raft::Replica;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const KEPT_MOVES: usize = 32;
const KEPT_STEPS: usize = 100;

/// The answers that moved between nodes through this coordinator.
#[derive(Debug, Default)]
pub(crate) struct Moves(Mutex<VecDeque<Migration>>);

impl Moves {
    pub(crate) fn add(&self, rest: &Request, (from, to): (NodeId, NodeId), reason: Option<&str>) {
        let mut moves = self.0.lock();
        let number = moves.front().map_or(0, |last| last.number + 1);
        moves.push_front(Migration {
            number,
            at_s: pomona_clocks::wall_s(),
            class: rest.class,
            from,
            to,
            tokens: rest.resume.len(),
            reason: reason.map(str::to_owned),
        });
        moves.truncate(KEPT_MOVES);
    }

    pub(crate) fn newest_first(&self) -> VecDeque<Migration> {
        self.0.lock().clone()
    }
}

/// The newest step first. The replicated state has only the last one of each node.
pub(crate) type ShedHistory = watch::Receiver<VecDeque<ShedStep>>;

pub(crate) fn start_shed_history(
    replica: &Replica,
    tasks: &mut JoinSet<()>,
    stop: &CancellationToken,
) -> ShedHistory {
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
