//! Asks a coordinator for standby copies of the turns that this node answers at its own endpoint, which no coordinator
//! sees. A turn that may not be copied never leaves the machine.

use pomona_cluster_config::Config;
use pomona_common::{MachineRole, NodeId, Request, Task};
use pomona_routing::standby::{has_private_key, refuses_copy};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::coordinators::Coordinators;
use crate::cluster::keys::Keys;

/// Turns that wait for their upload. Further ones are dropped: a conversation's next copy includes them.
const MAX_WAITING: usize = 16;

/// Clones share the queue.
#[derive(Clone)]
pub(crate) struct Standby {
    id: NodeId,
    keys: Keys,
    /// Whether the owner wants copies if this is a laptop.
    is_asked: bool,
    requests: mpsc::Sender<Request>,
}

impl Standby {
    pub(crate) fn start(
        config: &Config,
        (id, keys): (NodeId, Keys),
        coordinators: Coordinators,
        tasks: &mut JoinSet<()>,
        stop: CancellationToken,
    ) -> Self {
        let (requests, waiting) = mpsc::channel(MAX_WAITING);
        tasks.spawn(async move {
            stop.run_until_cancelled(send_all(id, waiting, coordinators)).await;
        });
        Self { id, keys, is_asked: config.standby_copies, requests }
    }

    /// Takes a turn of this node's endpoint that `node` has finished.
    pub(crate) fn on_answered(&self, turn: &Request, node: NodeId) {
        if node == self.id && self.may_copy(turn) {
            let _ = self.requests.try_send(Request {
                task: Task::Copy { source: self.id },
                images: Vec::new(),
                grammar: None,
                ..turn.clone()
            });
        }
    }

    fn may_copy(&self, turn: &Request) -> bool {
        self.keys.read(|known| match known.role {
            Some(role @ (MachineRole::Laptop | MachineRole::Rack)) => {
                refuses_copy(turn, role, self.is_asked).is_none() && !has_private_key(turn, known.records())
            }
            // Coordinators vouch for no KV of a rented node's own endpoint.
            Some(MachineRole::Rented) | None => false,
        })
    }
}

async fn send_all(id: NodeId, mut waiting: mpsc::Receiver<Request>, coordinators: Coordinators) {
    while let Some(request) = waiting.recv().await {
        // Always the same one, so that a turn replaces its conversation's waiting one.
        let mut numbers: Vec<_> = coordinators.reachable().iter().map(|one| one.number).collect();
        numbers.sort_unstable();
        let session = numbers.into_iter().find_map(|number| coordinators.session(number));
        if let Some(session) = session
            && let Err(error) = pomona_dispatch::request_copy(&session, id, request).await
        {
            tracing::debug!(%error, "no coordinator took the request for a standby copy");
        }
    }
}
