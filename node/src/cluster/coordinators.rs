//! The coordinators that this node knows. Follows their addresses, sessions and facts.

mod away;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, RemovedCoordinators};
use pomona_common::protocol::join::duplicate_message;
use pomona_common::version_settings::{ByVersion, ToldSettings, VersionSettings};
use pomona_common::{HostPort, ModelName, ModelRecord, NodeRefusal, limits};
use pomona_link::dial_back::Caller;
use pomona_link::{Contacts, FasterPath, GivenAddresses, LinkError, Paths, Role, Session, Source, referral};
use pomona_node_decide::Reachable;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::cluster::removals::Removals;

/// New sessions follow a wake within this time.
const RECENT_WAKE_WINDOW: Duration = Duration::from_secs(30);
/// Time for which requests wait for the last coordinator after it fell silent. It may only have stalled.
const STALL_GRACE: Duration = Duration::from_secs(8);
const RETURN_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time in which a coordinator that has sent a model's tokenizer sends its settings: that follows this node's next report.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(5);
const REMOVALS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// See the module's documentation. Clones share it.
#[derive(Clone)]
pub(crate) struct Coordinators(Arc<Inner>);

struct Inner {
    began: Instant,
    contacts: Mutex<Contacts>,
    paths: Mutex<Paths>,
    /// Sessions that coordinators have accepted, by number.
    sessions: Mutex<BTreeMap<u64, Session>>,
    catalogue: Mutex<Catalogue>,
    /// The settings from the facts. They outlast a coordinator that has restarted without their holder.
    settings: watch::Sender<ByVersion<ToldSettings>>,
    facts: Mutex<BTreeMap<u64, CoordinatorFacts>>,
    contacts_changed: Notify,
    /// When the machine woke last, and after how long, in milliseconds.
    woke: Mutex<Option<(Instant, u64)>>,
    /// Whether a coordinator said last that this node is revoked.
    is_revoked: AtomicBool,
    /// Addresses whose last dial failed because of a clock.
    wrong_clocks: Mutex<BTreeSet<SocketAddr>>,
    /// Why the last dial of each address was refused.
    refusals: Mutex<BTreeMap<SocketAddr, NodeRefusal>>,
    removals: watch::Sender<Removals>,
    /// Where this node has refused a removed coordinator since it last had a session.
    refused_at: Mutex<Option<SocketAddr>>,
}

/// The cluster's models, and whether they can be asked for.
#[derive(Default)]
struct Catalogue {
    models: Arc<Vec<ModelRecord>>,
    /// The coordinators whose open sessions have brought instructions.
    offered_by: BTreeSet<u64>,
    /// When the last of those sessions ended in silence.
    fell_silent: Option<Instant>,
}

impl Catalogue {
    fn may_have_stalled(&self) -> bool {
        self.fell_silent.is_some_and(|at| at.elapsed() < STALL_GRACE)
    }
}

/// A session that counts until it is dropped.
pub(crate) struct SessionGuard {
    coordinators: Coordinators,
    peer: u64,
    /// The session, once the coordinator has accepted this node.
    accepted: Option<Session>,
}

impl Coordinators {
    /// Starts with addresses where coordinators may be.
    pub(crate) fn new(known: &[SocketAddr], removals: Removals) -> Self {
        let mut contacts = Contacts::default();
        for address in known {
            contacts.learn(*address, Source::Configured, None, Duration::ZERO);
        }
        Self(Arc::new(Inner {
            began: Instant::now(),
            contacts: Mutex::new(contacts),
            paths: Mutex::default(),
            sessions: Mutex::default(),
            catalogue: Mutex::default(),
            settings: watch::Sender::default(),
            facts: Mutex::default(),
            contacts_changed: Notify::new(),
            woke: Mutex::default(),
            is_revoked: AtomicBool::new(false),
            wrong_clocks: Mutex::default(),
            refusals: Mutex::default(),
            removals: watch::Sender::new(removals),
            refused_at: Mutex::default(),
        }))
    }

    /// Returns when addresses may have become due for a dial.
    pub(crate) async fn contacts_changed(&self) {
        self.0.contacts_changed.notified().await;
    }

    /// Registers a session with a coordinator; `None` if there is one already.
    pub(crate) fn began(&self, session: &Session) -> Option<SessionGuard> {
        let peer = session.peer().role.coordinator()?;
        let first = self.contacts().began(peer);
        // If it is not the first, dropping it reverts the count.
        let live = SessionGuard { coordinators: self.clone(), peer, accepted: None };
        first.then_some(live)
    }

    /// Whether another coordinator has said that this one was removed.
    pub(crate) fn is_removed(&self, number: u64) -> bool {
        let facts = self.0.facts.lock();
        self.0
            .removals
            .send_if_modified(|removals| removals.contains(number) && removals.follow_operator(&facts));

        self.0.removals.borrow().contains(number)
    }

    /// Follows `--forget-removals` until the stop. That command waits for the outcome, and the next dial may be far off.
    pub(crate) async fn follow_forgotten_removals(self, stopped: CancellationToken) {
        while tokio::time::timeout_at(pomona_clocks::next_tick(REMOVALS_POLL_INTERVAL), stopped.cancelled())
            .await
            .is_err()
        {
            let facts = self.0.facts.lock();
            self.0.removals.send_if_modified(|removals| removals.follow_operator(&facts));
        }
    }

    /// Waits until a coordinator is known as removed. Cancel-safe.
    pub(crate) async fn removal_of(&self, peer: Role) {
        let number = peer.coordinator().unwrap_or_default();
        // The sender lives as long as `self`.
        let _ = self.0.removals.subscribe().wait_for(|removals| removals.contains(number)).await;
    }

    /// Closes a session with a removed coordinator, and tells it where the others are.
    pub(crate) fn refuse(&self, session: &Session) {
        let sessions = self.0.sessions.lock();
        let followed: Vec<_> =
            sessions.iter().map(|(number, open)| (*number, open.remote_address())).collect();
        referral::refuse(session, &followed);

        *self.0.refused_at.lock() = followed.is_empty().then(|| session.remote_address());
    }

    /// The address of a removed coordinator that this node refuses while it has no other one.
    pub(crate) fn only_removed(&self) -> Option<SocketAddr> {
        let refused_at = *self.0.refused_at.lock();
        refused_at.filter(|_| !self.any())
    }

    /// Whether the last coordinator has fallen silent a moment ago, and none has sent instructions since.
    pub(crate) fn may_have_stalled(&self) -> bool {
        // A request notices the end of a session before that is recorded.
        let is_just_ended = self.0.sessions.lock().values().any(Session::has_ended_in_silence);
        (is_just_ended && !self.any()) || self.0.catalogue.lock().may_have_stalled()
    }

    /// Waits for a coordinator that [may have stalled](Self::may_have_stalled).
    pub(crate) async fn await_stalled(&self) {
        while self.may_have_stalled() {
            tokio::time::sleep(RETURN_POLL_INTERVAL).await;
        }
    }

    /// Handles a wake from sleep. The coordinators have given up this node's sessions, so nothing more is accepted from
    /// them, and all are dialled again.
    pub(crate) fn woke(&self, slept: Duration) {
        *self.0.woke.lock() = Some((Instant::now(), slept.as_millis() as u64));
        for session in self.0.sessions.lock().values() {
            session.close("the node's machine slept");
        }
        self.note_sign();
    }

    /// A coordinator whose network paths are due for measurement, and its addresses, the one in use first.
    pub(crate) fn paths_due(&self) -> Option<(u64, Vec<SocketAddr>)> {
        let peer = self.0.paths.lock().due(self.now())?;
        let in_use = self.session(peer).map(|session| session.remote_address());
        let mut addresses = self.contacts().addresses(peer);
        addresses.retain(|address| Some(*address) != in_use);
        Some((peer, in_use.into_iter().chain(addresses).collect()))
    }

    /// Records measured paths. Returns one that is better than that in use.
    pub(crate) fn paths_measured(
        &self,
        peer: u64,
        round_trips: BTreeMap<SocketAddr, Duration>,
    ) -> Option<FasterPath> {
        self.0.paths.lock().measured(peer, round_trips)
    }

    /// Ends the session with a coordinator, so that this path is used.
    pub(crate) fn switch_path(&self, peer: u64, address: SocketAddr) {
        let now = self.now();
        self.0.paths.lock().changes(peer, now);
        self.contacts().prefer(address, now);
        if let Some(session) = self.session(peer) {
            session.close("switching to a faster network path");
        }
    }

    /// Postpones a change of paths.
    pub(crate) fn postpone_path_switch(&self, peer: u64) {
        let now = self.now();
        self.0.paths.lock().again(peer, now);
    }

    /// How long the machine slept, in milliseconds, if it has just woken.
    pub(crate) fn slept_ms(&self) -> Option<u64> {
        let woke = *self.0.woke.lock();
        woke.filter(|(at, _)| at.elapsed() < RECENT_WAKE_WINDOW).map(|(_, slept_ms)| slept_ms)
    }

    /// A coordinator said that this node is revoked.
    pub(crate) fn revoked(&self) {
        self.0.is_revoked.store(true, Ordering::Relaxed);
    }

    /// Whether this node is revoked, as far as it knows.
    pub(crate) fn is_revoked(&self) -> bool {
        self.0.is_revoked.load(Ordering::Relaxed)
    }

    /// Records how a dial or its session ended.
    pub(crate) fn note_end(&self, address: SocketAddr, error: Option<&LinkError>) {
        let known = self.known_addresses();
        let is_other = |other: &SocketAddr| *other != address && known.contains(other);

        // A coordinator that refuses this node is in reach, and an operator may be about to mend the cause.
        let refusal = error.and_then(|error| NodeRefusal::in_message(&error.to_string()));
        if refusal.and_then(NodeRefusal::of_versions).is_some()
            || matches!(error, Some(LinkError::Refused(_) | LinkError::ClocksDiffer(_)))
        {
            self.note_sign();
        }

        let mut wrong_clocks = self.0.wrong_clocks.lock();
        wrong_clocks.retain(is_other);
        wrong_clocks.extend(matches!(error, Some(LinkError::ClocksDiffer(_))).then_some(address));
        let mut refusals = self.0.refusals.lock();
        refusals.retain(|other, _| is_other(other));
        refusals.extend(refusal.map(|refusal| (address, refusal)));
    }

    /// Whether this node has no session because another process has its identity.
    pub(crate) fn is_duplicate(&self) -> bool {
        !self.any() && self.0.refusals.lock().values().any(|refusal| *refusal == NodeRefusal::Duplicate)
    }

    /// The cause and the remedy, if this node has no session because it or a coordinator is too old for the other.
    pub(crate) fn version_problem(&self) -> Option<(String, &'static str)> {
        let of_versions = |(address, refusal): (&SocketAddr, &NodeRefusal)| {
            let (cause, remedy) = refusal.of_versions()?;
            Some((format!("no session with the coordinator at {address}, as {cause}"), remedy))
        };
        if self.any() { None } else { self.0.refusals.lock().iter().find_map(of_versions) }
    }

    /// Says in a client's error why no coordinator was asked.
    pub(crate) fn why_none(&self) -> String {
        if self.is_duplicate() {
            return format!("the coordinators refuse this machine, as {}", duplicate_message());
        }
        let with_remedy = |(cause, remedy)| format!("{cause}: {remedy}");
        self.version_problem().map_or_else(|| "no coordinator is reachable".to_owned(), with_remedy)
    }

    /// A coordinator that a wrong clock keeps this node from.
    pub(crate) fn with_other_clock(&self) -> Option<SocketAddr> {
        self.0.wrong_clocks.lock().first().copied()
    }

    /// A coordinator accepted this node, or has another session with it.
    pub(crate) fn answered(&self, address: SocketAddr, session: &Session) {
        self.0.is_revoked.store(false, Ordering::Relaxed);
        self.0.wrong_clocks.lock().clear();
        let now = self.now();
        self.contacts().dialled(address, session.peer().role.coordinator(), now);
    }

    /// Records the catalogue of the newest instructions, after a coordinator has sent its own.
    pub(crate) fn learn_catalogue(&self, peer: Role, models: Arc<Vec<ModelRecord>>) {
        let mut catalogue = self.0.catalogue.lock();
        catalogue.offered_by.extend(peer.coordinator());
        // A model that returns under a removed one's name may have settings of any rank.
        let mut removed = BTreeSet::from_iter(catalogue.models.iter().map(|model| &model.name));
        for model in models.iter() {
            removed.remove(&model.name);
        }
        self.0.settings.send_modify(|known| known.retain_models(|model| !removed.contains(model)));
        (catalogue.models, catalogue.fell_silent) = (models, None);
    }

    /// The cluster's models while a coordinator is in reach, or may have stalled; else empty.
    pub(crate) fn catalogue(&self) -> Arc<Vec<ModelRecord>> {
        let catalogue = self.0.catalogue.lock();
        let is_offered = !catalogue.offered_by.is_empty() || catalogue.may_have_stalled();
        if is_offered { catalogue.models.clone() } else { Arc::default() }
    }

    /// Largest usable context of a model in the cluster, in tokens, if a coordinator in reach knows one.
    pub(crate) fn context(&self, model: &ModelName) -> Option<u32> {
        self.0.facts.lock().values().filter_map(|facts| facts.contexts.get(model).copied()).max()
    }

    /// The settings of a version that other machines store, if a coordinator has told them.
    pub(crate) fn settings(&self, model: &ModelRecord) -> Option<VersionSettings> {
        self.0.settings.borrow().get(model).map(|told| told.settings.clone())
    }

    /// Waits for the settings of a model whose holder may just have connected.
    pub(crate) async fn await_settings(&self, model: &ModelRecord) {
        let mut settings = self.0.settings.subscribe();
        let _ = tokio::time::timeout(SETTINGS_TIMEOUT, settings.wait_for(|known| known.get(model).is_some()))
            .await;
    }

    /// Takes the best settings that the coordinators in reach tell. A remembered rank yields to a later position, since
    /// this node may have missed an update.
    fn learn_settings(&self) {
        let listed = self.0.catalogue.lock().models.clone();
        let listed = BTreeMap::from_iter(listed.iter().map(|record| (&record.name, record)));
        let facts = self.0.facts.lock();
        let all_told = || facts.values().flat_map(|facts| &facts.settings);

        self.0.settings.send_modify(|known| {
            if known.model_count() > 2 * limits::MODELS {
                known.retain_models(|model| facts.values().any(|facts| facts.settings.contains_key(model)));
            }
            for (model, (digests, told)) in all_told() {
                let record = listed.get(model).filter(|record| record.digests == *digests);
                let remembered = record.and_then(|record| known.get(record));
                if remembered.is_none_or(|remembered| remembered.rank.position <= told.rank.position) {
                    known.insert(model.clone(), digests.clone(), told.clone());
                }
            }
            for (model, (digests, told)) in all_told() {
                known.take(model.clone(), digests.clone(), told.clone());
            }
        });
    }

    pub(crate) fn learn_facts(&self, peer: Role, facts: CoordinatorFacts) {
        if let Some(number) = peer.coordinator() {
            self.0.facts.lock().insert(number, facts);
            self.learn_settings();
            self.review_removals();
        }
    }

    /// Whether the facts of a coordinator that is known as removed show a connected one to be a recovered copy.
    pub(crate) fn is_rebutted(&self, number: u64, said: &CoordinatorFacts) -> bool {
        let mut facts = self.0.facts.lock().clone();
        facts.insert(number, said.clone());

        let copies = RemovedCoordinators::default().review(&facts).connected;
        copies.iter().any(|copy| said.quorum.contains(copy))
    }

    /// Replaces a copy's notices by those of the coordinator that has rebutted them.
    pub(crate) fn return_to(&self, peer: Role, said: CoordinatorFacts) {
        let mut facts = self.0.facts.lock();
        self.0.removals.send_modify(|removals| removals.replace(said.removed.clone()));
        facts.extend(peer.coordinator().map(|number| (number, said)));
        drop(facts);

        self.review_removals();
    }

    fn review_removals(&self) {
        let mut copies = Vec::new();
        let facts = self.0.facts.lock();
        self.0.removals.send_modify(|removals| copies = removals.review(&facts));
        drop(facts);

        // The real owner of the number is dialled only while no session has that number.
        for copy in copies.into_iter().filter_map(|number| self.session(number)) {
            tracing::warn!(address = %copy.remote_address(), lasting = true, "leaving a recovered copy of a coordinator");
            copy.close("this node follows the real coordinator with that number");
        }
    }

    pub(crate) fn copy_epoch(&self) -> Option<u64> {
        self.0.removals.borrow().copy_epoch()
    }

    /// Whether a coordinator in reach sees a model only on nodes whose owners decline other people's requests.
    pub(crate) fn is_withheld(&self, model: &ModelName) -> bool {
        self.0.facts.lock().values().any(|facts| facts.withheld.contains(model))
    }

    /// Whether a coordinator in reach has told this rented node that a model is not public.
    pub(crate) fn is_not_public(&self, model: &ModelName) -> bool {
        self.0.facts.lock().values().any(|facts| facts.not_public.contains(model))
    }

    /// The copies that a coordinator wants and none allows now. Only one coordinator knows of an owner's pull, so any may
    /// allow a copy. `None` before any has said so.
    pub(crate) fn paused_copies(&self) -> Option<BTreeSet<ModelName>> {
        let facts = self.0.facts.lock();
        let is_allowed =
            |model: &ModelName| facts.values().any(|facts| facts.copies.get(model) == Some(&true));
        let wanted = facts.values().flat_map(|facts| facts.copies.keys());
        (!facts.is_empty()).then(|| wanted.filter(|model| !is_allowed(model)).cloned().collect())
    }

    /// Whether a coordinator in reach may have a model for any client.
    pub(crate) fn offer_models(&self) -> bool {
        let reachable = self.reachable();
        let facts = self.0.facts.lock();
        reachable.iter().any(|one| facts.get(&one.number).is_none_or(|facts| !facts.lacks_models))
    }

    /// Coordinators that can be asked now.
    pub(crate) fn reachable(&self) -> Vec<Reachable> {
        let sessions = self.0.sessions.lock();
        let open = sessions.iter().filter(|(_, session)| session.is_open());
        open.map(|(number, session)| Reachable {
            number: *number,
            rtt_us: session.round_trip().as_micros() as u64,
        })
        .collect()
    }

    /// The open sessions, the nearest first.
    pub(crate) fn open_sessions(&self) -> Vec<Session> {
        let mut sessions: Vec<Session> = self.0.sessions.lock().values().cloned().collect();
        sessions.retain(Session::is_open);
        sessions.sort_by_cached_key(Session::round_trip);
        sessions
    }

    /// Addresses of coordinators, without unverified hints.
    pub(crate) fn known_addresses(&self) -> Vec<SocketAddr> {
        self.contacts().known_addresses()
    }

    /// Whether any coordinator can be asked now.
    pub(crate) fn any(&self) -> bool {
        self.0.sessions.lock().values().any(Session::is_open)
    }

    /// Identities of the open sessions. A coordinator that restarts gets a new one.
    pub(crate) fn session_ids(&self) -> Vec<usize> {
        let sessions = self.0.sessions.lock();
        let open = sessions.values().filter(|session| session.is_open());
        open.map(Session::stable_id).collect()
    }

    pub(crate) fn session(&self, number: u64) -> Option<Session> {
        self.0.sessions.lock().get(&number).cloned()
    }

    /// Records the addresses of all coordinators.
    pub(crate) fn learn_cluster(&self, list: &[(u64, SocketAddr)]) {
        let now = self.now();
        self.contacts().learn_cluster(list, now);
        self.0.contacts_changed.notify_one();
    }

    /// Records the cluster's list of an earlier run, which its next list replaces.
    pub(crate) fn learn_stored(&self, stored: &[SocketAddr]) {
        let now = self.now();
        for address in stored {
            self.contacts().learn(*address, Source::Cluster, None, now);
        }
    }

    /// Follows the addresses that the user gave, until the stop.
    pub(crate) async fn follow_given(
        self,
        given: GivenAddresses,
        configured: Vec<HostPort>,
        stopped: CancellationToken,
    ) {
        let learn = |addresses: &[SocketAddr]| {
            let now = self.now();
            self.contacts().learn_given(addresses, now);
            self.0.contacts_changed.notify_one();
        };
        stopped.run_until_cancelled(given.follow(&configured, || self.any(), learn)).await;
    }

    /// Records an unverified announcement of a coordinator.
    pub(crate) fn hint(&self, number: u64, address: SocketAddr) {
        let now = self.now();
        self.contacts().learn(address, Source::Hint, Some(number), now);
        self.note_sign();
    }

    /// Records an address that dialled this node. It is a hint, because it lasts only as long as a router's mapping.
    pub(crate) fn dial_back(&self, caller: Caller) {
        let now = self.now();
        self.contacts().learn(caller.address, Source::Hint, caller.coordinator, now);
        self.note_sign();
    }

    pub(crate) fn next_dial(&self) -> Option<SocketAddr> {
        let now = self.now();
        self.contacts().next_dial(now)
    }

    pub(crate) fn now(&self) -> Duration {
        self.0.began.elapsed()
    }

    pub(crate) fn contacts(&self) -> MutexGuard<'_, Contacts> {
        self.0.contacts.lock()
    }
}

impl SessionGuard {
    /// Makes the session available until this is dropped: the coordinator has accepted this node.
    pub(crate) fn mark_accepted(&mut self, session: &Session) {
        let (address, round_trip) = (session.remote_address(), session.round_trip());
        let now = self.coordinators.now();
        let known = self.coordinators.0.paths.lock().began(self.peer, address, round_trip, now);
        if let Some(faster) = known {
            tracing::warn!(coordinator = self.peer, %address, ?faster, "connected over a slower network path than before");
        }
        self.coordinators.0.sessions.lock().insert(self.peer, session.clone());
        self.coordinators.0.refusals.lock().clear();
        *self.coordinators.0.refused_at.lock() = None;
        self.accepted = Some(session.clone());
    }

    /// Makes the session unavailable for new requests, and returns it if it was available.
    pub(crate) fn withdraw(&mut self) -> Option<Session> {
        let session = self.accepted.take()?;
        let shared = &self.coordinators.0;
        let is_last_silent = session.has_ended_in_silence() && !self.coordinators.any();
        let mut catalogue = shared.catalogue.lock();
        if catalogue.offered_by.remove(&self.peer) && is_last_silent {
            catalogue.fell_silent = Some(Instant::now());
        }
        drop(catalogue);

        shared.sessions.lock().remove(&self.peer);
        shared.facts.lock().remove(&self.peer);
        shared.paths.lock().ended(self.peer);
        self.coordinators.review_removals();
        Some(session)
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        if let Some(session) = self.withdraw() {
            // Answers that come through the session hold handles of it.
            session.close("the node closed the session");
        }
        self.coordinators.note_sign();
        self.coordinators.contacts().ended(self.peer);
        self.coordinators.0.contacts_changed.notify_one();
    }
}
