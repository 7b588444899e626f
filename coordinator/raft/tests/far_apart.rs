//! Coordinators on a long line keep their quorum: for writes, reads, large entries, snapshots and elections.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::TIMEOUT;
use crate::disk::{Disk, History};
use pomona_common::{ClusterId, NodeId};
use pomona_decide::{Command, MemberChange, Reply};
use pomona_raft::{CallError, RaftError, Replica, ReplicaConfig, RpcKind, Transport};
use tokio::time::{Instant, sleep};

const ONE_WAY: Duration = Duration::from_millis(125);
/// A slow sync at the receiver, added to every call.
const SYNC: Duration = Duration::from_millis(40);
/// Calls above this size take longer than a heartbeat may, as in QUIC's slow start.
const LARGE_BYTES: usize = 32 * 1024;
const LARGE_DELAY: Duration = Duration::from_millis(700);

#[derive(Default)]
struct Cluster {
    up: Mutex<BTreeMap<u64, Replica>>,
    is_far: AtomicBool,
}

#[derive(Clone)]
struct Line {
    from: u64,
    cluster: Arc<Cluster>,
}

impl Transport for Line {
    fn peers(&self) -> Vec<u64> {
        let up = self.cluster.up.lock().unwrap();
        up.keys().copied().filter(|number| *number != self.from).collect()
    }

    fn version(&self, _: u64) -> Option<u16> {
        Some(u16::from(pomona_raft::STORED))
    }

    async fn call(&self, peer: u64, kind: RpcKind, body: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let replica = self.cluster.up.lock().unwrap().get(&peer).cloned();
        let replica = replica.ok_or(CallError::NotConnected)?;
        let is_far = self.cluster.is_far.load(Ordering::Relaxed);
        if is_far {
            sleep(ONE_WAY).await;
        }
        if body.len() > LARGE_BYTES {
            sleep(LARGE_DELAY).await;
        }
        let answer = replica.serve(kind, &body).await;
        if is_far {
            sleep(SYNC + ONE_WAY).await;
        }
        answer.map_err(|error| CallError::Unanswered(std::io::Error::other(error)))
    }
}

async fn start(cluster: &Arc<Cluster>, id: u64) -> Replica {
    let history = History::default();
    let [log, machine] = [0, 1].map(|number| Disk::database(number, Vec::new(), &history).unwrap());
    let config = ReplicaConfig { id, folder: PathBuf::new() };
    let line = Line { from: id, cluster: cluster.clone() };
    let replica = Replica::start_on(config, log, machine, line).await.unwrap();
    cluster.up.lock().unwrap().insert(id, replica.clone());
    replica
}

/// Returns three voters that are far apart, the leader first.
async fn far_cluster() -> (Arc<Cluster>, [Replica; 3]) {
    let cluster = Arc::new(Cluster::default());
    let first = start(&cluster, 1).await;
    let second = start(&cluster, 2).await;
    let third = start(&cluster, 3).await;
    first.found().await.unwrap();
    assert!(first.wait_for_leader(TIMEOUT).await);
    commit(&first, &Command::Found(ClusterId::from_bits(5))).await;
    for change in
        [MemberChange::AddLearner(2), MemberChange::AddLearner(3), MemberChange::SetVoters([1, 2, 3].into())]
    {
        first.change_members(change).await.unwrap();
    }
    cluster.is_far.store(true, Ordering::Relaxed);
    (cluster, [first, second, third])
}

/// Repeats a write that timed out, so that a busy machine does not fail the test.
async fn commit(through: &Replica, command: &Command) -> Reply {
    let began = Instant::now();
    loop {
        match through.write(command.clone()).await {
            Ok(reply) => return reply,
            Err(error) => assert!(began.elapsed() < TIMEOUT, "{error}"),
        }
    }
}

fn admit(node: u128) -> Command {
    Command::AdmitNode { id: NodeId::from_bits(node), name: format!("node {node}"), now_s: 1 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn far_coordinators_write_read_and_replace_their_leader() {
    let (cluster, [first, second, third]) = far_cluster().await;
    commit(&second, &admit(1)).await;
    assert_eq!(third.read().await.unwrap().nodes.len(), 1);
    cluster.up.lock().unwrap().remove(&1);
    first.stop().await;
    commit(&second, &admit(2)).await;
    assert_eq!(second.known().nodes.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_entries_and_snapshots_reach_far_coordinators() {
    let (cluster, [first, second, _]) = far_cluster().await;
    let away = cluster.up.lock().unwrap().remove(&3).unwrap();
    away.stop().await;
    let large = Command::RenameNode { node: NodeId::from_bits(9), name: "n".repeat(LARGE_BYTES) };
    let admission = admit(1);
    tokio::join!(commit(&first, &large), commit(&first, &admission));
    assert_eq!(second.read().await.unwrap().nodes.len(), 1);

    first.compact(TIMEOUT).await.unwrap();
    let fourth = start(&cluster, 4).await;
    // On this line a busy machine can let the leader's lease lapse for a moment.
    let began = Instant::now();
    while let Err(error) = first.change_members(MemberChange::AddLearner(4)).await {
        assert!(matches!(error, RaftError::NotLeader(_)) && began.elapsed() < TIMEOUT, "{error}");
        sleep(ONE_WAY).await;
    }
    let mut state = fourth.state();
    let caught_up = state.wait_for(|state| state.nodes.len() == 1);
    assert!(tokio::time::timeout(TIMEOUT, caught_up).await.is_ok());
}

// On a paused clock, so that a busy machine does not use up the leader's wait.
#[tokio::test(start_paused = true)]
async fn a_far_learner_applies_the_last_commit_before_its_removal() {
    let cluster = Arc::new(Cluster::default());
    let leader = start(&cluster, 1).await;
    let learner = start(&cluster, 2).await;
    leader.found().await.unwrap();
    assert!(leader.wait_for_leader(TIMEOUT).await);
    commit(&leader, &Command::Found(ClusterId::from_bits(5))).await;
    leader.change_members(MemberChange::AddLearner(2)).await.unwrap();
    learner.read().await.unwrap();
    cluster.is_far.store(true, Ordering::Relaxed);

    // The second entry waits behind the call with the first.
    commit(&leader, &admit(1)).await;
    commit(&leader, &admit(2)).await;
    leader.change_members(MemberChange::RemoveLearner(2)).await.unwrap();
    let mut state = learner.state();
    let applied = state.wait_for(|state| state.nodes.len() == 2);
    assert!(tokio::time::timeout(TIMEOUT, applied).await.is_ok());
}
