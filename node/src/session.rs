//! The node's sessions with its coordinators. This file runs one, from the dial to the end; its modules keep one open with
//! each coordinator, serve the streams that these open, and save their instructions.

mod paths;
pub(crate) mod reconnect;
mod removed;
pub(crate) mod requests;
pub(crate) mod saved_instructions;
pub(crate) mod store_requests;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use pomona_common::model_versions::ModelVersions;
use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use pomona_common::protocol::coordinator_facts::CoordinatorFacts;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::{KnobSet, ModelName, ModelRecord, NodeId, StoreKey};
use pomona_keys::KeyCache;
use pomona_link::{
    CERTIFICATE_LIFE, CloseCode, Dialler, FrameReceiver, FrameSender, Identity, LinkError, Purpose, Session,
    renew,
};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::requests::Requests;
use self::saved_instructions::SavedInstructions;
use crate::blocking::{BackgroundWrites, in_place};
use crate::cluster::coordinators::{Coordinators, SessionGuard};
use crate::cluster::credentials::Credentials;
use crate::cluster::instructions::Instructed;
use crate::cluster::keys::Keys;
use crate::machine::reporter::{Reported, Reporter};
use crate::membership::lease::Lease;
use crate::store::vault::Vault;
use crate::store::{Store, Versions};
use crate::supervisor::Supervisor;
use crate::weights::FetchOrder;
use crate::weights::fetcher::Fetcher;
use crate::weights::pusher::WeightsPusher;

/// Interval between checks whether the certificate is due for renewal.
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_mins(1);
/// Interval between checks of the free disk space, and the smallest change that is reported.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(10);
const MIN_DISK_CHANGE_BYTES: u64 = 256 * 1024 * 1024;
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
    /// See [`NodeFacts::plain_http_port`].
    pub(crate) plain_http_port: Option<u16>,
    /// The knobs of its configuration.
    pub(crate) configured: KnobSet,
    pub(crate) reporter: Reporter,
    pub(crate) lease: Lease,
    pub(crate) vault: Arc<Vault>,
    pub(crate) instructed: Instructed,
    pub(crate) saved: SavedInstructions,
    pub(crate) keys: Keys,
    pub(crate) dialler: Dialler,
    /// Cancelling this token erases the disk cache.
    pub(crate) revocation: tokio_util::sync::CancellationToken,
}

/// The stream of a session that carries instructions and reports.
struct ControlStream {
    /// The store's models; the list that was sent last is marked as seen.
    models: watch::Receiver<Arc<Vec<ModelRecord>>>,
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
        let mut control = self.send_hello(&session).await?;
        let CoordinatorMessage::Welcome { version } = control.receive.expect(WELCOME_TIMEOUT).await? else {
            return Err(LinkError::Closed("no welcome".into()));
        };
        coordinators.answered(address, &session);
        live.mark_accepted(&session);
        if let Some(facts) = rebuttal {
            coordinators.return_to(session.peer().role, facts);
        }
        self.send_initial_state(&mut control.send, coordinators).await?;
        tracing::info!(%address, coordinator = %session.peer().role, version, "session with coordinator");
        self.serve((&session, &mut live), &mut control, &identity, renewed, coordinators).await
    }

    /// Opens the control stream and introduces this node with its models.
    async fn send_hello(&self, session: &Session) -> Result<ControlStream, LinkError> {
        let (mut send, receive) = session.open().await?;
        let mut models = self.store.models();
        let hello = NodeMessage::Hello {
            name: self.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            instance: self.instance,
            models: models.borrow_and_update().to_vec(),
        };
        send.send(&hello).await?;
        Ok(ControlStream { models, receive, send })
    }

    /// Sends the facts that a coordinator needs once per session.
    async fn send_initial_state(
        &self,
        send: &mut FrameSender,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        send.send(&NodeMessage::Serves { port: self.weights_port }).await?;
        let configured = Box::new(self.configured.clone());
        send.send(&NodeMessage::Configured(configured)).await?;
        if let Some(slept_ms) = coordinators.slept_ms() {
            send.send(&NodeMessage::Woke { slept_ms }).await?;
        }
        Ok(())
    }

    /// Handles the coordinator's messages and streams, and keeps it up to date, until the session ends.
    #[expect(clippy::too_many_lines, reason = "one branch for each event")]
    async fn serve(
        &self,
        (session, live): (&Session, &mut SessionGuard),
        control: &mut ControlStream,
        identity: &Identity,
        mut renewed: Option<SystemTime>,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        let ControlStream { models, receive, send } = control;
        let mut streams = JoinSet::new();
        let mut reports = self.reporter.latest();
        let mut renewals = tokio::time::interval(RENEWAL_POLL_INTERVAL);
        let mut disk_polls = pomona_clocks::ticks(DISK_POLL_INTERVAL);
        let mut spending = pomona_clocks::ticks(USAGE_REPORT_INTERVAL);
        let mut sent_free_bytes = None;
        let (mut sent_batch, mut confirmed_keys) = (None, None);
        let mut key_saves = self.keys.save_error();
        let mut sent_versions = Versions::new();
        let mut epoch = 0;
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
                // The first tick comes at once here as well.
                _ = disk_polls.tick() => if let Some(disk_update) = self.disk_update(&mut sent_free_bytes) {
                    send.send(&disk_update).await?;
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
                        self.on_message(session, &mut epoch, message, coordinators).await;
                        // At once, because an operator's command waits for this confirmation.
                        let position = self.keys.read(KeyCache::position);
                        if is_of_keys && confirmed_keys.replace(position) != Some(position) {
                            self.send_facts(send, coordinators).await?;
                        }
                    }
                    None => return Err(LinkError::Closed("coordinator left".into())),
                },
                Ok(()) = key_saves.changed() => self.send_facts(send, coordinators).await?,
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
                changed = models.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let models = models.borrow_and_update().to_vec();
                    // First, so that no plan has a model before its mark.
                    self.send_facts(send, coordinators).await?;
                    send.send(&NodeMessage::Store { models }).await?;
                    self.send_versions(send, &mut sent_versions, coordinators).await?;
                }
                changed = reports.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    // With each report, since the set also changes when another coordinator's session ends.
                    self.fetcher.pause(coordinators.paused_copies());
                    let reported = reports.borrow_and_update().clone();
                    self.send_versions(send, &mut sent_versions, coordinators).await?;
                    self.send_report(send, &reported, coordinators).await?;
                }
            }
        }
        // The store and the reporter end only with the node, and may do so before `keep_sessions` has noticed.
        close_as_stopped(session);
        Ok(())
    }

    async fn send_report(
        &self,
        send: &mut FrameSender,
        reported: &Reported,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        // No event tells of an unmounted volume.
        self.vault.reattach();
        let declines = *self.requests.ingress.share.declines().borrow();

        // First, because the planner acts on a session's first report.
        send.send(&NodeMessage::Declines(declines)).await?;
        send.send(&NodeMessage::Capacity(Box::new(self.supervisor.capacity()))).await?;
        send.send(&NodeMessage::ModelSpeeds(self.supervisor.model_speeds())).await?;
        send.send(&NodeMessage::Facts(Box::new(self.facts(reported, coordinators)))).await?;
        let mut report = (*reported.report).clone();
        // The report may be from before a sleep, and coordinators go by its clock.
        report.wall_ms = pomona_clocks::wall_ms();
        send.send(&NodeMessage::Report(Box::new(report))).await?;
        if !reported.progress.is_empty() {
            send.send(&NodeMessage::Progress(reported.progress.clone())).await?;
        }
        if !reported.length_refusals.0.is_empty() {
            send.send(&NodeMessage::LengthRefusals(reported.length_refusals.clone())).await?;
        }
        if !reported.kill_causes.is_empty() {
            send.send(&NodeMessage::KillCauses(reported.kill_causes.clone())).await?;
        }
        send.send(&NodeMessage::GateCounters(Box::new(reported.gate_counters.clone()))).await?;
        send.send(&NodeMessage::Speeds(reported.speeds)).await?;
        Ok(())
    }

    async fn send_facts(&self, send: &mut FrameSender, coordinators: &Coordinators) -> Result<(), LinkError> {
        let reported = self.reporter.latest().borrow().clone();
        send.send(&NodeMessage::Facts(Box::new(self.facts(&reported, coordinators)))).await
    }

    fn facts(&self, reported: &Reported, coordinators: &Coordinators) -> NodeFacts {
        let mut facts = self.supervisor.view().borrow().facts();
        facts.request_outcomes.clone_from(&reported.request_outcomes);
        facts.copy_epoch = coordinators.copy_epoch();
        self.keys.add_facts(&mut facts);
        facts.hub_models = self.store.hub_models();
        facts.unpublished = self.store.unpublished().own();
        facts.bases = self.store.bases();
        facts.unreadable = self.store.unreadable();
        facts.plain_http_port = self.plain_http_port;
        facts.applies_adapters = true;
        facts.has_closed_port = self.has_closed_port;
        facts.fingerprints = self.store.fingerprints();
        facts.has_battery = self.supervisor.battery();
        facts.without_room_to_wake = self.supervisor.without_room_to_wake();
        facts.folder_problem = self.store.folder_problem();
        self.fetcher.add_facts(&mut facts);
        facts
    }

    /// Sends the versions of the models that have changed since `sent`.
    async fn send_versions(
        &self,
        send: &mut FrameSender,
        sent: &mut Versions,
        coordinators: &Coordinators,
    ) -> Result<(), LinkError> {
        let mut now = Versions::clone(&self.store.versions().borrow());
        for (record, outcome) in self.supervisor.view().borrow().test_loads.values() {
            let versions = now.get_mut(&record.name);
            let is_tested = |versions: &&mut ModelVersions| {
                versions.next.as_ref().is_some_and(|next| next.record == *record)
            };
            if let Some(versions) = versions.filter(is_tested) {
                versions.test_load = Some(outcome.clone());
            }
        }
        // First, so that no update is ordered before its mark is known.
        if now != *sent {
            self.send_facts(send, coordinators).await?;
        }
        let models: BTreeSet<&ModelName> = now.keys().chain(sent.keys()).collect();
        for model in models.into_iter().filter(|model| now.get(*model) != sent.get(*model)) {
            let versions = now.get(model).cloned().unwrap_or_default();
            send.send(&NodeMessage::Versions(model.clone(), Box::new(versions))).await?;
        }
        *sent = now;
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

    /// Free space for models, if it differs enough from the value that was sent last.
    fn disk_update(&self, sent_free_bytes: &mut Option<u64>) -> Option<NodeMessage> {
        // Partial downloads count as free space, because the planner reserves the full model size.
        let disk = self.store.space()?;
        // An encrypted volume reports its size limit, but it grows on the disk beneath.
        let beneath = self.vault.disk().and_then(pomona_probe::disk_free);
        let free_bytes =
            beneath.map_or(disk.free_bytes, |beneath| disk.free_bytes.min(beneath)) + disk.partial_bytes;
        if sent_free_bytes.is_some_and(|sent| sent.abs_diff(free_bytes) < MIN_DISK_CHANGE_BYTES) {
            return None;
        }
        *sent_free_bytes = Some(free_bytes);
        Some(NodeMessage::Room { free_bytes })
    }

    /// Mounts the store's volume in the background.
    fn open_vault(&self, key: StoreKey) {
        self.lease.note_rented();
        self.fetcher.note_rented();
        if self.vault.begin() {
            let vault = self.vault.clone();
            // Not awaited: users of the store check the vault's state, and a shutdown waits before it unmounts.
            drop(tokio::task::spawn_blocking(move || vault.open(&key)));
        }
    }

    fn follow_catalogue(&self, catalogue: Arc<Vec<ModelRecord>>) {
        self.fetcher.set_catalogue(&catalogue);
        self.instructed.set_catalogue(catalogue);
    }

    fn on_facts(&self, session: &Session, facts: CoordinatorFacts, coordinators: &Coordinators) {
        self.keys.learn_facts(&facts);
        if let Some(number) = session.peer().role.coordinator() {
            self.store.unpublished().learn(number, facts.unpublished.clone());
        }
        if let Some(timed) = &facts.timed {
            self.instructed.set_timed(timed.clone());
        }
        coordinators.learn_facts(session.peer().role, facts);
        self.fetcher.pause(coordinators.paused_copies());
    }

    async fn on_message(
        &self,
        session: &Session,
        epoch: &mut u64,
        message: CoordinatorMessage,
        coordinators: &Coordinators,
    ) {
        match message {
            // Handled where they are expected.
            CoordinatorMessage::Welcome { .. } | CoordinatorMessage::Renewed { .. } => {}
            CoordinatorMessage::Coordinators(list) => {
                coordinators.learn_cluster(&list);
                self.keys.learn_coordinators(&list);
                let credentials = self.credentials.clone();
                self.address_writes.submit(move || {
                    if let Err(error) = credentials.keep_coordinators(&list) {
                        tracing::error!(%error, "failed to save the coordinators' addresses: check the disk");
                    }
                });
            }
            CoordinatorMessage::Catalogue { applied, models } => {
                coordinators.learn_catalogue(session.peer().role, applied, models);
                self.follow_catalogue(coordinators.catalogue());
            }
            CoordinatorMessage::Contexts(contexts) => {
                coordinators.learn_contexts(session.peer().role, contexts)
            }
            CoordinatorMessage::Facts(facts) => self.on_facts(session, *facts, coordinators),
            CoordinatorMessage::Members(members) => {
                self.members.send_replace(Arc::new(members.into_iter().collect()));
            }
            CoordinatorMessage::Fetch { record, sources } => {
                self.fetcher.submit(FetchOrder { record, nodes: sources, coordinators: Vec::new() })
            }
            CoordinatorMessage::Through(record) => self.fetcher.submit(FetchOrder {
                record,
                nodes: Vec::new(),
                coordinators: vec![session.remote_address()],
            }),
            CoordinatorMessage::StoreKey(key) => self.open_vault(key),
            CoordinatorMessage::Give => self.pusher.push_through(session.remote_address()),
            CoordinatorMessage::Lease { applied, ends_s } => self.lease.learn(applied, ends_s),
            CoordinatorMessage::Evict => self.lease.end(),
            CoordinatorMessage::Shedding { applied, shedding } => {
                self.instructed.shed_work(applied, shedding)
            }
            CoordinatorMessage::Draining { applied, is_draining } => {
                self.instructed.set_draining(applied, is_draining);
            }
            CoordinatorMessage::Comfort { applied, watts } => self.instructed.set_comfort(applied, watts),
            CoordinatorMessage::Kept { applied, models } => self.instructed.set_kept(applied, models),
            CoordinatorMessage::Epoch { .. }
            | CoordinatorMessage::Knobs(_)
            | CoordinatorMessage::Fallbacks(_)
            | CoordinatorMessage::Slos(_)
            | CoordinatorMessage::Sampling(_)
            | CoordinatorMessage::Truncation(_)
            | CoordinatorMessage::Aliases(_) => learn_settings(&self.instructed, epoch, message),
            CoordinatorMessage::LengthRefusals(refusals) => self.reporter.relay(refusals),
            CoordinatorMessage::Keys { .. }
            | CoordinatorMessage::Key { .. }
            | CoordinatorMessage::Spent { .. } => self.keys.learn(message),
            CoordinatorMessage::KeysRequired(is_required) => {
                if let Some(number) = session.peer().role.coordinator() {
                    self.keys.learn_requirement(number, is_required);
                }
            }
            CoordinatorMessage::Target(target) => {
                self.saved.learn_target(&target);
                self.supervisor.follow(target).await;
            }
        }
    }
}

fn save_certificate(credentials: &Credentials, certificate: String) {
    if let Err(error) = credentials.renewed(certificate) {
        tracing::error!(%error, "failed to save the renewed certificate: check the disk");
    }
}

/// Applies a set, under the `epoch` that its session announced last.
fn learn_settings(instructed: &Instructed, epoch: &mut u64, message: CoordinatorMessage) {
    match message {
        CoordinatorMessage::Epoch { epoch: begun, sets } => {
            *epoch = begun;
            instructed.begin_epoch(begun, &sets);
        }
        CoordinatorMessage::Knobs(set) => instructed.agree(*epoch, |agreed| &mut agreed.knobs, *set),
        CoordinatorMessage::Fallbacks(set) => instructed.agree(*epoch, |agreed| &mut agreed.fallbacks, *set),
        CoordinatorMessage::Slos(set) => instructed.agree(*epoch, |agreed| &mut agreed.slos, *set),
        CoordinatorMessage::Sampling(set) => instructed.agree(*epoch, |agreed| &mut agreed.sampling, *set),
        CoordinatorMessage::Truncation(set) => {
            instructed.agree(*epoch, |agreed| &mut agreed.truncation, *set)
        }
        CoordinatorMessage::Aliases(set) => instructed.agree(*epoch, |agreed| &mut agreed.aliases, *set),
        _ => {}
    }
}

/// Whether a certificate of 24 hours is due for renewal: at half its life, by the wall clock, which includes sleep. If
/// the clock was set back, the age is unknown, and it is due.
fn is_due(renewed: Option<SystemTime>) -> bool {
    let age = renewed.map(|at| pomona_clocks::wall().duration_since(at));
    !matches!(age, Some(Ok(age)) if age < CERTIFICATE_LIFE / 2)
}
