//! A node's control session: its reports come in, and changes of the replicated state go out. The node also
//! sends the requests and admin calls of its own endpoint through it.

mod admin_proxy;
mod requests;
pub(crate) mod sent_state;

use std::sync::Arc;
use std::time::{Duration, Instant};

use pomona_api::{Backend, Suspension};
use pomona_common::protocol::control::{CoordinatorMessage, NodeMessage};
use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, RemovedCoordinators};
use pomona_common::{Audience, KeyPrint, NodeId};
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
use crate::nodes::connected::{Connected, Hello};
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
    let connected = Arc::new(Connected::new(session.clone(), hello));
    let _guard = backend.sessions.register(id, connected.clone())?;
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
                sent.repeat_shedding();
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
    let number = backend.replica.number();
    let is_member = !state.has_removed_coordinator(number);
    let needs_keys = is_member && backend.access().is_required();
    // First, so that a rented node's endpoint closes before it learns the catalogue.
    let mut updates = Vec::from_iter(sent.keys_required(state, id, needs_keys));
    let report = connected.snapshot().report.clone().filter(|_| is_member);
    if let Some(report) = &report {
        sent.recall_to_plan(state, report.reached_generation);
    }
    if let Some(position) = connected.snapshot().facts.keys_position {
        sent.repeat_ignored_keys(state, position);
    }
    updates.extend(sent.updates(state, id, number));
    updates.extend(report.and_then(|report| sent.comfort(state, id, &report.machine.chip)));
    updates.extend(sent.contexts(state, id, &backend.sessions));
    updates.extend(sent.length_refusals(state, id, backend.length_refusals()));
    updates.extend(fetch_orders::unsent(state, id, connected, &backend.sessions));
    // After the orders, because the facts say which of them wait.
    updates.extend(sent.facts(state, id, backend, peers));
    updates
}

fn on_message(backend: &CoordinatorBackend, id: NodeId, connected: &Connected, message: NodeMessage) {
    let sessions = &backend.sessions;
    match message {
        NodeMessage::Hello { models, .. } | NodeMessage::Store { models } => {
            connected.set_stored(models);
            sessions.update_offer();
            sessions.changed.notify_one();
        }
        NodeMessage::Versions(model, versions) => {
            connected.snapshot_mut().set_versions(model, *versions);
            sessions.changed.notify_one();
        }
        // Handled in `exchange_messages`.
        NodeMessage::Renew { .. } | NodeMessage::Evicted => {}
        NodeMessage::Woke { slept_ms } => {
            tracing::info!(node = %id, name = connected.name, seconds = slept_ms / 1000, "node woke");
            connected.snapshot_mut().slept_ms = Some(slept_ms);
        }
        NodeMessage::Serves { port } => {
            connected.snapshot_mut().weights_port = (port > 0).then_some(port);
            sessions.changed.notify_one();
        }
        NodeMessage::Room { free_bytes } => {
            connected.snapshot_mut().disk_free = Some(free_bytes);
            sessions.changed.notify_one();
        }
        NodeMessage::GateCounters(gate_counters) => {
            connected.snapshot_mut().set_gate_counters(*gate_counters)
        }
        NodeMessage::Capacity(capacity) => {
            let has_other_contexts = connected.snapshot_mut().set_capacity(*capacity);
            if has_other_contexts {
                sessions.update_offer();
            }
        }
        NodeMessage::EngineProtocol(_) => {}
        NodeMessage::Declines(declines) => {
            let audience = Audience::of(id, declines);
            let before = std::mem::replace(&mut connected.snapshot_mut().audience, audience);
            if before != audience {
                sessions.update_offer();
            }
        }
        NodeMessage::Speeds(speeds) => connected.snapshot_mut().speeds = Some(speeds),
        NodeMessage::ModelSpeeds(speeds) => connected.snapshot_mut().set_model_speeds(speeds),
        NodeMessage::Facts(facts) => {
            connected.set_facts(*facts);
            let facts = connected.snapshot().facts.clone();
            remember_marks(&backend.replica.known(), sessions, id, &facts);
        }
        NodeMessage::Progress(progress) => connected.snapshot_mut().set_progress(progress),
        NodeMessage::KillCauses(causes) => connected.snapshot_mut().set_kill_causes(causes),
        NodeMessage::Configured(knobs) => connected.snapshot_mut().configured = Some(*knobs),
        NodeMessage::Spent(batch) => connected.snapshot_mut().set_spent(batch),
        NodeMessage::LengthRefusals(refusals) => backend.learn_length_refusals(refusals, id),
        NodeMessage::Report(mut report) => {
            sessions.collector.ingest(id, &mut report);
            let has_news = connected.set_report(*report);
            if has_news {
                sessions.update_offer();
                sessions.changed.notify_one();
            }
        }
    }
}

/// Accepts a node's control stream and its hello.
///
/// A node that knows this coordinator as removed first asks for its quorum, with facts on a stream of their own.
async fn accept_hello(
    session: &Session,
    replica: &Replica,
    peers: &Peers,
) -> Result<(Hello, FrameSender, FrameReceiver), LinkError> {
    let (mut send, mut receive) = session.accept().await?;
    let mut first = receive.expect(HELLO_TIMEOUT).await?;
    if matches!(first, NodeMessage::Facts(_)) {
        let removed = RemovedCoordinators { epoch: replica.known().epoch, ..RemovedCoordinators::default() };
        let facts =
            CoordinatorFacts { removed, quorum: peers.quorum(replica), ..CoordinatorFacts::default() };
        send.send(&CoordinatorMessage::Facts(Box::new(facts))).await?;

        (send, receive) = session.accept().await?;
        first = receive.expect(HELLO_TIMEOUT).await?;
    }

    match first {
        NodeMessage::Hello { name, version, instance, models } => {
            let hello = Hello { name, version, instance, models };
            Ok((hello, send, receive))
        }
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
