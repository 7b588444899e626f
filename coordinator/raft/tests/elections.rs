//! Only a coordinator that can win starts an election. The clock is paused, so no verdict depends on the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pomona_common::ClusterId;
use pomona_decide::{Command, MemberChange};
use pomona_raft::{CallError, Replica, ReplicaConfig, RpcKind, Transport};
use tokio::time::{Instant, sleep};

use crate::TIMEOUT;
use crate::disk::{Disk, History};

const ONE_WAY: Duration = Duration::from_millis(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Network {
    replicas: BTreeMap<u64, Replica>,
    /// Coordinators that keep their sessions while no message passes.
    cut_off: BTreeSet<u64>,
}

#[derive(Clone)]
struct Port {
    from: u64,
    network: Arc<Mutex<Network>>,
}

impl Transport for Port {
    fn peers(&self) -> Vec<u64> {
        let network = self.network.lock().unwrap();
        network.replicas.keys().copied().filter(|number| *number != self.from).collect()
    }

    fn version(&self, _: u64) -> Option<u16> {
        Some(u16::from(pomona_raft::STORED))
    }

    async fn call(&self, peer: u64, kind: RpcKind, body: Vec<u8>) -> Result<Vec<u8>, CallError> {
        sleep(ONE_WAY).await;
        let (replica, is_cut) = {
            let Network { replicas, cut_off } = &*self.network.lock().unwrap();
            (replicas.get(&peer).cloned(), cut_off.contains(&peer) || cut_off.contains(&self.from))
        };

        if is_cut {
            sleep(CALL_TIMEOUT).await;
            return Err(CallError::Unanswered(io::ErrorKind::TimedOut.into()));
        }
        let answer = replica.ok_or(CallError::NotConnected)?.serve(kind, &body).await;
        answer.map_err(|error| CallError::Unanswered(io::Error::other(error)))
    }
}

/// Returns voters with the numbers from 1 on, of which the first leads.
async fn voters(count: u64) -> (Arc<Mutex<Network>>, Vec<Replica>) {
    let (network, mut replicas) = (Arc::<Mutex<Network>>::default(), Vec::new());
    for id in 1..=count {
        let history = History::default();
        let [log, machine] = [0, 1].map(|number| Disk::database(number, Vec::new(), &history).unwrap());
        let (config, port) =
            (ReplicaConfig { id, folder: PathBuf::new() }, Port { from: id, network: network.clone() });
        let replica = Replica::start_on(config, log, machine, port).await.unwrap();
        network.lock().unwrap().replicas.insert(id, replica.clone());
        replicas.push(replica);
    }

    let first = &replicas[0];
    first.found().await.unwrap();
    assert!(first.wait_for_leader(TIMEOUT).await);
    first.write(Command::Found(ClusterId::from_bits(5))).await.unwrap();
    for change in
        (2..=count).map(MemberChange::AddLearner).chain([MemberChange::SetVoters((1..=count).collect())])
    {
        first.change_members(change).await.unwrap();
    }
    sleep(Duration::from_secs(2)).await;
    (network, replicas)
}

#[tokio::test(start_paused = true)]
async fn followers_whose_links_drop_again_and_again_cause_no_election() {
    for (count, unsteady) in [(3, &[2][..]), (3, &[3]), (5, &[2, 5])] {
        let (network, replicas) = voters(count).await;
        let before = replicas[0].summary().term;
        for cut_ms in [700, 1500, 3000, 20_000] {
            network.lock().unwrap().cut_off = unsteady.iter().copied().collect();
            sleep(Duration::from_millis(cut_ms)).await;
            network.lock().unwrap().cut_off.clear();
            sleep(Duration::from_secs(2)).await;
        }

        for replica in &replicas {
            let summary = replica.summary();
            assert_eq!((summary.term, summary.leader), (before, Some(1)), "{unsteady:?} of {count}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_leader_is_replaced_within_a_second() {
    let (network, replicas) = voters(3).await;
    let (before, began) = (replicas[0].summary().term, Instant::now());
    network.lock().unwrap().cut_off = [1].into();

    while !replicas[1].is_leader() {
        assert!(began.elapsed() < Duration::from_secs(1));
        sleep(ONE_WAY).await;
    }
    assert_eq!(replicas[1].summary().term, before + 1);
}

#[tokio::test(start_paused = true)]
async fn a_voter_with_a_short_log_leaves_the_election_to_the_other() {
    let (network, replicas) = voters(3).await;
    let before = replicas[0].summary().term;
    network.lock().unwrap().cut_off = [2].into();
    replicas[0].write(Command::Found(ClusterId::from_bits(5))).await.unwrap();

    network.lock().unwrap().cut_off = [1].into();
    sleep(Duration::from_secs(2)).await;
    assert!(replicas[2].is_leader());
    assert_eq!(replicas[2].summary().term, before + 1);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_is_cut_off_names_no_leader_until_it_hears_one() {
    let (network, replicas) = voters(3).await;
    network.lock().unwrap().cut_off = [2].into();
    sleep(Duration::from_secs(1)).await;
    assert_eq!([replicas[1].leader(), replicas[2].leader()], [None, Some(1)]);

    network.lock().unwrap().cut_off.clear();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(replicas[1].leader(), Some(1));
}
