//! Sends weights through coordinators to nodes that do not reach this one. This node opens the session, so it needs no
//! open port.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use pomona_common::NodeId;
use pomona_link::{Endpoint, LinkError, Purpose, any_port_toward};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::credentials::Credentials;
use crate::weights::WeightsServer;

/// Coordinators that are served at once.
const MAX_COORDINATORS: usize = 5;

/// A handle; clones share the sessions.
#[derive(Clone)]
pub(crate) struct WeightsPusher {
    asked: mpsc::Sender<SocketAddr>,
}

impl WeightsPusher {
    pub(crate) fn start(
        id: NodeId,
        credentials: Arc<Credentials>,
        server: Arc<WeightsServer>,
        tasks: &mut JoinSet<()>,
        stop: CancellationToken,
    ) -> Self {
        let (asked, receiver) = mpsc::channel(MAX_COORDINATORS);
        let work = Arc::new(PushWorker { id, credentials, server });
        tasks.spawn(async move {
            stop.run_until_cancelled(work.run(receiver)).await;
        });
        Self { asked }
    }

    /// Opens a session for the coordinator at this address, which asks again while it has none.
    pub(crate) fn push_through(&self, coordinator: SocketAddr) {
        let _ = self.asked.try_send(coordinator);
    }
}

struct PushWorker {
    id: NodeId,
    credentials: Arc<Credentials>,
    server: Arc<WeightsServer>,
}

impl PushWorker {
    async fn run(self: Arc<Self>, mut asked: mpsc::Receiver<SocketAddr>) {
        let mut open = BTreeSet::new();
        let mut sessions = JoinSet::new();
        loop {
            tokio::select! {
                address = asked.recv() => {
                    let Some(address) = address else {
                        return;
                    };
                    if open.len() < MAX_COORDINATORS && open.insert(address) {
                        let this = self.clone();
                        sessions.spawn(async move {
                            if let Err(error) = this.push(address).await {
                                tracing::info!(%address, %error, "cannot serve weights through this coordinator");
                            }
                            address
                        });
                    }
                }
                Some(ended) = sessions.join_next() => match ended {
                    Ok(address) => {
                        open.remove(&address);
                    }
                    // A failed task does not tell which coordinator it served: all may ask again.
                    Err(_) => open.clear(),
                },
            }
        }
    }

    async fn push(&self, address: SocketAddr) -> Result<(), LinkError> {
        let identity = self.credentials.identity(self.id)?;
        let endpoint = Endpoint::client(any_port_toward(address), identity)?;
        let session = endpoint.dial(address, Purpose::Give).await?;
        tracing::info!(%address, "serving weights through this coordinator");
        self.server.serve_through(&session).await;
        Ok(())
    }
}
