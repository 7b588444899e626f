//! Copies, repair and deletion over real sessions. The tests play the nodes, and start each of the leader's rounds.

use std::assert_matches;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_common::policy::spending::IngressId;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{BatchOwner, ClusterId, FileId, KeyPrint, MachineRole, NodeId, TokenId, TokenVerifier};
use pomona_decide::{Admits, BatchCommand, Command, NewFile, Reply, TokenRecord};
use pomona_link::blobs::{self, BlobClient, BlobFolder};
use pomona_link::{Purpose, Role};
use tokio::task::JoinSet;

use super::upkeep::Upkeep;
use super::*;
use crate::coordinators::raft_link;
use crate::nodes::sessions::Registered;
use crate::test_port::Port;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Coordinator 1, which leads alone.
struct Cluster {
    port: Port,
    sessions: Arc<Sessions>,
    peers: Peers,
    blobs: Blobs,
}

/// A node is connected while this lives.
struct Online<'a> {
    _registered: Registered<'a>,
    _server: JoinSet<()>,
}

impl Cluster {
    /// Nodes are numbered from 1.
    async fn start(nodes: &[(&str, MachineRole)]) -> Self {
        let (port, sessions) = (Port::open(), Arc::new(Sessions::default()));
        let (peers, replica) = port.start_replica().await;
        replica.found().await.unwrap();
        assert!(replica.wait_for_leader(TIMEOUT).await);
        let blobs = Blobs::new(replica, peers.clone(), sessions.clone());
        let this = Self { port, sessions, peers, blobs };
        this.write(Command::Found(ClusterId::from_bits(1))).await;
        let announce = Command::AnnounceCoordinator {
            number: 1,
            name: "studio".into(),
            laptop: false,
            address: ([127, 0, 0, 1], 1).into(),
        };
        this.write(announce).await;
        for (number, (name, role)) in (1..).zip(nodes) {
            this.admit(number, name, *role).await;
        }
        this
    }

    async fn admit(&self, number: u8, name: &str, role: MachineRole) {
        let id = TokenId::from_bits(number.into());
        let token = TokenRecord {
            verifier: TokenVerifier([number; 32]),
            admits: Admits::Node(role),
            name: name.into(),
            expires_s: 60,
            used_by: None,
        };
        self.write(Command::MakeToken { id, token, now_s: 0 }).await;
        let consume = Command::ConsumeToken {
            token: id,
            node: NodeId::from_bits(number.into()),
            name: name.into(),
            key: KeyPrint([number; 32]),
            approved: true,
            now_s: 0,
        };
        self.write(consume).await;
    }

    async fn write(&self, command: Command) {
        assert_eq!(self.blobs.replica.write(command).await.unwrap(), Reply::Done);
    }

    /// Number 0 is the coordinator.
    fn folder(&self, number: u8) -> PathBuf {
        self.port.folder.path().join(match number {
            0 => "blobs".to_owned(),
            _ => format!("node-{number}"),
        })
    }

    /// Files of the coordinator and of nodes 1 and 2, temporary ones included.
    fn files(&self) -> [usize; 3] {
        [0, 1, 2].map(|number| fs::read_dir(self.folder(number)).map_or(0, Iterator::count))
    }

    async fn connect(&self, number: u8, disk_free: fn(&Path) -> Option<u64>) -> Online<'_> {
        let id = NodeId::from_bits(number.into());
        let (session, connected) = self.port.control(id).await;
        let folder = BlobFolder::open(&self.folder(number), disk_free).unwrap();
        let mut server = JoinSet::new();
        server.spawn(async move {
            while let Ok((send, mut receive)) = session.accept().await {
                if let Ok(StreamRequest::Blob(request)) = receive.expect::<StreamRequest>(TIMEOUT).await {
                    let _ = blobs::serve(&folder, *request, (send, receive)).await;
                }
            }
        });
        Online { _registered: self.sessions.register(id, connected).unwrap(), _server: server }
    }

    async fn commit(&self, content: &[u8]) -> Result<Committed, BlobError> {
        let mut writer = self.blobs.create()?;
        writer.append(content).await?;
        self.blobs.commit(writer).await
    }

    async fn add_file(&self, id: u128, committed: Committed) -> BlobRef {
        let file = NewFile {
            id: FileId::from_bits(id),
            owner: BatchOwner::Keyless(IngressId::Coordinator(1)),
            name: "input.jsonl".into(),
            blob: committed.blob(),
            expires_after_s: None,
            now_s: 0,
        };
        self.write(BatchCommand::AddFile(file).into()).await;
        committed.blob()
    }

    async fn round(&self) {
        Upkeep::default().round(&self.blobs).await.unwrap();
    }

    fn lose_copy(&self, number: u8, blob: BlobRef) {
        fs::remove_file(self.folder(number).join(blob.digest.to_string())).unwrap();
    }
}

/// Longer than a stream's window, and no multiple of a chunk.
fn large_content() -> Vec<u8> {
    (0..1_500_001_u32).map(|index| (index % 251) as u8).collect()
}

fn read(mut file: File) -> Vec<u8> {
    let mut content = Vec::new();
    file.read_to_end(&mut content).unwrap();
    content
}

#[tokio::test]
async fn a_blob_has_one_copy_until_a_second_machine_can_take_it() {
    let cluster = Cluster::start(&[]).await;
    let copies = |blob: BlobRef| {
        let status = cluster.blobs.copies(&[blob]);
        (status.machines, status.has_other_machine)
    };
    let first = cluster.add_file(1, cluster.commit(b"alone").await.unwrap()).await;
    assert_eq!(copies(first), (Some(1), false));
    cluster.admit(1, "mini", MachineRole::Rack).await;
    cluster.admit(2, "studio", MachineRole::Rack).await;

    let _full = cluster.connect(1, |_| Some(0)).await;
    let pending = cluster.commit(b"upload").await.unwrap();
    cluster.round().await;
    let second = cluster.add_file(2, pending).await;
    assert_eq!((copies(second), cluster.files()), ((Some(1), true), [2, 0, 0]));

    let second_machine = cluster.connect(2, |_| None).await;
    let mut upkeep = Upkeep::default();
    assert!(!upkeep.round(&cluster.blobs).await.unwrap());
    upkeep.round(&cluster.blobs).await.unwrap();
    assert_eq!(cluster.files(), [2, 0, 2]);
    drop(second_machine);
    upkeep.round(&cluster.blobs).await.unwrap();
    assert_eq!([first, second].map(copies), [(Some(2), true); 2]);
    cluster.blobs.replica.stop().await;
}

#[tokio::test]
async fn a_blob_opens_while_any_holder_has_it_intact() {
    let cluster = Cluster::start(&[("mini", MachineRole::Rack)]).await;
    let (mini, content) = (cluster.connect(1, |_| None).await, large_content());
    let committed = cluster.commit(&content).await.unwrap();
    let blob = cluster.add_file(1, committed).await;
    assert_eq!(cluster.files(), [1, 1, 0]);

    cluster.lose_copy(0, blob);
    assert!(read(cluster.blobs.open(&blob).await.unwrap()) == content);
    cluster.lose_copy(0, blob);
    cluster.round().await;
    assert_eq!(cluster.files(), [1, 1, 0]);

    // The node has verified its copy already, so it sends the damage.
    cluster.lose_copy(0, blob);
    fs::write(cluster.folder(1).join(blob.digest.to_string()), vec![0; content.len()]).unwrap();
    let damaged = cluster.blobs.open(&blob).await.unwrap_err().to_string();
    assert!(damaged.contains("mini: the data arrived damaged"), "{damaged}");
    drop(mini);
    let away = cluster.blobs.open(&blob).await.unwrap_err().to_string();
    assert!(away.contains("mini: it is not connected"), "{away}");
    let _restarted = cluster.connect(1, |_| None).await;
    let lost = cluster.blobs.open(&blob).await;
    assert_matches!(lost, Err(BlobError::Lost));
    assert_eq!(cluster.files(), [0, 0, 0]);
    cluster.blobs.replica.stop().await;
}

#[tokio::test]
async fn a_blob_is_deleted_everywhere_unless_a_proposal_is_on_its_way() {
    let cluster = Cluster::start(&[("mini", MachineRole::Rack)]).await;
    let _mini = cluster.connect(1, |_| None).await;
    let delete = |id| cluster.write(BatchCommand::DeleteFile(FileId::from_bits(id)).into());
    let first = cluster.commit(b"same").await.unwrap();
    cluster.add_file(1, first).await;
    let second = cluster.commit(b"same").await.unwrap();
    delete(1).await;
    cluster.round().await;
    assert_eq!(cluster.files(), [1, 1, 0], "before the proposal");
    cluster.add_file(2, second).await;
    cluster.round().await;
    assert_eq!(cluster.files(), [1, 1, 0], "named by the state");
    delete(2).await;
    cluster.round().await;
    assert_eq!(cluster.files(), [0, 0, 0]);
    cluster.blobs.replica.stop().await;
}

#[tokio::test]
async fn coordinators_exchange_blobs_on_their_raft_session() {
    let cluster = Cluster::start(&[]).await;
    let (dialled, accepted) = cluster.port.connect(Role::Coordinator(2), Purpose::Raft).await;
    let (peers, replica) = (cluster.peers.clone(), cluster.blobs.replica.clone());
    let mut server = JoinSet::new();
    server.spawn(async move { raft_link::serve(&accepted, &replica, peers.served()).await });
    let client = BlobClient::new(dialled);
    let content = large_content();
    let committed = cluster.commit(&content).await.unwrap();
    let blob = committed.blob();
    assert_eq!(client.pinned().await.unwrap(), [blob]);

    let other = BlobFolder::open(&cluster.folder(1), |_| None).unwrap();
    let fetched = client.get(blob, &other).await.unwrap();
    client.delete(client.list().await.unwrap()).await.unwrap();
    assert_eq!(cluster.files(), [0, 1, 0]);
    let wrong = BlobRef { bytes: 9, ..blob };
    let refusal = client.put(wrong, other.read(blob).await.unwrap().unwrap()).await;
    assert_matches!(refusal, Err(TransferError::Damaged));
    assert_eq!(cluster.files(), [0, 1, 0]);
    client.put(blob, fetched).await.unwrap();
    assert!(read(cluster.blobs.open(&blob).await.unwrap()) == content);
    cluster.blobs.replica.stop().await;
}

#[tokio::test]
async fn a_coordinator_deletes_its_blobs_at_its_own_removal_and_not_at_another_ones() {
    let cluster = Cluster::start(&[("mini", MachineRole::Rack)]).await;
    for number in [2_u8, 3] {
        let id = TokenId::from_bits(number.into());
        let token = TokenRecord {
            verifier: TokenVerifier([number; 32]),
            admits: Admits::Coordinator,
            name: String::new(),
            expires_s: 60,
            used_by: None,
        };
        cluster.write(Command::MakeToken { id, token, now_s: 0 }).await;
        let consume = Command::ConsumeToken {
            token: id,
            node: NodeId::from_bits(number.into()),
            name: format!("studio-{number}"),
            key: KeyPrint([number; 32]),
            approved: true,
            now_s: 0,
        };
        cluster.write(consume).await;
    }
    cluster.add_file(1, cluster.commit(b"only copy").await.unwrap()).await;
    cluster.write(Command::RemoveCoordinator(2)).await;

    // The second copy shows that a round has run since the removal.
    let _mini = cluster.connect(1, |_| None).await;
    let mut rounds = Box::pin(super::upkeep::run(&cluster.blobs));
    let copied = async {
        while cluster.files()[1] == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = &mut rounds => panic!("it took another coordinator's removal for its own"),
        outcome = tokio::time::timeout(TIMEOUT, copied) => outcome.unwrap(),
    }
    assert_eq!(cluster.files()[0], 1);

    let removal = cluster.write(Command::RemoveCoordinator(1));
    let ((), ended) = tokio::join!(removal, tokio::time::timeout(TIMEOUT, rounds));
    ended.unwrap();
    assert_eq!(cluster.files(), [0, 1, 0]);
    cluster.blobs.replica.stop().await;
}

#[tokio::test]
async fn a_blob_is_not_lost_while_its_holder_awaits_a_new_approval() {
    let cluster = Cluster::start(&[("air", MachineRole::Laptop)]).await;
    let (node, air) = (NodeId::from_bits(1), cluster.connect(1, |_| None).await);
    let blob = cluster.add_file(1, cluster.commit(b"results").await.unwrap()).await;
    drop(air);
    cluster.lose_copy(0, blob);

    cluster.write(Command::DoubtNode(node)).await;
    let away = cluster.blobs.open(&blob).await;
    assert_matches!(away, Err(BlobError::Unavailable(_)));

    cluster.write(Command::RevokeNode { node, now_s: 1 }).await;
    let lost = cluster.blobs.open(&blob).await;
    assert_matches!(lost, Err(BlobError::Lost));
    cluster.blobs.replica.stop().await;
}
