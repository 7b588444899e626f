//! Tasks of a cluster's member that serve and fetch weights, and serve KV.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pomona_cluster_config::Config;
use pomona_common::NodeId;
use pomona_link::{CERTIFICATE_LIFE, Endpoint, LinkError, TransferThrottle};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::credentials::Credentials;
use crate::cluster::neighbours::Neighbours;
use crate::kv::server::KvServer;
use crate::kv::sockets::{KvQueues, PendingFetch};
use crate::pull::Hub;
use crate::store::Store;
use crate::store::vault::Vault;
use crate::supervisor::Supervisor;
use crate::weights::WeightsServer;
use crate::weights::fetcher::Fetcher;
use crate::weights::pusher::WeightsPusher;

/// Interval between checks for a renewed certificate.
const CERTIFICATE_POLL_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) struct Sharing {
    pub(crate) fetcher: Fetcher,
    pub(crate) pusher: WeightsPusher,
    pub(crate) kv_server: Arc<KvServer>,
    /// Sequences that may fetch KV, for the fetcher that starts with the sessions.
    pub(crate) kv_fetches: mpsc::Receiver<PendingFetch>,
    /// Nodes that were seen on the LAN.
    pub(crate) neighbours: Neighbours,
    /// Nodes that may fetch weights.
    pub(crate) members: watch::Sender<Arc<BTreeSet<NodeId>>>,
    /// Port on which weights are served.
    pub(crate) port: u16,
}

impl Sharing {
    /// Opens the port, and starts to serve and to fetch.
    ///
    /// # Errors
    /// The port is taken, or the certificate is unusable.
    pub(crate) fn start(
        config: &Config,
        (id, declines): (NodeId, watch::Receiver<bool>),
        credentials: &Arc<Credentials>,
        (store, models, vault): (&Store, PathBuf, Arc<Vault>),
        (supervisor, kv): (&Supervisor, KvQueues),
        tasks: &mut JoinSet<()>,
        stop: &CancellationToken,
    ) -> Result<Self, LinkError> {
        let endpoint = Arc::new(Endpoint::server(config.node_quic, credentials.identity(id)?)?);
        let port = endpoint.local_address()?.port();
        let view = supervisor.view();
        let pace = TransferThrottle::new(move || {
            let view = view.borrow();
            let classes = view.report.iter().flat_map(|report| report.classes.values());
            classes.into_iter().any(|class| class.running > 0 || class.waiting > 0)
        });
        let (members, reader) = watch::channel(Arc::default());
        let neighbours = Neighbours::new(id, reader.clone());
        let server = WeightsServer::new(endpoint.clone(), store.clone(), pace.clone(), reader);
        let kv_server = Arc::new(KvServer::new(kv.serves, config.node_quic));
        let server = Arc::new(server.with_kv(kv_server.clone()).with_owner(declines));
        tasks.spawn(server.clone().run(stop.clone()));
        let pusher = WeightsPusher::start(id, credentials.clone(), server, tasks, stop.clone());
        tasks.spawn(renew(endpoint, id, credentials.clone(), stop.clone()));
        let storage = (store.clone(), models, vault);
        let sources = (neighbours.clone(), Hub::anonymous(std::env::var("HF_ENDPOINT").ok().as_deref()));
        let fetcher = Fetcher::start(id, storage, sources, credentials.clone(), pace, tasks, stop.clone());
        Ok(Self { fetcher, pusher, kv_server, kv_fetches: kv.fetches, neighbours, members, port })
    }
}

/// Keeps the port's certificate the same as that of the sessions, even after a late renewal.
async fn renew(endpoint: Arc<Endpoint>, id: NodeId, credentials: Arc<Credentials>, stop: CancellationToken) {
    let mut shown = String::new();
    let mut issued = pomona_clocks::wall();
    while stop.run_until_cancelled(tokio::time::sleep(CERTIFICATE_POLL_INTERVAL)).await.is_some() {
        let now = pomona_clocks::wall();
        let is_young = now.duration_since(issued).is_ok_and(|age| age < CERTIFICATE_LIFE / 2);
        if credentials.are_fresh() && is_young {
            continue;
        }
        let renewed = credentials.identity(id).and_then(|identity| {
            if identity.certificate_pem() != shown {
                identity.certificate_pem().clone_into(&mut shown);
                issued = now;
                endpoint.renew(identity)?;
            }
            Ok(())
        });
        if let Err(error) = renewed {
            tracing::error!(%error, "failed to renew the certificate of the weights port");
        }
    }
}
