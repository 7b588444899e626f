//! Many callers write at once while Raft publishes its metrics with every commit: reading them must not block Raft.

use std::sync::mpsc;

use crate::TIMEOUT;
use crate::disk::{Disk, History, leading};
use pomona_common::{ClusterId, NodeId, limits};
use pomona_decide::{Command, Reply};
use pomona_raft::{RaftError, Replica};
use tokio::task::JoinSet;

const WRITERS: u64 = 8;
/// Commands per writer. A lock taken twice by one caller once stopped everything within a few hundred.
const COMMANDS: u64 = 400;

#[test]
fn concurrent_writers_do_not_block_each_other() {
    let (done, all_done) = mpsc::sync_channel(1);
    // On a thread of its own: a deadlock of the runtime's threads stops its timers too.
    std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(4).enable_all().build().unwrap();
        runtime.block_on(write_all());
        done.send(()).unwrap();
    });
    all_done.recv_timeout(TIMEOUT).expect("all have written");
}

async fn write_all() {
    let history = History::default();
    let log = Disk::database(0, Vec::new(), &history).unwrap();
    let machine = Disk::database(1, Vec::new(), &history).unwrap();
    let replica = leading(log, machine).await;
    let founded = replica.write(Command::Found(ClusterId::from_bits(5))).await;
    assert_eq!(founded.unwrap(), Reply::Done);

    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let replica = replica.clone();
        let node = NodeId::from_bits(u128::from(writer));
        writers.spawn(async move {
            for turn in 0..COMMANDS {
                let name = format!("node {writer} of turn {turn}");
                let command = if turn == 0 {
                    Command::AdmitNode { id: node, name, now_s: 1 }
                } else {
                    Command::RenameNode { node, name }
                };
                assert_eq!(replica.write(command).await.unwrap(), Reply::Done);
            }
        });
    }
    while let Some(written) = writers.join_next().await {
        written.unwrap();
    }
    write_more_than_is_remembered(&replica).await;
    replica.stop().await;
}

/// Sends more commands at once than are remembered. For the last ones it is unknown whether they were applied before,
/// which must not count as a refusal.
async fn write_more_than_is_remembered(replica: &Replica) {
    let mut writers = JoinSet::new();
    for turn in 0..4 * limits::RAFT_RECENT {
        let replica = replica.clone();
        let node = NodeId::from_bits(0);
        let name = format!("node at once {turn}");
        writers.spawn(async move { replica.write(Command::RenameNode { node, name }).await });
    }
    let (mut done, mut unknown) = (0, 0);
    while let Some(written) = writers.join_next().await {
        match written.unwrap() {
            Ok(Reply::Done) => done += 1,
            Err(RaftError::Unknown) => unknown += 1,
            // On a busy machine, some writes time out before they are sent.
            Err(RaftError::NoLeader) => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(unknown > 0, "{done} done, {unknown} not known");
}
