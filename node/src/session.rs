//! The node's sessions with its coordinators. This file runs one, from the dial to the end; its modules keep one open with
//! each coordinator, make the reports, follow and save the instructions, and serve the streams that coordinators open.

mod orders;
mod paths;
pub(crate) mod reconnect;
mod removed;
mod reports;
pub(crate) mod requests;
pub(crate) mod saved_instructions;
pub(crate) mod store_requests;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use pomona_common::{KnobSet, NodeId};
use pomona_keys::KeyCache;
use pomona_link::{
    CERTIFICATE_LIFE, CloseCode, Dialler, FrameReceiver, FrameSender, Identity, LinkError, Purpose, Session,
    renew,
};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::reports::Reports;
use self::requests::Requests;
use crate::blocking::{BackgroundWrites, in_place};
use crate::cluster::coordinators::{Coordinators, SessionGuard};
use crate::cluster::credentials::Credentials;
use crate::cluster::instructions::Instructed;
use crate::cluster::keys::Keys;
use crate::machine::reporter::Reporter;
use crate::membership::lease::Lease;
use crate::store::Store;
use crate::store::vault::Vault;
use crate::supervisor::Supervisor;
use crate::weights::fetcher::Fetcher;
use crate::weights::pusher::WeightsPusher;

/// Interval between checks whether the certificate is due for renewal.
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_mins(1);
/// Interval between reports of what API keys used here.
const USAGE_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a coordinator's answer to a hello.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which calls to a coordinator may end after its removal, such as the command that has removed it.
const REMOVAL_GRACE: Duration = Duration::from_secs(5);
const REMOVED: &str = "the coordinator was removed from the cluster";

/// State that all sessions of this node share.
pub(crate) struct SessionContext {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) instance: u64,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) certificate_writes: BackgroundWrites,
    pub(crate) address_writes: BackgroundWrites,
    /// Held while an expired certificate is renewed.
    pub(crate) renewing: tokio::sync::Mutex<()>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) store: Store,
    pub(crate) supervisor: Supervisor,
    pub(crate) fetcher: Fetcher,
    pub(crate) pusher: WeightsPusher,
    /// Nodes of the cluster, as coordinators say.
    pub(crate) members: watch::Sender<Arc<BTreeSet<NodeId>>>,
    pub(crate) weights_port: u16,
    /// Whether that port is bound to loopback.
    pub(crate) has_closed_port: bool,
    /// See [`NodeFacts::plain_http_port`](pomona_common::protocol::node_facts::NodeFacts::plain_http_port).
    pub(crate) plain_http_port: Option<u16>,
    /// The knobs of its configuration.
    pub(crate) configured: KnobSet,
    pub(crate) reporter: Reporter,
    pub(crate) lease: Lease,
    pub(crate) vault: Arc<Vault>,
    pub(crate) instructed: Instructed,
    /// Held while a session follows instructions, so that all parts get those of two sessions in the same order.
    pub(crate) following: tokio::sync::Mutex<()>,
    pub(crate) keys: Keys,
    pub(crate) dialler: Dialler,
    /// Cancelling this token erases the disk cache.
    pub(crate) revocation: tokio_util::sync::CancellationToken,
}

/// The stream of a session that carries instructions and reports.
struct ControlStream {
    reports: Reports,
    receive: FrameReceiver,
    send: FrameSender,
}

async fn leave_removed(session: &Session, live: &mut SessionGuard, coordinators: &Coordinators) -> LinkError {
    live.withdraw();
    let _ = tokio::time::timeout(REMOVAL_GRACE, session.ended()).await;

    coordinators.refuse(session);
    LinkError::Closed(REMOVED.into())
}

/// Lets the coordinator show this node as stopped, and not as lost.
fn close_as_stopped(session: &Session) {
    session.close_with(CloseCode::Stopped, "on request");
}

impl SessionContext {
    /// Dials, says hello, and serves until the session ends.
    pub(crate) async fn run(
        &self,
        address: SocketAddr,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        let outcome = self.connect_and_serve(address, coordinators).await;
        if matches!(outcome, Err(LinkError::Revoked)) {
            coordinators.revoked();
            self.lease.on_revoked();
            self.revocation.cancel();
            // No coordinator can delete them any more.
            if let Err(error) = self.requests.blobs.clear().await {
                tracing::warn!(%error, "failed to delete the cluster's batch data");
            }
        }
        outcome
    }

    async fn connect_and_serve(
        &self,
        address: SocketAddr,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        // A store that is not read yet looks empty, and the planner would act on that.
        self.store.scanned().await;
        self.supervisor.probed().await;
        let identity = self.identity(address).await?;
        let session = self.dialler.dial(address, Purpose::Control, &identity).await?;
        let outcome = self.greet_and_serve(address, session.clone(), identity, coordinators).await;
        match session.close_code() {
            Some(CloseCode::Revoked) => Err(LinkError::Revoked),
            _ if session.has_ended_as_outdated() => Err(LinkError::Outdated(address)),
            _ => outcome,
        }
    }

    async fn greet_and_serve(
        &self,
        address: SocketAddr,
        session: Session,
        identity: Identity,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        let rebuttal = removed::admit(&session, coordinators).await?;

        // Per session: its coordinator does not know of renewals by others.
        let renewed = self.credentials.are_fresh().then(pomona_clocks::wall);
        let Some(mut live) = coordinators.began(&session) else {
            // Another address of the same coordinator: known from now on.
            coordinators.answered(address, &session);
            session.close("duplicate session");
            return Ok(());
        };
        let mut control = self.send_hello(&session, coordinators).await?;
        let CoordinatorMessage::Welcome { version } = control.receive.expect(WELCOME_TIMEOUT).await? else {
            return Err(LinkError::Closed("no welcome".into()));
        };
        coordinators.answered(address, &session);
        live.mark_accepted(&session);
        if let Some(facts) = rebuttal {
            coordinators.return_to(session.peer().role, facts);
        }
        tracing::info!(%address, coordinator = %session.peer().role, version, "session with coordinator");
        self.serve((&session, &mut live), &mut control, &identity, renewed, coordinators).await
    }

    /// Opens the control stream and introduces this node with its models.
    async fn send_hello(
        &self,
        session: &Session,
        coordinators: &Coordinators,
    ) -> Result<ControlStream, LinkError> {
        let (mut send, receive) = session.open().await?;
        let (reports, hello) = Reports::begin(self, coordinators);
        send.send(&hello).await?;
        Ok(ControlStream { reports, receive, send })
    }

    /// Handles the coordinator's messages and streams, and keeps it up to date, until the session ends.
    async fn serve(
        &self,
        (session, live): (&Session, &mut SessionGuard),
        control: &mut ControlStream,
        identity: &Identity,
        mut renewed: Option<SystemTime>,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        let ControlStream { reports, receive, send } = control;
        let mut streams = JoinSet::new();
        let mut renewals = tokio::time::interval(RENEWAL_POLL_INTERVAL);
        let mut spending = pomona_clocks::ticks(USAGE_REPORT_INTERVAL);
        let (mut sent_batch, mut confirmed_keys) = (None, None);
        let mut gone = self.lease.gone();
        gone.mark_changed();
        let mut removal = std::pin::pin!(coordinators.removal_of(session.peer().role));
        loop {
            tokio::select! {
                () = &mut removal => return Err(leave_removed(session, live, coordinators).await),
                // The first tick comes at once: a machine that slept may have little time left.
                _ = renewals.tick() => if is_due(renewed) {
                    let public_key = identity.public_key()?;
                    send.send(&NodeMessage::Renew { public_key }).await?;
                },
                _ = spending.tick() => if let Some(batch) = self.keys.access().batch()
                    && sent_batch.replace(batch.number) != Some(batch.number)
                {
                    send.send(&NodeMessage::Spent(batch)).await?;
                },
                message = receive.next::<CoordinatorMessage>() => match message? {
                    Some(CoordinatorMessage::Renewed { certificate }) => {
                        renewed = Some(pomona_clocks::wall());
                        let credentials = self.credentials.clone();
                        self.certificate_writes.submit(move || save_certificate(&credentials, certificate));
                    }
                    Some(message) => {
                        let is_of_keys = matches!(message, CoordinatorMessage::Keys { .. } | CoordinatorMessage::Key { .. });
                        self.on_message(session, message, coordinators).await;
                        // At once, because an operator's command waits for this confirmation.
                        let position = self.keys.read(KeyCache::position);
                        if is_of_keys && confirmed_keys.replace(position) != Some(position) {
                            reports.send(self, send, coordinators).await?;
                        }
                    }
                    None => return Err(LinkError::Closed("coordinator left".into())),
                },
                stream = session.accept() => {
                    let (send, receive) = stream?;
                    streams.spawn(self.requests.clone().serve(send, receive));
                }
                _ = streams.join_next(), if !streams.is_empty() => {}
                Ok(()) = gone.changed() => {
                    let is_gone = *gone.borrow_and_update();
                    if is_gone {
                        send.send(&NodeMessage::Evicted).await?;
                    }
                }
                due = reports.due() => {
                    if due.is_err() {
                        break;
                    }
                    // With each report, since the set also changes when another coordinator's session ends.
                    self.fetcher.pause(coordinators.paused_copies());
                    reports.send(self, send, coordinators).await?;
                }
            }
        }
        // The store and the reporter end only with the node, and may do so before `keep_sessions` has noticed.
        close_as_stopped(session);
        Ok(())
    }

    /// Whether no answer for a coordinator runs.
    pub(crate) fn is_idle(&self) -> bool {
        self.requests.is_idle()
    }

    /// This node's identity toward a coordinator. Renews the certificate first if it expired during a sleep.
    async fn identity(&self, address: SocketAddr) -> Result<Identity, LinkError> {
        // Renewals run one at a time: a second coordinator, asked right after a renewal, would take this node for one that has
        // returned once more.
        let _one = self.renewing.lock().await;
        let identity = self.credentials.identity(self.id)?;
        if identity.is_current() {
            return Ok(identity);
        }
        let certificate = renew::renew(address, &identity).await?;
        tracing::info!(%address, "renewed an expired certificate");
        let renewed = identity.with_certificate(certificate.clone());
        in_place(|| save_certificate(&self.credentials, certificate));
        Ok(renewed)
    }
}

fn save_certificate(credentials: &Credentials, certificate: String) {
    if let Err(error) = credentials.renewed(certificate) {
        tracing::error!(%error, "failed to save the renewed certificate: check the disk");
    }
}

/// Whether a certificate of 24 hours is due for renewal: at half its life, by the wall clock, which includes sleep. If
/// the clock was set back, the age is unknown, and it is due.
fn is_due(renewed: Option<SystemTime>) -> bool {
    let age = renewed.map(|at| pomona_clocks::wall().duration_since(at));
    !matches!(age, Some(Ok(age)) if age < CERTIFICATE_LIFE / 2)
}
