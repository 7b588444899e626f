//! Coordinators restored from copies of their folders at any moment: nothing that a majority acknowledged is lost, and
//! all end with one state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::TIMEOUT;
use pomona_common::policy::key::{KeyHash, KeyRecord};
use pomona_common::{ClusterId, KeyId, NodeId};
use pomona_decide::{Command, MemberChange, Reply};
use pomona_raft::{CallError, Replica, ReplicaConfig, RpcKind, Transport};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

/// Calls between replicas of one process.
#[derive(Clone)]
struct Lines {
    from: u64,
    up: Arc<Mutex<BTreeMap<u64, Replica>>>,
    isolated: Arc<Mutex<BTreeSet<u64>>>,
}

impl Lines {
    fn reaches(&self, peer: u64) -> bool {
        let isolated = self.isolated.lock().unwrap();
        peer != self.from && !isolated.contains(&peer) && !isolated.contains(&self.from)
    }
}

impl Transport for Lines {
    fn peers(&self) -> Vec<u64> {
        let up = self.up.lock().unwrap();
        up.keys().copied().filter(|number| self.reaches(*number)).collect()
    }

    fn version(&self, _: u64) -> Option<u16> {
        Some(u16::from(pomona_wire::stored::VERSION))
    }

    async fn call(&self, peer: u64, kind: RpcKind, body: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let replica = self.up.lock().unwrap().get(&peer).cloned();
        let replica = replica.filter(|_| self.reaches(peer)).ok_or(CallError::NotConnected)?;
        let answer = replica.serve(kind, &body).await;
        answer.map_err(|error| CallError::Unanswered(std::io::Error::other(error)))
    }
}

/// How a copy comes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Restore {
    NewFolder,
    InPlace,
    /// As after a rollback of the whole disk, nothing in the folder shows it.
    Unmarked,
}

struct Cluster {
    folders: BTreeMap<u64, TempDir>,
    up: Arc<Mutex<BTreeMap<u64, Replica>>>,
    /// Replicas that run, and reach no other.
    isolated: Arc<Mutex<BTreeSet<u64>>>,
    /// Replicas that start without pre-vote.
    /// Nodes with an acknowledged admission.
    admitted: Vec<NodeId>,
}

impl Cluster {
    async fn new(size: u64) -> Self {
        let mut cluster = Self {
            folders: BTreeMap::new(),
            up: Arc::default(),
            isolated: Arc::default(),
            admitted: Vec::new(),
        };
        for number in 1..=size {
            cluster.start_new(number).await;
        }
        let first = cluster.replica(1);
        first.found().await.unwrap();
        assert!(first.wait_for_leader(TIMEOUT).await);
        let founded = first.write(Command::Found(ClusterId::from_bits(5))).await;
        assert_eq!(founded.unwrap(), Reply::Done);
        for number in 2..=size {
            first.change_members(MemberChange::AddLearner(number)).await.unwrap();
        }
        // Like the leader, keeps the number of voters odd.
        if size > 2 {
            let voters = (1..=size).collect();
            first.change_members(MemberChange::SetVoters(voters)).await.unwrap();
        }
        cluster
    }

    fn replica(&self, number: u64) -> Replica {
        self.up.lock().unwrap()[&number].clone()
    }

    async fn start_new(&mut self, number: u64) {
        let folder = tempfile::tempdir().unwrap();
        pomona_raft::create_databases(folder.path()).unwrap();
        self.folders.insert(number, folder);
        self.start(number).await;
    }

    async fn start(&mut self, number: u64) {
        let config = ReplicaConfig { id: number, folder: self.folders[&number].path().to_owned() };
        let lines = Lines { from: number, up: self.up.clone(), isolated: self.isolated.clone() };
        let replica = Replica::start(config, lines).await.unwrap();
        self.up.lock().unwrap().insert(number, replica);
    }

    async fn stop(&mut self, number: u64) {
        let replica = self.up.lock().unwrap().remove(&number).unwrap();
        replica.stop().await;
        drop(replica);
        let began = Instant::now();
        // A database that is still open would write over a restored file.
        for name in ["log.redb", "state.redb"] {
            while let Err(error) = redb::Database::open(self.folders[&number].path().join(name)) {
                assert!(began.elapsed() < TIMEOUT, "{error}");
                sleep(Duration::from_millis(20)).await;
            }
        }
    }

    async fn admit(&mut self, count: u64) {
        for _ in 0..count {
            let node = NodeId::from_bits(self.admitted.len() as u128 + 1);
            let command = Command::AdmitNode { id: node, name: format!("node {node}"), now_s: 1 };
            self.write(command).await;
            self.admitted.push(node);
        }
    }

    async fn write(&self, command: Command) {
        let through = self.replica(*self.folders.keys().next().unwrap());
        assert_eq!(through.write(command).await.unwrap(), Reply::Done);
    }

    /// Restores the folder of a stopped replica from `copy`, and starts it again.
    async fn restore(&mut self, number: u64, copy: &Path, how: Restore) {
        match how {
            Restore::NewFolder => drop(self.folders.insert(number, tempfile::tempdir().unwrap())),
            Restore::InPlace => {}
            Restore::Unmarked => std::fs::remove_file(copy.join("marker")).unwrap(),
        }
        copy_files(copy, self.folders[&number].path());
        self.start(number).await;
        assert_eq!(self.replica(number).is_restored(), how != Restore::Unmarked);
    }

    async fn catch_up(&self, number: u64) {
        let replica = self.replica(number);
        tokio::time::timeout(TIMEOUT, replica.catch_up())
            .await
            .expect("it learns what the others know")
            .unwrap();
    }

    /// Waits until all replicas have everything acknowledged, and the same state.
    async fn agrees(&self) {
        let began = Instant::now();
        loop {
            let up = self.up.lock().unwrap().clone();
            let states: Vec<_> = up.values().map(Replica::known).collect();
            let has_all = |state: &pomona_decide::ClusterState| {
                self.admitted.iter().all(|node| state.nodes.contains_key(node))
            };
            if states.iter().all(|state| has_all(state) && **state == *states[0]) {
                return;
            }
            let counts: Vec<usize> = states.iter().map(|state| state.nodes.len()).collect();
            assert!(began.elapsed() < TIMEOUT, "nodes {counts:?} of {}", self.admitted.len());
            sleep(Duration::from_millis(20)).await;
        }
    }
}

fn copy_files(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

/// xorshift64*: the same restores in every run.
fn random(state: &mut u64) -> u64 {
    *state ^= *state >> 12;
    *state ^= *state << 25;
    *state ^= *state >> 27;
    state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33
}

/// `POMONA_TEST_RESTORES` sets the number of restores.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_member_causes_no_split_brain() {
    let restores = std::env::var("POMONA_TEST_RESTORES").map_or(9, |count| count.parse().unwrap());
    let mut state = 0x9e37_79b9_7f4a_7c15;
    for round in 0..restores {
        let size = 1 + round % 3;
        let number = 1 + random(&mut state) % size;
        let how = [Restore::NewFolder, Restore::InPlace, Restore::Unmarked][(round / 3 % 3) as usize];
        restore_once(size, number, how, &mut state).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_leader_causes_no_split_brain() {
    for size in [2, 3] {
        restore_once(size, 1, Restore::Unmarked, &mut 7).await;
    }
}

/// Copies a replica, revokes a key and writes on, then restores the copy.
async fn restore_once(size: u64, number: u64, how: Restore, state: &mut u64) {
    let mut cluster = Cluster::new(size).await;
    let (id, record) = (KeyId::from_bits(1), Box::new(KeyRecord::new("old", KeyHash([1; 32]), 1)));
    cluster.write(Command::MakeKey { id, record }).await;
    cluster.agrees().await;
    cluster.admit(1 + random(state) % 5).await;
    let copy = tempfile::tempdir().unwrap();
    cluster.stop(number).await;
    copy_files(cluster.folders[&number].path(), copy.path());
    cluster.start(number).await;
    cluster.catch_up(number).await;
    // A single coordinator has no peer that remembers later changes.
    if size > 1 {
        cluster.write(Command::RevokeKey(id)).await;
        cluster.admit(1 + random(state) % 20).await;
    }
    // A write is acknowledged before a learner or the third voter has it.
    if size == 2 || how == Restore::Unmarked {
        cluster.agrees().await;
    }
    let away_ms = [0, 100, 1500][(random(state) % 3) as usize];
    println!("{number} of {size}, {how:?}, {away_ms} ms away");
    cluster.stop(number).await;
    sleep(Duration::from_millis(away_ms)).await;
    cluster.restore(number, copy.path(), how).await;
    cluster.catch_up(number).await;
    cluster.agrees().await;
    cluster.admit(3).await;
    cluster.agrees().await;
    assert_eq!(cluster.replica(number).known().keys.keys.contains_key(&id), size == 1);
    for number in 1..=size {
        cluster.stop(number).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_voter_gives_a_deposed_leader_no_quorum() {
    let mut cluster = Cluster::new(3).await;
    cluster.admit(1).await;
    cluster.agrees().await;
    let copy = tempfile::tempdir().unwrap();
    cluster.replica(3).copy_to(copy.path()).unwrap();

    // 2 and 3 replace leader 1, and commit an entry that it lacks.
    *cluster.isolated.lock().unwrap() = [1].into();
    let node = NodeId::from_bits(99);
    let command = Command::AdmitNode { id: node, name: "later".into(), now_s: 1 };
    let began = Instant::now();
    while cluster.replica(2).write(command.clone()).await.is_err() {
        assert!(began.elapsed() < TIMEOUT, "no new leader");
    }
    cluster.admitted.push(node);

    cluster.stop(3).await;
    *cluster.isolated.lock().unwrap() = [2].into();
    cluster.restore(3, copy.path(), Restore::NewFolder).await;
    let beside_the_deposed =
        tokio::time::timeout(Duration::from_secs(3), cluster.replica(3).catch_up()).await;
    assert!(beside_the_deposed.is_err(), "it followed the old term");

    cluster.isolated.lock().unwrap().clear();
    cluster.catch_up(3).await;
    cluster.agrees().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_whose_coordinators_were_all_restored_elects_a_leader() {
    let mut cluster = Cluster::new(3).await;
    cluster.admit(3).await;
    for number in 1..=3 {
        cluster.stop(number).await;
    }
    for number in 1..=3 {
        let copy = cluster.folders.remove(&number).unwrap();
        cluster.restore(number, copy.path(), Restore::NewFolder).await;
    }
    tokio::join!(cluster.catch_up(1), cluster.catch_up(2), cluster.catch_up(3));
    cluster.admit(1).await;
    cluster.agrees().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_of_two_coordinators_restarts_alone() {
    let mut cluster = Cluster::new(2).await;
    cluster.stop(2).await;
    cluster.stop(1).await;
    cluster.start(1).await;
    cluster.catch_up(1).await;
    cluster.admit(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sole_survivor_recovers_without_its_peers() {
    let mut cluster = Cluster::new(3).await;
    cluster.admit(5).await;
    cluster.agrees().await;
    for number in [1, 2] {
        cluster.stop(number).await;
        cluster.folders.remove(&number);
    }
    let node = NodeId::from_bits(99);
    let command = |name: &str| Command::RenameNode { node: NodeId::from_bits(1), name: name.into() };
    let alone = cluster.replica(3).write(command("before")).await;
    assert!(alone.is_err(), "one of three decides nothing");
    let folder = cluster.folders[&3].path().to_owned();
    assert!(pomona_raft::recover(&folder, 3, |_| Vec::new()).is_err(), "it runs");
    cluster.stop(3).await;
    let admit = Command::AdmitNode { id: node, name: "with it".into(), now_s: 1 };
    let began = Instant::now();
    while let Err(error) = pomona_raft::recover(&folder, 3, |_| vec![admit.clone()]) {
        assert!(began.elapsed() < TIMEOUT, "{error:?}");
        sleep(Duration::from_millis(20)).await;
    }
    cluster.admitted.push(node);
    cluster.start(3).await;
    let survivor = cluster.replica(3);
    assert!(!survivor.is_catching_up() && survivor.wait_for_leader(TIMEOUT).await);
    cluster.agrees().await;
    assert_eq!(survivor.write(command("after")).await.unwrap(), Reply::Done);
    // Other coordinators can still join it.
    cluster.start_new(4).await;
    survivor.change_members(MemberChange::AddLearner(4)).await.unwrap();
    cluster.agrees().await;
}

#[tokio::test]
async fn normal_restart_keeps_all_state() {
    let mut cluster = Cluster::new(1).await;
    cluster.admit(2).await;
    cluster.stop(1).await;
    cluster.start(1).await;
    assert!(!cluster.replica(1).is_catching_up());
    cluster.admit(1).await;
    cluster.agrees().await;
}
