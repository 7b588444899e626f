//! Two nodes' transports in one process. The tests play the engines, and a mock plays the coordinator.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::protocol::kv_permit::KvPermit;
use pomona_common::{ClusterId, Pools, Request, RequestId};
use pomona_link::{Accepted, Authority, Endpoint, Role, TransferThrottle};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use super::*;
use crate::cluster::coordinators::SessionGuard;
use crate::kv::server::KvServer;
use crate::kv::sockets::KvSockets;
use crate::store::Store;
use crate::weights::WeightsServer;

const SOURCE: NodeId = NodeId::from_bits(1);
const TARGET: NodeId = NodeId::from_bits(2);
const OTHER: NodeId = NodeId::from_bits(3);
const TICKET: KvTicket = KvTicket { nonce: u128::MAX, source: SOURCE, target: TARGET };
/// More than the windows and buffers of all hops hold.
const KV_BYTES: usize = 6 << 20;
const TIMEOUT: Duration = Duration::from_secs(30);

fn request() -> KvRequest {
    KvRequest {
        request: RequestId::from_bits(9),
        source: SOURCE,
        model: "org/a".parse().unwrap(),
        weights: "digest".into(),
        salt: 77,
        pools: Pools::default(),
    }
}

fn loopback() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

async fn bounded<T>(work: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, work).await.expect("the transfer hangs")
}

async fn accept(endpoint: &Endpoint) -> Session {
    match endpoint.accept().await.unwrap().finish().await.unwrap() {
        Accepted::Session(session) => session,
        Accepted::Joining(_) | Accepted::Renewing(_) => panic!("no session"),
    }
}

struct Cluster {
    folder: tempfile::TempDir,
    authority: Arc<Authority>,
    coordinator: Arc<Endpoint>,
    /// The coordinator's end of the target's control session.
    control: Session,
    target: KvSockets,
    source: KvSockets,
    source_port: Arc<Endpoint>,
    kv_server: Arc<KvServer>,
    weights_server: Arc<WeightsServer>,
    tasks: JoinSet<()>,
    _held: (SessionGuard, watch::Sender<Arc<BTreeSet<NodeId>>>),
}

impl Cluster {
    async fn start(direct_dial_timeout: Duration) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let authority = Arc::new(Authority::open_or_create(folder.path(), ClusterId::from_bits(1)).unwrap());
        let port = |role| Arc::new(Endpoint::server(loopback(), authority.issue(role).unwrap()).unwrap());
        let (coordinator, source_port) = (port(Role::Coordinator(1)), port(Role::Node(SOURCE)));
        let (members, reader) = watch::channel(Arc::new(BTreeSet::from([SOURCE, TARGET, OTHER])));
        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());

        let (source, queues) = KvSockets::new(&folder.path().join("s"));
        let kv_server = Arc::new(KvServer::new(queues.serves, loopback()));
        let store = Store::open(folder.path().join("models"), &mut tasks, stop.clone());
        let pace = TransferThrottle::new(|| true);
        let weights_server = WeightsServer::new(source_port.clone(), store, pace, reader.clone());
        let weights_server = Arc::new(weights_server.with_kv(kv_server.clone()));
        tasks.spawn(weights_server.clone().run(stop.clone()));

        let (session, control) = connect(&authority, TARGET, &coordinator, Purpose::Control).await;
        let coordinators = Coordinators::new(&[], crate::cluster::removals::Removals::default());
        let mut guard = coordinators.began(&session).unwrap();
        guard.mark_accepted(&session);
        let credentials = Arc::new(Credentials::Authority {
            folder: folder.path().to_owned(),
            authority: authority.clone(),
        });
        let mut fetcher = KvFetcher::new(TARGET, credentials, coordinators, Neighbours::new(TARGET, reader));
        fetcher.direct_dial_timeout = direct_dial_timeout;
        let (target, queues) = KvSockets::new(&folder.path().join("t"));
        tasks.spawn(fetcher.run(queues.fetches, stop));
        Self {
            folder,
            authority,
            coordinator,
            control,
            target,
            source,
            source_port,
            kv_server,
            weights_server,
            tasks,
            _held: (guard, members),
        }
    }

    /// Starts a sequence whose engine connects, and answers the node's question with this verdict.
    async fn fetch(&mut self, verdict: &KvVerdict) -> (UnixStream, DropGuard) {
        let Some((EngineCommand::FetchKv { sequence: 5, socket }, guard)) = self.target.fetch(5, request())
        else {
            panic!("no command for the engine");
        };
        let mut engine = UnixStream::connect(socket).await.unwrap();
        engine.write_all(b"tokens").await.unwrap();
        let (mut send, mut receive) = bounded(self.control.accept()).await.unwrap();
        let asked = bounded(receive.next::<StreamRequest>()).await.unwrap();
        assert_eq!(asked, Some(StreamRequest::PermitKv(Box::new(request()))));
        send.send_bytes(&serde_json::to_vec(verdict).unwrap()).await.unwrap();
        send.finish();
        (engine, guard)
    }

    fn grant(&self, address: SocketAddr) -> KvVerdict {
        self.kv_server.add_permit(permit());
        KvVerdict::Granted { ticket: TICKET, address: Some(address) }
    }

    /// Starts a transfer at the source's own port. Returns the ends of the target's and the source's engine.
    async fn direct_transfer(&mut self) -> (UnixStream, UnixStream, DropGuard) {
        let verdict = self.grant(self.source_port.local_address().unwrap());
        let (target, guard) = self.fetch(&verdict).await;
        (target, self.source_engine().await, guard)
    }

    /// Connects as the source's engine, and reads what the target's has written.
    async fn source_engine(&mut self) -> UnixStream {
        let pending = bounded(self.source.serves.recv()).await.unwrap();
        let Some(EngineCommand::ServeKv { socket, model, weights, salt }) = self.source.serve(pending) else {
            panic!("no command for the engine");
        };
        assert_eq!((model.as_str(), weights.as_str(), salt), ("org/a", "digest", 77));
        let mut engine = UnixStream::connect(socket).await.unwrap();
        let mut asked = [0; 6];
        bounded(engine.read_exact(&mut asked)).await.unwrap();
        assert_eq!(&asked, b"tokens");
        engine
    }

    /// Lets the source dial the coordinator, which then relays one stream.
    async fn start_relay(&mut self) {
        let (session, source) = connect(&self.authority, SOURCE, &self.coordinator, Purpose::Give).await;
        let (server, coordinator) = (self.weights_server.clone(), self.coordinator.clone());
        self.tasks.spawn(async move { server.serve_through(&session).await });
        self.tasks.spawn(async move {
            let target = accept(&coordinator).await;
            let (to_target, from_target) = target.accept().await.unwrap();
            let (to_source, from_source) = source.open().await.unwrap();
            let _ = splice_kv((from_source, to_source), (from_target, to_target), &mut 0).await;
            target.ended().await;
        });
    }
}

fn permit() -> KvPermit {
    KvPermit { ticket: TICKET, request: request() }
}

/// Returns the node's end of a session, and the server's.
async fn connect(
    authority: &Authority,
    node: NodeId,
    server: &Endpoint,
    purpose: Purpose,
) -> (Session, Session) {
    let client = Endpoint::client(loopback(), authority.issue(Role::Node(node)).unwrap()).unwrap();
    let address = server.local_address().unwrap();
    let (dialled, accepted) = tokio::join!(client.dial(address, purpose), accept(server));
    (dialled.unwrap(), accepted)
}

/// Reads until the node closes or resets the socket.
async fn rest(engine: &mut UnixStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = bounded(engine.read_to_end(&mut bytes)).await;
    bytes
}

async fn assert_delivered(mut source: UnixStream, mut target: UnixStream) {
    let kv: Vec<u8> = (0..KV_BYTES).map(|at| (at % 251) as u8).collect();
    let serve = async {
        source.write_all(&kv).await.unwrap();
        drop(source);
    };
    let ((), received) = tokio::join!(bounded(serve), rest(&mut target));
    assert!(received == kv, "{} of {KV_BYTES} bytes arrived", received.len());
}

#[tokio::test]
async fn kv_goes_directly_and_leaves_no_socket() {
    let mut cluster = Cluster::start(TIMEOUT).await;
    let (target, source, _guard) = cluster.direct_transfer().await;
    assert_delivered(source, target).await;
    for sockets in ["s/run", "t/run"].map(|name| cluster.folder.path().join(name)) {
        assert_eq!(sockets.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(sockets.read_dir().unwrap().count(), 0);
    }
}

#[tokio::test]
async fn kv_is_relayed_when_the_source_is_not_reachable() {
    let mut cluster = Cluster::start(DIRECT_DIAL_TIMEOUT).await;
    cluster.start_relay().await;
    let silent = std::net::UdpSocket::bind(loopback()).unwrap();
    let verdict = cluster.grant(silent.local_addr().unwrap());
    let (target, _guard) = cluster.fetch(&verdict).await;
    assert_delivered(cluster.source_engine().await, target).await;
}

#[tokio::test]
async fn another_member_at_the_sources_address_is_not_asked_for_kv() {
    let mut cluster = Cluster::start(TIMEOUT).await;
    cluster.start_relay().await;
    let identity = cluster.authority.issue(Role::Node(OTHER)).unwrap();
    let other = Endpoint::server(loopback(), identity).unwrap();
    let verdict = cluster.grant(other.local_address().unwrap());
    cluster.tasks.spawn(async move {
        accept(&other).await.ended().await;
    });
    let (target, _guard) = cluster.fetch(&verdict).await;
    assert_delivered(cluster.source_engine().await, target).await;
}

#[tokio::test]
async fn a_refused_or_unannounced_kv_transfer_never_reaches_the_sources_engine() {
    let mut cluster = Cluster::start(TIMEOUT).await;
    let unannounced =
        KvVerdict::Granted { ticket: TICKET, address: cluster.source_port.local_address().ok() };
    for verdict in [KvVerdict::Refused("no".into()), unannounced] {
        let (mut target, _guard) = cluster.fetch(&verdict).await;
        assert!(rest(&mut target).await.is_empty(), "{verdict:?}");
        assert!(cluster.source.serves.try_recv().is_err(), "{verdict:?}");
    }
}

#[tokio::test]
async fn a_kv_source_that_dies_closes_the_targets_socket() {
    let mut cluster = Cluster::start(TIMEOUT).await;
    let (mut target, mut source, _guard) = cluster.direct_transfer().await;
    source.write_all(b"block").await.unwrap();
    let mut block = [0; 5];
    bounded(target.read_exact(&mut block)).await.unwrap();
    assert_eq!(&block, b"block");
    cluster.source_port.close().await;
    assert!(rest(&mut target).await.is_empty());
}

#[tokio::test]
async fn the_end_of_a_sequence_ends_its_kv_transfer() {
    let mut cluster = Cluster::start(TIMEOUT).await;
    let (mut target, mut source, guard) = cluster.direct_transfer().await;
    drop(guard);
    assert!(rest(&mut target).await.is_empty());
    assert!(rest(&mut source).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_kv_ticket_is_good_once_for_its_target_and_expires() {
    let server = KvServer::new(mpsc::channel(1).0, loopback());
    server.add_permit(permit());
    let guessed = KvTicket { nonce: 1, ..TICKET };
    assert_eq!(server.redeem(&guessed, Role::Node(TARGET)), None);
    assert_eq!(server.redeem(&TICKET, Role::Node(OTHER)), None);
    assert_eq!(server.redeem(&TICKET, Role::Node(TARGET)), Some(request()));
    assert_eq!(server.redeem(&TICKET, Role::Node(TARGET)), None);
    server.add_permit(permit());
    tokio::time::advance(Duration::from_secs(31)).await;
    assert_eq!(server.redeem(&TICKET, Role::Coordinator(1)), None);
}

#[tokio::test]
async fn a_stage_in_the_own_engine_needs_no_coordinator() {
    let mut cluster = Cluster::start(TIMEOUT).await;
    let mut shared = Request::new(request().model);
    shared.cache_salt = 77;
    assert!(cluster.target.fetch_stages(5, &shared, TARGET).is_none());
    shared.hints.stages = vec![SOURCE, TARGET];
    let Some((EngineCommand::FetchStages { sequence: 5, sockets }, guard)) =
        cluster.target.fetch_stages(5, &shared, TARGET)
    else {
        panic!("no command for the engine");
    };
    let target = UnixStream::connect(&sockets[1]).await.unwrap();
    let pending = bounded(cluster.target.serves.recv()).await.unwrap();
    let Some(EngineCommand::ServeKv { socket, salt: 77, .. }) = cluster.target.serve(pending) else {
        panic!("no command for the stage");
    };
    assert_delivered(UnixStream::connect(socket).await.unwrap(), target).await;

    // The end of the sequence removes the socket that was not used.
    drop(guard);
    bounded(async {
        while std::fs::exists(&sockets[0]).unwrap() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}
