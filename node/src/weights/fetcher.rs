//! Fetches the models that this node is to hold and does not store yet, from nodes that a coordinator names.

mod abandoned;
mod history;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_common::machine::report::ModelProgress;
use pomona_common::model_versions::ModelVersion;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::weights::CopySource;
use pomona_common::{ModelName, ModelRecord, NodeId};
use pomona_link::{Identity, TransferThrottle};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::abandoned::{SWEEP_INTERVAL, abandoned_copies};
use self::history::History;
use super::assembly::FetchEvent;
use super::error::{FetchError, SourceFault};
use super::fetch::Fetch;
use super::orders::{FetchOrder, Orders};
use super::sources::WeightSources;
use crate::blocking::in_place;
use crate::cluster::credentials::Credentials;
use crate::cluster::neighbours::Neighbours;
use crate::pull::Hub;
use crate::store::record::recorded;
use crate::store::vault::{Unwritable, Vault};
use crate::store::{Store, exists_as_spelt, fetch_folder, folder_of_name};

/// Orders that may wait; coordinators repeat changed ones.
const ORDER_QUEUE_CAPACITY: usize = 64;
/// Time after the start in which the neighbours on the LAN are discovered.
const LAN_DISCOVERY_TIME: Duration = Duration::from_secs(3);
/// Interval between log lines about a fetch's progress.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A handle on the fetcher; clones share it.
#[derive(Clone)]
pub(crate) struct Fetcher {
    orders: mpsc::Sender<FetchOrder>,
    paused: watch::Sender<BTreeSet<ModelName>>,
    listed: watch::Sender<Option<BTreeSet<ModelName>>>,
    status: Arc<Mutex<Status>>,
}

#[derive(Default)]
struct Status {
    /// Models whose fetch has failed. They are tried again.
    failed: BTreeSet<ModelName>,
    /// Models that wait for a connection to a source.
    interrupted: BTreeSet<ModelName>,
    progress: Option<ModelProgress>,
    source: Option<CopySource>,
    is_rented: bool,
    has_hub_failed: bool,
}

impl Fetcher {
    pub(crate) fn start(
        id: NodeId,
        (store, models, vault): (Store, PathBuf, Arc<Vault>),
        (neighbours, hub): (Neighbours, Hub),
        credentials: Arc<Credentials>,
        pace: TransferThrottle,
        tasks: &mut JoinSet<()>,
        stop: CancellationToken,
    ) -> Self {
        let (orders, receiver) = mpsc::channel(ORDER_QUEUE_CAPACITY);
        let status = Arc::<Mutex<Status>>::default();
        let (paused, listed) = (watch::Sender::default(), watch::Sender::default());
        let worker = FetchWorker {
            listed: listed.subscribe(),
            paused: paused.subscribe(),
            id,
            store,
            models,
            vault,
            neighbours,
            hub: Arc::new(hub),
            began: Instant::now(),
            credentials,
            pace,
            status: status.clone(),
        };

        tasks.spawn(async move {
            stop.run_until_cancelled(worker.run(receiver)).await;
        });
        Self { orders, paused, listed, status }
    }

    /// Queues an order. A full queue drops it, and the coordinator's next change repeats it.
    pub(crate) fn submit(&self, order: FetchOrder) {
        let _ = self.orders.try_send(order);
    }

    /// Sets the copies that must not run now. They keep their orders, and what has arrived. `None` changes nothing.
    pub(crate) fn pause(&self, models: Option<BTreeSet<ModelName>>) {
        if let Some(models) = models {
            self.paused.send_if_modified(|paused| std::mem::replace(paused, models) != *paused);
        }
    }

    /// Sets the cluster's models, as a connected coordinator lists them. The copies of other models end.
    pub(crate) fn set_catalogue(&self, catalogue: &[ModelRecord]) {
        let names = catalogue.iter().map(|record| record.name.clone()).collect();
        self.listed.send_if_modified(|listed| listed.replace(names) != *listed);
    }

    /// Has the hub asked first from now on.
    pub(crate) fn note_rented(&self) {
        self.status.lock().is_rented = true;
    }

    pub(crate) fn failed(&self) -> BTreeSet<ModelName> {
        self.status.lock().failed.clone()
    }

    pub(crate) fn progress(&self) -> Option<ModelProgress> {
        self.status.lock().progress.clone()
    }

    pub(crate) fn add_facts(&self, facts: &mut NodeFacts) {
        let status = self.status.lock();
        facts.copy_source = status.source;
        facts.interrupted_copies.clone_from(&status.interrupted);
        facts.uses_hub = status.is_rented && !status.has_hub_failed;
    }
}

struct FetchWorker {
    id: NodeId,
    store: Store,
    models: PathBuf,
    vault: Arc<Vault>,
    neighbours: Neighbours,
    hub: Arc<Hub>,
    began: Instant,
    credentials: Arc<Credentials>,
    pace: TransferThrottle,
    paused: watch::Receiver<BTreeSet<ModelName>>,
    /// The names in the catalogue; `None` until a coordinator has sent it.
    listed: watch::Receiver<Option<BTreeSet<ModelName>>>,
    status: Arc<Mutex<Status>>,
}

/// The worker's orders, and how their earlier attempts went.
#[derive(Default)]
struct Backlog {
    orders: Orders,
    histories: BTreeMap<ModelName, History>,
}

impl FetchWorker {
    /// Fetches one model at a time: together they would only share the link.
    async fn run(self, mut incoming: mpsc::Receiver<FetchOrder>) {
        let (mut backlog, mut paused, mut listed) =
            (Backlog::default(), self.paused.clone(), self.listed.clone());
        loop {
            while let Ok(order) = incoming.try_recv() {
                self.note(&mut backlog, order);
            }
            listed.mark_unchanged();
            self.sweep(&mut backlog);

            let next = backlog.orders.next(&paused.borrow_and_update());
            let pause = match next {
                Some(order) => self.attempt(&order, &mut backlog, &mut incoming).await,
                None => SWEEP_INTERVAL,
            };

            // A new order may name a source that has returned.
            tokio::select! {
                order = tokio::time::timeout(pause, incoming.recv()) => match order {
                    Ok(Some(order)) => self.note(&mut backlog, order),
                    Ok(None) => return,
                    Err(_) => {}
                },
                Ok(()) = paused.changed() => {}
                Ok(()) = listed.changed() => {}
            }
        }
    }

    /// Tries an order once, and follows other orders meanwhile. Returns the pause before the next attempt.
    async fn attempt(
        &self,
        order: &FetchOrder,
        backlog: &mut Backlog,
        incoming: &mut mpsc::Receiver<FetchOrder>,
    ) -> Duration {
        let (name, stop) = (&order.record.name, CancellationToken::new());
        let mut history = backlog.histories.remove(name).unwrap_or_default();
        let (mut ending_order, mut paused) = (None, self.paused.clone());

        let fetched = {
            let mut fetching = pin!(self.fetch_model(order, &mut history, &stop));
            loop {
                tokio::select! {
                    fetched = &mut fetching => break fetched,
                    true = async { paused.wait_for(|paused| paused.contains(name)).await.is_ok() }, if !stop.is_cancelled() => {
                        stop.cancel();
                    }
                    Some(new) = incoming.recv(), if ending_order.is_none() => {
                        if new.ends(&order.record) {
                            stop.cancel();
                            ending_order = Some(new);
                        } else {
                            self.note(backlog, new);
                        }
                    }
                }
            }
        };

        // A copy that is neither running nor stored would let the next Mac begin to copy from a laptop.
        if fetched.is_ok() {
            self.store.await_arrival(name).await;
        }
        let last_source = {
            let mut status = self.status.lock();
            status.progress = None;
            status.source.take()
        };

        let mut pause = Duration::ZERO;
        match fetched {
            Ok(()) => {
                if last_source != Some(CopySource::Hub) {
                    tracing::info!(model = %name, "copied the model from other nodes");
                }
                self.forget(backlog, name);
            }
            Err(FetchError::Stopped) if ending_order.is_none() => {
                tracing::info!(model = %name, "the copy waits for a laptop");
                self.status.lock().interrupted.insert(name.clone());
            }
            Err(FetchError::Stopped) => {
                tracing::info!(model = %name, "stopped a copy that is no longer wanted")
            }
            Err(error) => {
                pause = self.note_failure(name, &error, &mut history);
                backlog.histories.insert(name.clone(), history);
            }
        }

        match ending_order {
            Some(order) => {
                self.note(backlog, order);
                Duration::ZERO
            }
            None => pause,
        }
    }

    /// Reports a copy as waiting or as failed, and returns the pause before its next attempt.
    fn note_failure(&self, name: &ModelName, error: &FetchError, history: &mut History) -> Duration {
        let retry = history.note_failure(error, Instant::now());
        let (error, mut status) = (error as &dyn std::error::Error, self.status.lock());

        if retry.has_failed {
            tracing::warn!(model = %name, error, "failed to copy the model");
            status.interrupted.remove(name);
            status.failed.insert(name.clone());
        } else if status.interrupted.insert(name.clone()) {
            tracing::warn!(model = %name, error, "the copy is interrupted, and waits for its source");
        }
        retry.pause
    }

    fn note(&self, backlog: &mut Backlog, order: FetchOrder) {
        if order.is_cancellation() {
            self.cancel(backlog, &order.record.name);
        } else {
            backlog.orders.add(order);
        }
    }

    /// Ends the copies whose cancellation was lost, because this node was away and the coordinator has restarted.
    fn sweep(&self, backlog: &mut Backlog) {
        let Some(listed) = self.listed.borrow().clone() else {
            return;
        };

        // After a start, orders may be about to arrive.
        let has_all_orders = self.began.elapsed() >= SWEEP_INTERVAL;
        let is_unwanted = |name: &ModelName| {
            has_all_orders && !backlog.orders.has(name) && !self.paused.borrow().contains(name)
        };
        for name in
            in_place(|| abandoned_copies(&self.models, &listed, is_unwanted, pomona_clocks::settled_s()))
        {
            tracing::info!(model = %name, "removing a partial copy that is no longer wanted");
            self.cancel(backlog, &name);
        }
    }

    fn cancel(&self, backlog: &mut Backlog, name: &ModelName) {
        self.forget(backlog, name);

        // A partial download would occupy the disk for good.
        let half = fetch_folder(&self.models, name);
        if in_place(|| exists_as_spelt(&half))
            && let Err(error) = crate::files::remove(&half)
        {
            tracing::warn!(model = %name, %error, "failed to remove the partial copy");
        }
    }

    fn forget(&self, backlog: &mut Backlog, name: &ModelName) {
        backlog.orders.remove(name);
        backlog.histories.remove(name);

        let mut status = self.status.lock();
        status.failed.remove(name);
        status.interrupted.remove(name);
    }

    async fn fetch_model(
        &self,
        order: &FetchOrder,
        history: &mut History,
        stop: &CancellationToken,
    ) -> Result<(), FetchError> {
        let (name, digests) = (&order.record.name, &order.record.digests);
        stop.run_until_cancelled(self.writable(name)).await.ok_or(FetchError::Stopped)??;
        if in_place(|| self.has_arrived(&order.record)) {
            return Ok(());
        }
        let identity = self.credentials.identity(self.id).map_err(|error| {
            FetchError::NoSource(name.to_string(), SourceFault::refusal(error.to_string()))
        })?;
        let fetch = self.fetch(order, &identity, stop);

        let named = WeightSources::Nodes(order.nodes.clone());
        // A neighbour with other contents would discard the partial download.
        let mut asks_neighbours = name.next_version_of().is_none();
        match fetch.run(&named).await {
            Err(FetchError::NoSource(_, why)) => {
                tracing::info!(model = %name, %why, "none of the assigned source nodes serves the model")
            }
            Err(FetchError::Broken(_, why)) if history.note_partial_fetch() => {
                tracing::info!(model = %name, %why, "transfers from the assigned source nodes keep failing");
                asks_neighbours = false;
            }
            outcome => return outcome,
        }
        // After a start, the neighbours on the LAN are not known yet.
        tokio::time::sleep(LAN_DISCOVERY_TIME.saturating_sub(self.began.elapsed())).await;
        if asks_neighbours && history.strange.as_ref() != Some(digests) {
            let near = WeightSources::Nodes(self.neighbours.addresses());
            match fetch.run(&near).await {
                Err(FetchError::NoSource(_, why)) => {
                    tracing::info!(model = %name, %why, "no node on the LAN serves the model")
                }
                // It is not known what neighbours store.
                Err(FetchError::OtherContents(_)) => {
                    tracing::warn!(model = %name, "a node on the LAN has a different model under this name");
                    history.strange = Some(digests.clone());
                }
                outcome => return outcome,
            }
        }
        // Closed ports are the default, and are not among the order's nodes.
        if !order.nodes.is_empty() && !order.coordinators.is_empty() && history.waits_since.is_none() {
            tracing::warn!(model = %name, "no source node is directly reachable: relaying weights through a coordinator, which is slower");
        }
        let through = WeightSources::Coordinators(order.coordinators.clone());
        fetch.run(&through).await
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

    async fn writable(&self, name: &ModelName) -> Result<(), FetchError> {
        let fault = |error: Unwritable| match error {
            Unwritable::Failed(why) => SourceFault::refusal(why),
            Unwritable::Ended => SourceFault::interruption(error.to_string()),
        };
        self.vault.writable().await.map_err(|error| FetchError::NoSource(name.to_string(), fault(error)))
    }

    fn fetch<'a>(
        &'a self,
        order: &'a FetchOrder,
        identity: &'a Identity,
        stop: &'a CancellationToken,
    ) -> Fetch<'a> {
        let name = order.record.name.clone();
        let model = name.next_version_of().unwrap_or_else(|| name.clone());
        let (status, last_logged) = (self.status.clone(), Mutex::new(Instant::now()));

        let observer = move |event: FetchEvent| match event {
            FetchEvent::Source { source, done, total } => {
                let mut status = status.lock();
                status.source = Some(source);
                status.interrupted.remove(&name);
                // A copy that keeps failing must not look as if it ran, or no command would give it up.
                if !status.failed.contains(&name) {
                    status.progress =
                        Some(ModelProgress { model: model.clone(), is_copy: true, done, total });
                }
            }
            FetchEvent::HubEnded { has_failed } => status.lock().has_hub_failed = has_failed,
            FetchEvent::Progress { done, total } => {
                status.lock().progress =
                    Some(ModelProgress { model: model.clone(), is_copy: true, done, total });
                let mut last_logged = last_logged.lock();
                if last_logged.elapsed() > PROGRESS_LOG_INTERVAL {
                    *last_logged = Instant::now();
                    tracing::info!(%model, done, total, "model copy progress");
                }
            }
        };

        Fetch {
            models: &self.models,
            record: &order.record,
            identity,
            pace: &self.pace,
            hub: self.status.lock().is_rented.then_some(&self.hub),
            stop,
            observer: Arc::new(observer),
        }
    }
}
