//! Starts and snapshots that openraft would end with a panic.

use pomona_common::ClusterId;
use pomona_decide::Command;

use super::*;
use crate::network::CallError;
use crate::snapshot_chunks::chunks;
use crate::types::{LeaderId, Snapshot, SnapshotMeta, Vote};
use crate::{create_databases, encode_state, recover};

#[derive(Clone)]
struct NoPeers;

impl Transport for NoPeers {
    fn peers(&self) -> Vec<u64> {
        Vec::new()
    }

    fn version(&self, _: u64) -> Option<u16> {
        None
    }

    async fn call(&self, _: u64, _: RpcKind, _: Vec<u8>) -> Result<Vec<u8>, CallError> {
        Err(CallError::NotConnected)
    }
}

/// A cluster of one that has committed a command.
async fn founded(folder: &Path) -> Replica {
    create_databases(folder).unwrap();
    let replica = Replica::start(ReplicaConfig { id: 1, folder: folder.to_owned() }, NoPeers).await.unwrap();
    replica.found().await.unwrap();
    replica.write(Command::Found(ClusterId::from_bits(5))).await.unwrap();
    replica
}

#[tokio::test(start_paused = true)]
async fn a_recovered_coordinator_starts_with_a_vote_that_covers_its_state() {
    let folder = tempfile::tempdir().unwrap();
    let replica = founded(folder.path()).await;
    let config = ReplicaConfig::clone(&replica.config);
    replica.stop().await;
    drop(replica);
    // The clock moves once Raft's tasks have ended, and closed the databases.
    tokio::time::sleep(Duration::from_secs(1)).await;
    recover(folder.path(), 1, |_| Vec::new()).unwrap();

    let Storage { log, machine } = Storage::open(folder.path()).unwrap();
    let applying = StateMachine::open(machine, Published::default()).unwrap();
    let LeaderId { term, node_id } = applying.applied().log_id.unwrap().leader_id;
    // Without the timers, whose election would raise the vote too.
    let _raft = start_raft(&config, &log, applying, &Caller::new(NoPeers)).await.unwrap();
    assert_eq!(log.vote().unwrap(), Some(Vote::new_committed(term, node_id)));
}

#[tokio::test(start_paused = true)]
async fn only_a_snapshot_that_contradicts_committed_entries_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let replica = founded(folder.path()).await;
    let (vote, applied) = (Vote::new_committed(9, 2), replica.summary().applied);
    for (index, is_installed) in [(applied - 1, false), (applied, false), (applied + 1, true)] {
        let last_membership = (*replica.metrics().membership_config).clone();
        let meta = SnapshotMeta { last_log_id: Some(LogId::new(vote.leader_id, index)), last_membership };
        let snapshot = Snapshot { meta, snapshot: encode_state(&ClusterState::default()).unwrap() };
        let chunk = chunks(vote, &snapshot, 1).next().unwrap();
        assert_eq!(replica.serve_snapshot(chunk).await.is_ok(), is_installed, "{index}");
        assert_eq!((replica.stopped(), replica.known().cluster.is_none()), (None, is_installed));
    }
}
