//! Sessions with the other coordinators. Either end may dial, and both use every session, the newest first.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use pomona_common::HostPort;
use pomona_common::lasting::EndOnPanic;
use pomona_ledger::Ledger;
use pomona_link::blobs::BlobFolder;
use pomona_link::coordinator_credentials::RemovalState;
use pomona_link::{CloseCode, Contacts, Endpoint, GivenAddresses, LinkError, Purpose, Role, Session, Source};
use pomona_raft::{CallError, Replica, RpcKind, Transport};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::activity::flows::Flows;
use crate::activity::job_waits::JobWaits;
use crate::activity::ledger::AsyncLedger;
use crate::coordinators::duplicate;
use crate::coordinators::duplicate_refusal::DuplicateRefusal;
use crate::coordinators::endpoint_offer::{EndpointOffer, OwnOffer};
use crate::coordinators::raft_link;
use crate::coordinators::raft_link::Served;
use crate::coordinators::removal::OwnRemoval;
use crate::coordinators::removed_peers::RemovedPeers;
use crate::outdated::Outdated;

/// Interval at which sessions are checked for removed coordinators: a removal takes two commits.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the others are asked whether they are retired.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(1);
const OFFER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a refusal over a certificate's dates counts: several dials.
const CLOCK_REFUSAL_LIFETIME: Duration = Duration::from_secs(10);
const STAYS_OUT: &str = "another process has this number";

/// See the module's documentation. Clones share the sessions.
#[derive(Clone)]
pub(crate) struct Peers(Arc<Inner>);

struct Inner {
    number: u64,
    endpoint: Arc<Endpoint>,
    served: Served,
    duplicate_refusal: DuplicateRefusal,
    began: Instant,
    table: Mutex<PeerTable>,
    wake_dialer: Notify,
}

#[derive(Default)]
struct PeerTable {
    contacts: Contacts,
    sessions: BTreeMap<u64, Vec<Session>>,
    /// Last known version of each coordinator, kept while it is disconnected.
    versions: BTreeMap<u64, u16>,
    /// Whether this process was refused as a duplicate. It stays out then, or a peer that restarts might accept it.
    is_duplicate: bool,
    /// Whether a possible Local Network denial was logged; dials repeat for as long as it lasts.
    has_logged_denial: bool,
    /// The latest dial of each address that failed over a certificate's dates.
    clock_refusals: BTreeMap<SocketAddr, Duration>,
    /// The coordinators that are refused for their versions, this one included if another one refuses it.
    outdated: Outdated<u64>,
    removed: RemovedPeers,
    /// The latest answers of the connected coordinators.
    removals: BTreeMap<u64, RemovalState>,
    /// Last known endpoint of each coordinator, kept while it is disconnected.
    offers: BTreeMap<u64, EndpointOffer>,
}

impl Peers {
    /// `known` are addresses at which other coordinators may be.
    pub(crate) fn new(
        (number, own_removal): (u64, OwnRemoval),
        endpoint: Arc<Endpoint>,
        known: &[SocketAddr],
        ledger: Ledger,
        blobs: BlobFolder,
        admin: pomona_admin::Client,
    ) -> Self {
        let mut table = PeerTable::default();
        // Prevents a session with itself.
        table.contacts.began(number);
        for address in known {
            let source = Source::Configured;
            table.contacts.learn(*address, source, None, Duration::ZERO);
        }
        Self(Arc::new(Inner {
            number,
            endpoint,
            served: Served {
                ledger: AsyncLedger::new(ledger),
                blobs,
                job_waits: JobWaits::default(),
                flows: Flows::default(),
                own_removal,
                own_offer: OwnOffer::default(),
                admin,
            },
            duplicate_refusal: DuplicateRefusal::default(),
            began: Instant::now(),
            table: Mutex::new(table),
            wake_dialer: Notify::new(),
        }))
    }

    pub(crate) fn number(&self) -> u64 {
        self.0.number
    }

    pub(crate) fn own_removal(&self) -> &OwnRemoval {
        &self.0.served.own_removal
    }

    pub(crate) fn duplicate_refusal(&self) -> &DuplicateRefusal {
        &self.0.duplicate_refusal
    }

    /// The addresses of the removed coordinators that keep dialling this one.
    pub(crate) fn removed_but_running(&self) -> BTreeMap<u64, SocketAddr> {
        self.table().removed.running(self.now())
    }

    /// Whether a wrong clock, on either side, has just ended a dial of this address.
    pub(crate) fn clock_differs(&self, address: SocketAddr) -> bool {
        let now = self.now();
        self.table().clock_refusals.get(&address).is_some_and(|at| now < *at + CLOCK_REFUSAL_LIFETIME)
    }

    pub(crate) fn note_outdated(&self, number: u64) {
        let now = self.now();
        if self.table().outdated.note(number, now) {
            tracing::warn!(coordinator = number, "refused, as its version is too old");
        }
    }

    /// Whether a coordinator is refused for its version.
    pub(crate) fn is_outdated(&self, number: u64) -> bool {
        let now = self.now();
        self.table().outdated.contains(&number, now)
    }

    fn note_clock_refusal(&self, address: SocketAddr) {
        let (now, mut table) = (self.now(), self.table());
        table.clock_refusals.retain(|_, at| now < *at + CLOCK_REFUSAL_LIFETIME);
        table.clock_refusals.insert(address, now);
    }

    /// What a connected coordinator has said of its own removal, if anything.
    pub(crate) fn removal_of(&self, peer: u64) -> Option<RemovalState> {
        self.session(peer)?;
        self.table().removals.get(&peer).copied()
    }

    /// The members that answer and share a working quorum with this one, itself included. Empty without any.
    pub(crate) fn quorum(&self, replica: &Replica) -> BTreeSet<u64> {
        let (state, own) = (replica.known(), self.number());
        let answering = state.coordinators.keys().filter(|peer| self.removal_of(**peer).is_some());
        let mut quorum: BTreeSet<_> = answering.copied().collect();

        if quorum.is_empty() || state.has_removed_coordinator(own) || !replica.has_working_leader() {
            return BTreeSet::new();
        }
        quorum.insert(own);
        quorum
    }

    /// Keeps [`Self::removal_of`] current.
    pub(crate) async fn poll_removals(self) {
        loop {
            let ask = async |peer| Some((peer, raft_link::ask_removal(&self.session(peer)?).await?));
            let answers = join_all(self.peers().into_iter().map(ask)).await;
            self.table().removals = answers.into_iter().flatten().collect();

            pomona_clocks::tick(REMOVAL_POLL_INTERVAL).await;
        }
    }

    /// Asks the connected coordinators for their endpoints.
    pub(crate) async fn refresh_offers(&self) {
        let ask = async |peer| {
            let offer = raft_link::ask_offer(&self.session(peer)?).await?;
            self.table().offers.insert(peer, offer)
        };
        join_all(self.peers().into_iter().map(ask)).await;
    }

    pub(crate) async fn poll_offers(self) {
        loop {
            self.refresh_offers().await;
            pomona_clocks::tick(OFFER_POLL_INTERVAL).await;
        }
    }

    pub(crate) fn offer_of(&self, peer: u64) -> Option<EndpointOffer> {
        self.table().offers.get(&peer).cloned()
    }

    /// The endpoints of the other members that serve, by their numbers.
    pub(crate) fn offers(&self, replica: &Replica) -> BTreeMap<u64, EndpointOffer> {
        let serves =
            |peer: &u64| self.removal_of(*peer).is_none_or(|removal| removal == RemovalState::Member);
        let known = |peer| Some((peer, self.offer_of(peer)?));
        replica.known().coordinators.keys().copied().filter(serves).filter_map(known).collect()
    }

    pub(crate) fn served(&self) -> &Served {
        &self.0.served
    }

    /// This coordinator's ledger, which its peers read.
    pub(crate) fn ledger(&self) -> &AsyncLedger {
        &self.0.served.ledger
    }

    /// This coordinator's blobs, which its peers read and write.
    pub(crate) fn blobs(&self) -> &BlobFolder {
        &self.0.served.blobs
    }

    /// The reasons of waiting jobs, as this coordinator's peers read them.
    pub(crate) fn job_waits(&self) -> &JobWaits {
        &self.0.served.job_waits
    }

    /// The answers that this coordinator has dispatched, which its peers read.
    pub(crate) fn flows(&self) -> &Flows {
        &self.0.served.flows
    }

    /// Ends all sessions; they are dialled anew.
    pub(crate) fn close_all(&self, why: &str) {
        let table = self.table();
        table.sessions.values().flatten().for_each(|session| session.close(why));
    }

    /// Adds a coordinator's address that was announced on the LAN, or that a node has named.
    pub(crate) fn hint(&self, number: u64, address: SocketAddr) {
        let now = self.now();
        let hint = Source::Hint;
        self.table().contacts.learn(address, hint, Some(number), now);
        self.0.wake_dialer.notify_one();
    }

    /// Follows the addresses that the user gave, until `stop` is cancelled.
    pub(crate) async fn follow_given(
        self,
        given: GivenAddresses,
        configured: Vec<HostPort>,
        stop: CancellationToken,
    ) {
        let learn = |addresses: &[SocketAddr]| {
            let now = self.now();
            self.table().contacts.learn_given(addresses, now);
            self.0.wake_dialer.notify_one();
        };
        let is_connected = || !self.table().sessions.is_empty();
        stop.run_until_cancelled(given.follow(&configured, is_connected, learn)).await;
    }

    /// Address of the connected coordinator with the lowest number, as reached from here.
    pub(crate) fn some_peer(&self) -> Option<IpAddr> {
        let table = self.table();
        let session = table.sessions.values().flatten().next()?;
        Some(session.remote_address().ip())
    }

    /// Keeps a session with every known coordinator.
    pub(crate) async fn run(self, replica: Replica) {
        let mut state = replica.state();
        let mut dials = JoinSet::new();
        loop {
            if self.table().is_duplicate {
                return;
            }
            let addresses = state.borrow_and_update().coordinator_addresses();
            let now = self.now();
            let due: Vec<SocketAddr> = {
                let mut table = self.table();
                table.contacts.learn_cluster(&addresses, now);
                std::iter::from_fn(|| table.contacts.next_dial(now)).collect()
            };
            for address in due {
                let (this, replica) = (self.clone(), replica.clone());
                dials.spawn(async move { this.dial(address, &replica).await });
            }
            let next = self.table().contacts.poll_timeout();
            let wait = next.map_or(Duration::from_hours(1), |at| at.saturating_sub(self.now()));
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                () = self.0.wake_dialer.notified() => {}
                changed = state.changed() => if changed.is_err() { return },
                _ = dials.join_next(), if !dials.is_empty() => {}
            }
        }
    }

    async fn dial(&self, address: SocketAddr, replica: &Replica) {
        let _lasting = EndOnPanic;
        let dialled = self.0.endpoint.dial(address, Purpose::Raft).await;
        let answered = match &dialled {
            Ok(session) => session.peer().role.coordinator(),
            Err(error) => {
                if let LinkError::OutdatedPeer { peer: Role::Coordinator(number), .. } = error {
                    self.note_outdated(*number);
                }
                let is_denial = matches!(error, LinkError::Send(refused) if refused.may_be_denied());
                if is_denial && !std::mem::replace(&mut self.table().has_logged_denial, true) {
                    tracing::warn!(%address, %error, "cannot reach the coordinator");
                } else {
                    tracing::debug!(%address, %error, "cannot reach the coordinator");
                }
                None
            }
        };
        let now = self.now();
        self.table().contacts.dialled(address, answered, now);
        self.0.wake_dialer.notify_one();

        let clocks_differ = match dialled {
            Ok(session) => {
                self.serve(session.clone(), replica).await;
                if session.has_ended_as_outdated() {
                    self.note_outdated(self.0.number);
                }
                // The peer checks this side's certificate only after the dial has succeeded.
                session.has_ended_over_clocks()
            }
            Err(error) => matches!(error, LinkError::ClocksDiffer(_)),
        };
        if clocks_differ {
            self.note_clock_refusal(address);
        }
    }

    /// Uses a session with another coordinator until it ends, whichever end dialled.
    pub(crate) async fn serve(&self, session: Session, replica: &Replica) {
        // The peer would count as connected, and never be dialled again.
        let _lasting = EndOnPanic;
        let Some(peer) = session.peer().role.coordinator().filter(|peer| *peer != self.0.number) else {
            session.close("it is this coordinator itself");
            return;
        };
        if self.table().is_duplicate {
            return session.close(STAYS_OUT);
        }
        if is_removed(replica, peer) {
            self.table().removed.note(peer, session.remote_address(), self.now());
            return refuse_removed(&session);
        }
        if let Some(current) = self.session(peer)
            && duplicate::are_different_processes(&current, &session).await
        {
            let address = current.remote_address();
            let detail = format!("coordinator {peer} runs at {address} already");
            session.close_with(CloseCode::DuplicateCoordinator, &detail);
            return;
        }
        let first = {
            let mut table = self.table();
            table.sessions.entry(peer).or_default().push(session.clone());
            table.outdated.forget(&peer);
            table.versions.insert(peer, session.version());
            table.contacts.began(peer)
        };
        // A removed or duplicate coordinator is refused every few seconds.
        let is_logged = !self.own_removal().is_known() && self.duplicate_refusal().reason().is_none();
        if first && is_logged {
            tracing::info!(peer, address = %session.remote_address(), "coordinator connected");
        }
        tokio::select! {
            () = raft_link::serve(&session, replica, self.served()) => {}
            () = removed(replica, peer) => refuse_removed(&session),
        }
        let reason = session.ended().await;
        if session.close_code() == Some(CloseCode::RemovedCoordinator) {
            // Boxed, so that the task of each session stays small.
            Box::pin(self.own_removal().on_notice(peer, replica)).await;
        }
        if session.close_code() == Some(CloseCode::DuplicateCoordinator) {
            tracing::error!(
                peer,
                reason,
                lasting = true,
                "this coordinator is refused: stop one of the two, and restart the other"
            );
            let words = session.close_detail(CloseCode::DuplicateCoordinator).unwrap_or(reason);
            self.duplicate_refusal().note(peer, words);
            if replica.is_restored() {
                self.table().is_duplicate = true;
                self.close_all(STAYS_OUT);
            }
        }
        let last = {
            let mut table = self.table();
            table.contacts.ended(peer);
            let sessions = table.sessions.entry(peer).or_default();
            sessions.retain(|other| other.stable_id() != session.stable_id());
            let last = sessions.is_empty();
            if last {
                table.sessions.remove(&peer);
            }
            last
        };
        if last && is_logged {
            tracing::info!(peer, "coordinator lost");
        }
        self.0.wake_dialer.notify_one();
    }

    /// The newest session with a coordinator.
    pub(crate) fn session(&self, peer: u64) -> Option<Session> {
        let table = self.table();
        let mut sessions = table.sessions.get(&peer).into_iter().flatten().rev();
        sessions.find(|session| session.is_open()).cloned()
    }

    fn now(&self) -> Duration {
        self.0.began.elapsed()
    }

    fn table(&self) -> MutexGuard<'_, PeerTable> {
        self.0.table.lock()
    }
}

impl Transport for Peers {
    fn peers(&self) -> Vec<u64> {
        self.table().sessions.keys().copied().collect()
    }

    fn version(&self, peer: u64) -> Option<u16> {
        self.table().versions.get(&peer).copied()
    }

    async fn call(&self, peer: u64, kind: RpcKind, body: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let session = self.session(peer).ok_or(CallError::NotConnected)?;
        let answer = raft_link::call(&session, raft_link::code(kind), &body).await;
        answer.map_err(|error| CallError::Unanswered(io::Error::other(error)))
    }
}

/// Whether a coordinator was removed and is no member any more: one that was removed while it led still has to hand
/// over.
pub(crate) fn is_removed(replica: &Replica, peer: u64) -> bool {
    replica.known().has_removed_coordinator(peer) && !replica.members().contains(peer)
}

fn refuse_removed(session: &Session) {
    session.close_with(CloseCode::RemovedCoordinator, "see `pomona status` on its machine");
}

async fn removed(replica: &Replica, peer: u64) {
    while !is_removed(replica, peer) {
        pomona_clocks::tick(REMOVAL_CHECK_INTERVAL).await;
    }
}
