//! The nodes that are connected to this coordinator. Soft state: losing it costs seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::protocol::join::duplicate_message;
use pomona_common::version_settings::ToldSettings;
use pomona_common::{KeyPrint, ModelName, ModelRecord, NodeId, limits};
use pomona_decide::copy_sources::CopyWait;
use pomona_decide::{ClusterState, TeamOffer};
use pomona_link::{CloseCode, LinkError};
use pomona_raft::Replica;

use crate::activity::flows::Flows;
use crate::activity::presence::Link;
use crate::activity::telemetry::Collector;
use crate::nodes::connected::Connected;
use crate::nodes::copy_orders::{LastCopyOrders, VersionOrders};
use crate::nodes::order_book::{OrderBook, Requester};
use crate::nodes::version_settings::KnownSettings;
use crate::outdated::Outdated;

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    nodes: Mutex<BTreeMap<NodeId, Arc<Connected>>>,
    /// Nodes whose last session ended because they were told to stop.
    stopped: Mutex<BTreeSet<NodeId>>,
    outdated: Mutex<Outdated<NodeId>>,
    /// Cached, because every session reads it after each message.
    offer: Mutex<Arc<TeamOffer>>,
    /// Locked before the sessions.
    settings: Mutex<KnownSettings>,
    /// The latest verdict and its log index, until the offer changes.
    pub(super) team_readiness: Mutex<Option<(u64, bool)>>,
    /// History of the nodes' reports.
    pub(crate) collector: Collector,
    /// The answers that this coordinator has dispatched.
    pub(crate) flows: Flows,
    /// Notified when the planner has something new to consider.
    pub(crate) changed: tokio::sync::Notify,
    /// Whether models in demand are copied to nodes without a policy.
    pub(crate) copy_on_demand: bool,
    pub(crate) last_copy_orders: LastCopyOrders,
    pub(crate) version_orders: VersionOrders,
    /// Weights that the team's nodes have reported as not public, until the cluster has stored that. They outlast a session.
    pub(super) unstored_marks: Mutex<BTreeSet<String>>,
    /// By node, also while it is away. Locked before the sessions.
    pub(super) order_books: Mutex<BTreeMap<NodeId, OrderBook>>,
}

impl Sessions {
    pub(crate) fn new(copy_on_demand: bool, flows: Flows) -> Self {
        Self { flows, copy_on_demand, ..Self::default() }
    }

    pub(crate) fn all(&self) -> BTreeMap<NodeId, Arc<Connected>> {
        self.lock().clone()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<Arc<Connected>> {
        self.lock().get(&id).cloned()
    }

    pub(crate) fn link(&self, id: NodeId) -> Link {
        match self.get(id) {
            Some(_) => Link::Open,
            None if self.was_stopped(id) => Link::Stopped,
            None => Link::Ended,
        }
    }

    pub(crate) fn was_stopped(&self, id: NodeId) -> bool {
        self.stopped.lock().contains(&id)
    }

    pub(crate) fn note_outdated(&self, id: NodeId) {
        if self.outdated.lock().note(id, pomona_clocks::read().awake) {
            tracing::warn!(node = %id, "refused, as its version is too old");
        }
    }

    /// Whether a node is refused for its version.
    pub(crate) fn is_outdated(&self, id: NodeId) -> bool {
        self.outdated.lock().contains(&id, pomona_clocks::read().awake)
    }

    fn note_stop(&self, id: NodeId) {
        let mut stopped = self.stopped.lock();
        // Removed nodes never connect again, so nothing else takes them out.
        if stopped.len() >= limits::NODES {
            stopped.pop_first();
        }
        stopped.insert(id);
    }

    /// Orders a copy outside the plan.
    pub(crate) fn request_copy(&self, node: NodeId, model: &ModelName, by: Requester) {
        let mut books = self.order_books.lock();
        books.entry(node).or_default().requested.insert((model.clone(), by), Instant::now());
    }

    /// Ends one request. The copy goes on if the plan or another request wants it.
    pub(crate) fn end_request(&self, node: NodeId, model: &ModelName, by: Requester) {
        if let Some(book) = self.order_books.lock().get_mut(&node) {
            book.requested.remove(&(model.clone(), by));
        }
    }

    pub(crate) fn withdraw_copy(&self, node: NodeId, model: &ModelName) {
        if let Some(book) = self.order_books.lock().get_mut(&node) {
            book.withdraw(model);
        }
    }

    /// Why a connected node's copy of a model, or of a next version, waits.
    pub(crate) fn copy_wait(&self, node: NodeId, model: &ModelName) -> Option<CopyWait> {
        self.get(node)?;
        self.with_orders(node, |book| book.waits.get(model).copied())?
    }

    /// Reads the copies that this coordinator has ordered from a node.
    pub(crate) fn with_orders<T>(&self, node: NodeId, read: impl FnOnce(&OrderBook) -> T) -> Option<T> {
        self.order_books.lock().get(&node).map(read)
    }

    pub(crate) fn requested_copies(&self, node: NodeId, by: Requester) -> Vec<ModelName> {
        let books = self.order_books.lock();
        let requests = books.get(&node).into_iter().flat_map(|book| book.requested.keys());
        requests.filter(|(_, requester)| *requester == by).map(|(model, _)| model.clone()).collect()
    }

    pub(crate) fn offer(&self) -> Arc<TeamOffer> {
        self.offer.lock().clone()
    }

    /// The settings of a listed version of a model; `None` until a holder has told them.
    pub(crate) fn settings_of(&self, state: &ClusterState, model: &ModelRecord) -> Option<ToldSettings> {
        self.review_settings(state);
        self.settings.lock().get(model)
    }

    /// Follows the stores and the catalogue, which forgets the settings of removed models.
    pub(crate) fn review_settings(&self, state: &ClusterState) {
        let mut known = self.settings.lock();
        if known.reviewed_at < Some(state.recent.index()) {
            let snapshots = Vec::from_iter(self.all().into_iter().map(|(id, node)| (id, node.snapshot())));
            known.review(state, snapshots.iter().map(|(id, node)| (*id, &*node.store)));
        }
    }

    /// Follows a new listing of a node's store.
    pub(crate) fn on_store_changed(&self) {
        self.settings.lock().reviewed_at = None;
        self.update_offer();
        self.changed.notify_one();
    }

    /// Recomputes the offer after a change of a node's store, loaded models, contexts or audience, or of the nodes.
    pub(crate) fn update_offer(&self) {
        // Held throughout, so that an older result cannot replace a newer one.
        let mut known = self.offer.lock();
        let mut offer = TeamOffer::default();
        for connected in self.all().values() {
            let node = connected.snapshot();
            let engine = node.capacity.as_ref().and_then(|capacity| capacity.engine.as_ref());
            offer.add(node.audience, &node.stored, engine.into_iter().flat_map(|engine| &engine.contexts));
        }
        *known = Arc::new(offer);
        *self.team_readiness.lock() = None;
    }

    /// Whether an answer of any node passes through here.
    pub(crate) fn any_in_flight(&self) -> bool {
        let nodes = self.lock();
        nodes.values().any(|node| node.in_flight().total() > 0)
    }

    /// Ends all sessions; the nodes dial anew.
    pub(crate) fn close_all(&self, why: &str) {
        for connected in self.all().into_values() {
            connected.session.close(why);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<Connected>>> {
        self.nodes.lock()
    }

    /// Registers a node's session. The newest one replaces an older one of the same process, or one that is silent. A
    /// second process with a live node's identity runs on a copy of its disk, and is refused.
    pub(crate) fn register(
        &self,
        id: NodeId,
        connected: Arc<Connected>,
    ) -> Result<Registered<'_>, LinkError> {
        let mut nodes = self.lock();
        if nodes.len() >= limits::NODES && !nodes.contains_key(&id) {
            return Err(LinkError::Closed(format!(
                "the limit of {} connected nodes is reached",
                limits::NODES
            )));
        }
        if let Some(older) = nodes.get(&id)
            && older.instance != connected.instance
            && older.is_alive()
        {
            tracing::warn!(node = %id, name = older.name, lasting = true, "a second process uses this node's identity");
            return Err(LinkError::Refused(duplicate_message()));
        }
        self.stopped.lock().remove(&id);
        self.outdated.lock().forget(&id);
        if let Some(older) = nodes.insert(id, connected.clone()) {
            older.session.close("replaced by a newer session");
        }
        self.changed.notify_one();
        Ok(Registered { sessions: self, id, connected })
    }
}

/// Waits until the cluster refuses this node, and returns the reason.
pub(crate) async fn refusal(replica: &Replica, id: NodeId, key: KeyPrint) -> &'static str {
    let mut state = replica.state();
    let refused = state.wait_for(|state| state.refuses(id, key).is_some()).await;
    let why = refused.ok().and_then(|state| state.refuses(id, key));
    why.unwrap_or("the coordinator is shutting down")
}

/// Unregisters a node when its session ends.
pub(crate) struct Registered<'a> {
    sessions: &'a Sessions,
    id: NodeId,
    connected: Arc<Connected>,
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        let mut nodes = self.sessions.lock();
        if nodes.get(&self.id).is_some_and(|now| Arc::ptr_eq(now, &self.connected)) {
            nodes.remove(&self.id);
            if self.connected.session.close_code() == Some(CloseCode::Stopped) {
                self.sessions.note_stop(self.id);
            }
        }
        drop(nodes);
        self.sessions.update_offer();
        self.sessions.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pomona_common::protocol::control::Hello;
    use pomona_link::{Purpose, Role, Session};

    use super::*;
    use crate::test_port::Port;

    const NODE: NodeId = NodeId::from_bits(1);

    async fn process(port: &Port, instance: u64, heard: Instant) -> (Session, Arc<Connected>) {
        let (own, accepted) = port.connect(Role::Node(NODE), Purpose::Control).await;
        let hello = Hello { name: "mini".into(), instance, ..Hello::default() };
        let mut connected = Connected::new(accepted, hello);
        connected.since = heard;
        (own, Arc::new(connected))
    }

    #[tokio::test]
    async fn a_node_that_dials_again_or_restarts_is_no_duplicate() {
        let port = Port::open();
        // In the future, so that it stays recent on a slow machine.
        let recent = Instant::now() + Duration::from_hours(1);
        let silent = Instant::now().checked_sub(Duration::from_secs(3)).unwrap();

        for (case, heard, is_closed, instance, is_refused) in [
            ("the same process dials again", recent, false, 1, false),
            ("a restart after a crash", silent, false, 2, false),
            ("a restart after a stop", recent, true, 2, false),
            ("a copy of its disk", recent, false, 2, true),
        ] {
            let sessions = Sessions::default();
            let (_first_end, first) = process(&port, 1, heard).await;
            let (_second_end, second) = process(&port, instance, recent).await;
            let _registered = sessions.register(NODE, first.clone()).unwrap();
            if is_closed {
                first.session.close("stopped");
            }

            let outcome = sessions.register(NODE, second.clone());
            assert_eq!(outcome.is_err(), is_refused, "{case}");
            let expected = if is_refused { &first } else { &second };
            assert!(Arc::ptr_eq(&sessions.get(NODE).unwrap(), expected), "{case}");
        }
    }
}
