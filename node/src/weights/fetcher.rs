//! Fetches the models that this node is to hold and does not store yet, from nodes that a coordinator names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_common::machine::report::ModelProgress;
use pomona_common::model_versions::ModelVersion;
use pomona_common::{ModelDigests, ModelName, ModelRecord, NodeId};
use pomona_link::{Identity, TransferThrottle};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::credentials::Credentials;
use crate::cluster::neighbours::Neighbours;
use crate::store::record::recorded;
use crate::store::vault::{State, Vault};
use crate::store::{exists_as_spelt, fetch_folder, folder_of_name};
use crate::weights::{FetchError, WeightSources, fetch};

/// Orders that may wait; coordinators repeat changed ones.
const ORDER_QUEUE_CAPACITY: usize = 64;
/// Coordinators that may relay a model; the last one that offered comes first.
const MAX_RELAYING_COORDINATORS: usize = 5;
/// First and longest wait before a model is tried again.
const INITIAL_FETCH_BACKOFF: Duration = Duration::from_secs(2);
const MAX_FETCH_BACKOFF: Duration = Duration::from_secs(120);
/// Consecutive partial fetches from the named nodes before other sources are tried.
const MAX_PARTIAL_FETCHES: u32 = 3;
/// Poll interval while the store's volume opens.
const VAULT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time after the start in which the neighbours on the LAN are discovered.
const LAN_DISCOVERY_TIME: Duration = Duration::from_secs(3);
/// Interval between log lines about a fetch's progress.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A model to fetch, with its sources.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FetchOrder {
    pub(crate) record: ModelRecord,
    /// Nodes that have it.
    pub(crate) nodes: Vec<SocketAddr>,
    /// Coordinators that relay it. An order without any source cancels the fetch.
    pub(crate) coordinators: Vec<SocketAddr>,
}

/// A handle on the fetcher; clones share it.
#[derive(Clone)]
pub(crate) struct Fetcher {
    orders: mpsc::Sender<FetchOrder>,
    /// Models whose last fetch failed.
    failed: watch::Receiver<BTreeSet<ModelName>>,
    progress: watch::Receiver<Option<ModelProgress>>,
}

impl Fetcher {
    pub(crate) fn start(
        id: NodeId,
        (models, vault): (PathBuf, Arc<Vault>),
        neighbours: Neighbours,
        credentials: Arc<Credentials>,
        pace: TransferThrottle,
        tasks: &mut JoinSet<()>,
        stop: CancellationToken,
    ) -> Self {
        let (orders, receiver) = mpsc::channel(ORDER_QUEUE_CAPACITY);
        let (sender, failed) = watch::channel(BTreeSet::new());
        let work = FetchWorker {
            id,
            models,
            vault,
            neighbours,
            began: Instant::now(),
            credentials,
            pace,
            failed: sender,
            progress: watch::Sender::new(None),
            strange: BTreeMap::new(),
            broken: BTreeMap::new(),
        };
        let progress = work.progress.subscribe();
        tasks.spawn(async move {
            stop.run_until_cancelled(work.run(receiver)).await;
        });
        Self { orders, failed, progress }
    }

    /// Queues an order. A full queue drops it, and the coordinator's next change repeats it.
    pub(crate) fn submit(&self, order: FetchOrder) {
        let _ = self.orders.try_send(order);
    }

    /// Models whose last fetch failed. They are tried again.
    pub(crate) fn failed(&self) -> BTreeSet<ModelName> {
        self.failed.borrow().clone()
    }

    pub(crate) fn progress(&self) -> Option<ModelProgress> {
        self.progress.borrow().clone()
    }
}

struct FetchWorker {
    id: NodeId,
    models: PathBuf,
    vault: Arc<Vault>,
    neighbours: Neighbours,
    began: Instant,
    credentials: Arc<Credentials>,
    pace: TransferThrottle,
    failed: watch::Sender<BTreeSet<ModelName>>,
    progress: watch::Sender<Option<ModelProgress>>,
    /// Models that a neighbour stores with other contents.
    strange: BTreeMap<ModelName, ModelDigests>,
    /// Consecutive partial fetches from the named nodes.
    broken: BTreeMap<ModelName, u32>,
}

/// Takes orders round robin, so that a model that keeps failing blocks no other.
fn next_after<'a, K: Ord, V>(open: &'a BTreeMap<K, V>, last: Option<&K>) -> Option<&'a V> {
    let after = last.map_or(Bound::Unbounded, Bound::Excluded);
    let next = open.range::<K, _>((after, Bound::Unbounded)).next();
    next.or(open.first_key_value()).map(|(_, order)| order)
}

impl FetchWorker {
    /// Fetches one model at a time: together they would only share the link.
    async fn run(mut self, mut orders: mpsc::Receiver<FetchOrder>) {
        let mut open: BTreeMap<ModelName, FetchOrder> = BTreeMap::new();
        let mut pause = INITIAL_FETCH_BACKOFF;
        let mut last = None;
        loop {
            while let Ok(order) = orders.try_recv() {
                self.note(&mut open, order);
            }
            let Some(order) = next_after(&open, last.as_ref()).cloned() else {
                match orders.recv().await {
                    Some(order) => self.note(&mut open, order),
                    None => return,
                }
                continue;
            };
            let name = order.record.name.clone();
            last = Some(name.clone());
            let fetched = self.fetch_model(&order).await;
            self.progress.send_replace(None);
            match fetched {
                Ok(()) => {
                    tracing::info!(model = %name, "copied the model from other nodes");
                    self.broken.remove(&name);
                    self.failed.send_if_modified(|failed| failed.remove(&name));
                    open.remove(&name);
                    pause = INITIAL_FETCH_BACKOFF;
                }
                Err(error) => {
                    tracing::warn!(model = %name, error = &error as &dyn std::error::Error, "failed to copy the model");
                    self.failed.send_if_modified(|failed| failed.insert(name.clone()));
                    if matches!(error, FetchError::Broken(..)) {
                        pause = INITIAL_FETCH_BACKOFF;
                    }
                    // Sources may change meanwhile.
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(MAX_FETCH_BACKOFF);
                }
            }
        }
    }

    fn note(&mut self, open: &mut BTreeMap<ModelName, FetchOrder>, order: FetchOrder) {
        let name = order.record.name.clone();
        if order.nodes.is_empty() && order.coordinators.is_empty() {
            open.remove(&name);
            self.strange.remove(&name);
            self.broken.remove(&name);
            self.failed.send_if_modified(|failed| failed.remove(&name));
            // A partial download would occupy the disk for good.
            let half = fetch_folder(&self.models, &name);
            if exists_as_spelt(&half)
                && let Err(error) = std::fs::remove_dir_all(&half)
            {
                tracing::warn!(model = %name, %error, "failed to remove the partial copy");
            }
            return;
        }
        // The sources of another version are of no use.
        open.retain(|other, before| *other != name || before.record.digests == order.record.digests);
        // An order names either nodes or coordinators, so orders are merged.
        let open = open.entry(name).or_insert_with(|| order.clone());
        open.record = order.record;
        if !order.nodes.is_empty() {
            open.nodes = order.nodes;
        }
        for coordinator in order.coordinators {
            if !open.coordinators.contains(&coordinator) {
                open.coordinators.insert(0, coordinator);
                open.coordinators.truncate(MAX_RELAYING_COORDINATORS);
            }
        }
    }

    async fn fetch_model(&mut self, order: &FetchOrder) -> Result<(), FetchError> {
        let (name, digests) = (&order.record.name, &order.record.digests);
        self.writable(name).await?;
        if self.has_arrived(&order.record) {
            return Ok(());
        }
        let identity = self
            .credentials
            .identity(self.id)
            .map_err(|error| FetchError::NoSource(name.to_string(), error.to_string()))?;
        let named = WeightSources::Nodes(order.nodes.clone());
        // A neighbour with other contents would discard the partial download.
        let mut asks_neighbours = name.next_version_of().is_none();
        match self.fetch_from(order, named, &identity).await {
            Err(FetchError::NoSource(_, why)) => {
                tracing::info!(model = %name, why, "none of the assigned source nodes serves the model")
            }
            Err(FetchError::Broken(_, why)) if self.is_broken_for_good(name) => {
                tracing::info!(model = %name, why, "transfers from the assigned source nodes keep failing");
                asks_neighbours = false;
            }
            outcome => return outcome,
        }
        // After a start, the neighbours on the LAN are not known yet.
        tokio::time::sleep(LAN_DISCOVERY_TIME.saturating_sub(self.began.elapsed())).await;
        if asks_neighbours && self.strange.get(name) != Some(digests) {
            let near = WeightSources::Nodes(self.neighbours.addresses());
            match self.fetch_from(order, near, &identity).await {
                Err(FetchError::NoSource(_, why)) => {
                    tracing::info!(model = %name, why, "no node on the LAN serves the model")
                }
                // It is not known what neighbours store.
                Err(FetchError::OtherContents(_)) => {
                    tracing::warn!(model = %name, "a node on the LAN has a different model under this name");
                    self.strange.insert(name.clone(), digests.clone());
                }
                outcome => return outcome,
            }
        }
        if !order.coordinators.is_empty() {
            tracing::warn!(model = %name, "no source node is directly reachable: relaying weights through a coordinator, which is slower");
        }
        let through = WeightSources::Coordinators(order.coordinators.clone());
        self.fetch_from(order, through, &identity).await
    }

    /// Orders lag behind the store.
    fn has_arrived(&self, ordered: &ModelRecord) -> bool {
        let folder = folder_of_name(&self.models, &ordered.name);
        let Some(model) = ordered.name.next_version_of() else {
            return exists_as_spelt(&folder);
        };
        recorded(&folder, &model).is_some_and(|ModelVersion { record, .. }| {
            record.digests == ordered.digests && record.created_s == ordered.created_s
        })
    }

    /// Counts a partial fetch from the named nodes. Returns whether to try other sources now.
    fn is_broken_for_good(&mut self, name: &ModelName) -> bool {
        let times = self.broken.entry(name.clone()).or_default();
        *times += 1;
        *times > MAX_PARTIAL_FETCHES
    }

    /// Waits until models may be written, so that none is stored outside the encrypted volume.
    async fn writable(&self, name: &ModelName) -> Result<(), FetchError> {
        loop {
            match self.vault.state() {
                State::Closed | State::Open => return Ok(()),
                State::Opening => tokio::time::sleep(VAULT_POLL_INTERVAL).await,
                State::Failed(why) => return Err(FetchError::NoSource(name.to_string(), why)),
                State::Ended => {
                    let why = "this node is shutting down".to_owned();
                    return Err(FetchError::NoSource(name.to_string(), why));
                }
            }
        }
    }

    async fn fetch_from(
        &self,
        order: &FetchOrder,
        sources: WeightSources,
        identity: &Identity,
    ) -> Result<(), FetchError> {
        let name = &order.record.name;
        let model = name.next_version_of().unwrap_or_else(|| name.clone());
        let shown = self.progress.clone();
        let last_logged = Mutex::new(Instant::now());
        let progress = move |done: u64, total: u64| {
            shown.send_replace(Some(ModelProgress { model: model.clone(), is_copy: true, done, total }));
            let mut last_logged = last_logged.lock();
            if last_logged.elapsed() > PROGRESS_LOG_INTERVAL {
                *last_logged = Instant::now();
                tracing::info!(%model, done, total, "model copy progress");
            }
        };
        fetch(&self.models, &order.record, &sources, identity, &self.pace, progress).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_that_stays_open_lets_the_others_run() {
        let open = BTreeMap::from([(1, 1), (3, 3), (5, 5)]);
        let first = next_after(&open, None);
        let tried = std::iter::successors(first, |last| next_after(&open, Some(*last)));
        assert_eq!(tried.take(4).copied().collect::<Vec<_>>(), [1, 3, 5, 1]);
        assert_eq!(next_after(&open, Some(&2)), Some(&3), "the last one is done");
    }
}
