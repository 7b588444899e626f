//! A node's control session: its reports come in, and changes of the replicated state go out. The node also
//! sends the requests and admin calls of its own endpoint through it.

mod admin_proxy;
mod facts;
mod requests;
pub(crate) mod sent_state;

use std::sync::Arc;
use std::time::{Duration, Instant};

use pomona_api::Suspension;
use pomona_common::protocol::control::{CoordinatorMessage, Hello, NodeMessage, Report};
use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, RemovedCoordinators};
use pomona_common::{KeyPrint, NodeId};
use pomona_decide::{ClusterState, Command};
use pomona_link::{
    Authority, CERTIFICATE_LIFE, FrameReceiver, FrameSender, LinkError, Role, Session, join, referral,
};
use pomona_raft::Replica;
use tokio::task::JoinSet;

use self::requests::Requests;
use self::sent_state::SentState;
use crate::coordinators::peers::Peers;
use crate::endpoint::backend::CoordinatorBackend;
use crate::membership::certificate::{certify, trust_again};
use crate::membership::epoch;
use crate::membership::unknown_node;
use crate::nodes::connected::Connected;
use crate::nodes::fetch_orders;
use crate::nodes::rented::private_copies;
use crate::nodes::sessions::refusal;
use crate::nodes::unpublished::remember_marks;

/// Time limit for a node's hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which nodes' certificates are checked.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Time in which calls may end after this coordinator's removal, such as the command that has removed it.
const REMOVAL_GRACE: Duration = Duration::from_secs(5);

/// The words with which a suspended coordinator ends a node's session.
pub(crate) fn refusal_while(suspension: Suspension) -> &'static str {
    match suspension {
        Suspension::Removed => "the coordinator was removed, and refuses all requests",
        Suspension::Duplicate => "the coordinator is a duplicate, and refuses all requests",
    }
}

/// Serves a node until its session ends.
pub(crate) async fn serve(
    session: Session,
    backend: &Arc<CoordinatorBackend>,
    authority: &Authority,
    peers: &Peers,
) {
    let Role::Node(id) = session.peer().role else {
        return;
    };
    let refused = || refusal(&backend.replica, id, session.peer().key);
    // A node that only measures the line, or checks its membership, sends no hello.
    let hello = tokio::select! {
        hello = tokio::time::timeout(HELLO_TIMEOUT, accept_hello(&session, &backend.replica, peers)) => match hello {
            Ok(Ok(hello)) => Ok(hello),
            Ok(Err(error)) => {
                follow_referral(&session, id, &backend.replica, peers);
                return tracing::debug!(node = %id, %error, "no hello");
            }
            Err(_) => return session.close("no hello"),
        },
        why = refused() => Err(why),
    };
    let outcome = match hello {
        Ok(hello) => tokio::select! {
            // Runs beside the conversation, so that a revoked node cannot stay by reading nothing.
            biased;
            why = refused() => Err(LinkError::refusal(why.to_owned())),
            () = async { backend.removal.known().await; tokio::time::sleep(REMOVAL_GRACE).await } => {
                Err(LinkError::Refused(refusal_while(Suspension::Removed).into()))
            }
            () = backend.duplicate_refusal.suspended() => {
                Err(LinkError::Refused(refusal_while(Suspension::Duplicate).into()))
            }
            outcome = exchange_messages(id, session.clone(), hello, backend, authority, peers) => outcome,
        },
        Err(why) => Err(LinkError::refusal(why.to_owned())),
    };
    follow_referral(&session, id, &backend.replica, peers);

    // Running answers still hold handles of the session, so it has to be closed.
    match &outcome {
        Err(LinkError::Revoked) => {
            session.close_with(pomona_link::CloseCode::Revoked, "join again with a new token")
        }
        Err(LinkError::Refused(why)) => session.close(why),
        _ => session.close("session ended"),
    }
    match outcome {
        Ok(()) => tracing::info!(node = %id, "node left"),
        Err(error) => tracing::info!(node = %id, %error, "node lost"),
    }
}

/// Dials the coordinators that a node follows instead of this one. Only their word ends this one's service.
fn follow_referral(session: &Session, node: NodeId, replica: &Replica, peers: &Peers) {
    if !replica.known().is_rented(node) {
        for (number, address) in referral::named_in(session) {
            peers.hint(number, address);
        }
    }
}

async fn exchange_messages(
    id: NodeId,
    session: Session,
    (hello, mut send, mut receive): (Hello, FrameSender, FrameReceiver),
    backend: &Arc<CoordinatorBackend>,
    authority: &Authority,
    peers: &Peers,
) -> Result<(), LinkError> {
    let replica = &backend.replica;
    unknown_node::check(replica, id, session.peer().standing).await?;
    let key = session.peer().key;
    let mut state = replica.state();
    if let Some(slept_ms) = hello.slept_ms {
        tracing::info!(node = %id, name = hello.name, seconds = slept_ms / 1000, "node woke");
    }
    let connected = Arc::new(Connected::new(session.clone(), hello));
    let _guard = backend.sessions.register(id, connected.clone())?;
    on_store_changed(backend, id, &connected);
    let version = env!("CARGO_PKG_VERSION").to_owned();
    send.send(&CoordinatorMessage::Welcome { version }).await?;
    let mut requests = JoinSet::new();
    if replica.known().is_rented(id) {
        let key = authority.store_key(id, key)?;
        send.send(&CoordinatorMessage::StoreKey(key)).await?;
        let sessions = backend.sessions.clone();
        requests.spawn(private_copies::delete(replica.clone(), sessions, connected.clone()));
    }
    tracing::info!(node = %id, name = connected.name, "node connected");
    let mut sent = SentState::new(epoch::of_backup(&backend.replica));
    let handler = Arc::new(Requests::new(id, backend.clone()));
    if replica.known().late.contains(&id) {
        requests.spawn(trust_again(replica.clone(), id));
    }
    let mut renewed: Option<Instant> = None;
    // Beside the node's other messages: asking a far leader takes longer than its reports may wait.
    let mut renewals = JoinSet::new();
    let mut checks = tokio::time::interval(CERTIFICATE_CHECK_INTERVAL);
    loop {
        let seen = state.borrow_and_update().clone();
        for message in unsent(&mut sent, &seen, id, &connected, backend, peers) {
            send.send(&message).await?;
        }
        tokio::select! {
            // In a loop of its own: streams change nothing that the node has to be sent.
            ended = serve_streams(&session, &handler, &mut requests) => return Err(ended),
            message = receive.next::<NodeMessage>() => match message? {
                Some(NodeMessage::Renew { public_key }) => {
                    if join::fingerprint_of(&public_key) != key {
                        return Err(LinkError::Refused("a renewed certificate must use the same key".into()));
                    }
                    if renewals.is_empty() {
                        renewals.spawn(approve_renewal(replica.clone(), id, key, public_key));
                    }
                }
                Some(NodeMessage::Evicted) => revoke_evicted(replica, id).await,
                Some(message) => on_message(backend, id, &connected, message),
                None => return Ok(()),
            },
            Some(approved) = renewals.join_next() => if let Ok(Some(public_key)) = approved {
                let certificate = certify(authority, &replica.known(), id, &public_key)?;
                renewed = Some(Instant::now());
                send.send(&CoordinatorMessage::Renewed { certificate }).await?;
            },
            // Without a majority, a node is served for no longer than its certificate is valid.
            _ = checks.tick() => {
                sent.repeat();
                let is_fresh = renewed.is_some_and(|at| at.elapsed() < CERTIFICATE_LIFE);
                if !is_fresh && !authority.vouches_for(&session) {
                    return Err(LinkError::Refused("its certificate has expired".into()));
                }
            }
            () = connected.give.notified() => send.send(&CoordinatorMessage::Give).await?,
            changed = state.changed() => if changed.is_err() {
                return Ok(());
            },
        }
    }
}

/// Returns the key to certify, once a majority confirms that the node is not revoked. Otherwise the node asks again.
async fn approve_renewal(
    replica: Replica,
    id: NodeId,
    key: KeyPrint,
    public_key: Vec<u8>,
) -> Option<Vec<u8>> {
    let current = replica.read().await;
    if current.is_ok_and(|state| state.nodes.contains_key(&id) && state.refuses(id, key).is_none()) {
        return Some(public_key);
    }
    tracing::warn!(node = %id, lasting = true, "failed to renew the certificate: no quorum, or the node is unknown or revoked");
    None
}

/// Messages with all that the node has not been sent yet.
fn unsent(
    sent: &mut SentState,
    state: &Arc<ClusterState>,
    id: NodeId,
    connected: &Connected,
    backend: &CoordinatorBackend,
    peers: &Peers,
) -> Vec<CoordinatorMessage> {
    sent.follow_epoch(state);
    // First, because the facts say which of the orders wait.
    let orders = fetch_orders::unsent(state, id, connected, &backend.sessions);
    // Before the instructions, so that a rented node's endpoint closes before it learns the catalogue.
    let facts = facts::for_node(state, id, sent, backend, peers);
    let mut updates = Vec::from_iter(sent.facts(facts));

    // The other coordinators know better than a removed one.
    if !state.has_removed_coordinator(backend.replica.number()) {
        let snapshot = connected.snapshot();
        if let Some(report) = &snapshot.report {
            sent.recall_to_plan(state, report.reached_generation);
        }
        if let Some(position) = snapshot.facts.keys_position {
            sent.repeat_ignored_keys(state, position);
        }
        let chip = snapshot.report.as_ref().map_or(&connected.chip, |report| &report.machine.chip);
        updates.extend(sent.updates(state, id, chip, pomona_clocks::wall_s()));
    }
    // After the catalogue, since a node ends the copies of models that it does not list.
    updates.extend(orders);
    updates
}

fn on_message(backend: &CoordinatorBackend, id: NodeId, connected: &Connected, message: NodeMessage) {
    match message {
        NodeMessage::Store(store) => {
            connected.snapshot_mut().set_store(*store);
            on_store_changed(backend, id, connected);
        }
        NodeMessage::Report(report) => on_report(backend, id, connected, *report),
        NodeMessage::Spent(batch) => connected.snapshot_mut().set_spent(batch),
        // Handled in `accept_hello` and `exchange_messages`.
        NodeMessage::Hello(_) | NodeMessage::AskQuorum | NodeMessage::Renew { .. } | NodeMessage::Evicted => {
        }
    }
}

fn on_store_changed(backend: &CoordinatorBackend, id: NodeId, connected: &Connected) {
    remember_marks(&backend.replica.known(), &backend.sessions, id, &connected.snapshot().store);
    backend.sessions.on_store_changed();
}

fn on_report(backend: &CoordinatorBackend, id: NodeId, connected: &Connected, mut report: Report) {
    let sessions = &backend.sessions;
    // Also here: the node may have become one of the team since its listing.
    remember_marks(&backend.replica.known(), sessions, id, &connected.snapshot().store);
    if !report.length_refusals.0.is_empty() {
        backend.learn_length_refusals(std::mem::take(&mut report.length_refusals), id);
    }

    if connected.snapshot().is_new(&report.readings) {
        sessions.collector.ingest(id, &mut report.readings);
    }
    if connected.set_report(id, report) {
        sessions.update_offer();
        sessions.changed.notify_one();
    }
}

/// Accepts a node's control stream and its hello.
///
/// A node that knows this coordinator as removed first asks for its quorum, on a stream of their own.
async fn accept_hello(
    session: &Session,
    replica: &Replica,
    peers: &Peers,
) -> Result<(Hello, FrameSender, FrameReceiver), LinkError> {
    let (mut send, mut receive) = session.accept().await?;
    let mut first = receive.expect(HELLO_TIMEOUT).await?;
    if first == NodeMessage::AskQuorum {
        let removed = RemovedCoordinators { epoch: replica.known().epoch, ..RemovedCoordinators::default() };
        let facts =
            CoordinatorFacts { removed, quorum: peers.quorum(replica), ..CoordinatorFacts::default() };
        send.send(&CoordinatorMessage::Facts(Box::new(facts))).await?;

        (send, receive) = session.accept().await?;
        first = receive.expect(HELLO_TIMEOUT).await?;
    }

    match first {
        NodeMessage::Hello(hello) => Ok((*hello, send, receive)),
        _ => Err(LinkError::Closed("no hello".into())),
    }
}

/// Revokes a node that reports that it has destroyed its data, if it was told to do so.
async fn revoke_evicted(replica: &Replica, node: NodeId) {
    let lease = replica.known().leases.of_nodes.get(&node).copied();
    if !lease.is_some_and(|lease| lease.evicting) {
        return;
    }
    let now_s = replica.known().leases.departure_s(node, pomona_clocks::wall_s());
    let revoked = replica.write(Command::RevokeNode { node, now_s }).await;
    match revoked {
        Ok(_) => tracing::info!(%node, "the rented node has left"),
        // The node is revoked when its lease ends.
        Err(error) => {
            tracing::warn!(%node, %error, "failed to revoke a departed node; it is revoked when its lease ends")
        }
    }
}

/// Serves the streams that a node opens until its session ends. Cancel-safe.
async fn serve_streams(session: &Session, handler: &Arc<Requests>, requests: &mut JoinSet<()>) -> LinkError {
    loop {
        tokio::select! {
            stream = session.accept() => match stream {
                Ok((send, receive)) => {
                    requests.spawn(handler.clone().serve(send, receive));
                }
                Err(error) => return error,
            },
            _ = requests.join_next(), if !requests.is_empty() => {}
        }
    }
}
