//! A disk that becomes full at some byte: nothing hangs, everything acknowledged survives the restart, and the error
//! names the disk.

use std::assert_matches;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::TIMEOUT;
use crate::disk::{Disk, History, leading};
use pomona_common::{ClusterId, NodeId};
use pomona_decide::{Command, Reply};
use pomona_raft::{RaftError, Replica};

/// Number of different bytes at which the disk becomes full.
const POINTS: u64 = 20;
/// Time limit for reporting a full disk.
const AT_ONCE: Duration = Duration::from_secs(3);

type Content = [Arc<Mutex<Vec<u8>>>; 2];

async fn start(content: &Content, room: &Arc<AtomicU64>) -> Replica {
    let history = History::default();
    let [log, machine] = [0, 1].map(|i| Disk::with_room(i, &content[i], &history, room).unwrap());
    leading(log, machine).await
}

fn admit(i: u64) -> Command {
    Command::AdmitNode { id: NodeId::from_bits(u128::from(i)), name: format!("node {i}"), now_s: i }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_is_reported_without_data_loss() {
    for point in 0..POINTS {
        // A write that hangs is late every time, whereas a busy machine only delays some tries.
        let began = Instant::now();
        while fill_at(point).await >= AT_ONCE {
            assert!(began.elapsed() < TIMEOUT, "point {point} is never reported at once");
        }
    }
}

/// Fills the disk at one point, checks the error and the restart, and returns the time that the failed write took.
async fn fill_at(point: u64) -> Duration {
    let (content, room) = (Content::default(), Arc::new(AtomicU64::new(u64::MAX)));
    let replica = start(&content, &room).await;
    let found = Command::Found(ClusterId::from_bits(5));
    assert_eq!(replica.write(found).await.unwrap(), Reply::Done);
    // From the first byte of a write to the middle of the third one.
    room.store(point * 2500, Ordering::Relaxed);
    let mut acknowledged = 0;
    let (error, took) = loop {
        let began = Instant::now();
        match replica.write(admit(acknowledged)).await {
            Ok(reply) => assert_eq!(reply, Reply::Done),
            Err(error) => break (error, began.elapsed()),
        }
        acknowledged += 1;
        assert!(acknowledged < 1000, "the disk never gets full");
    };
    assert_matches!(error, RaftError::Stopped(_), "point {point}: {error}");
    assert!(error.to_string().contains("disk"), "{error}");
    assert!(replica.stopped().is_some());
    // The last state is still readable for routing.
    assert_eq!(replica.state().borrow().nodes.len() as u64, acknowledged, "point {point}");
    replica.stop().await;
    drop(replica);

    room.store(u64::MAX, Ordering::Relaxed);
    let replica = start(&content, &room).await;
    let state = replica.read().await.unwrap();
    for i in 0..acknowledged {
        assert!(state.nodes.contains_key(&NodeId::from_bits(u128::from(i))), "point {point}: {i} is gone");
    }
    assert_eq!(replica.write(admit(5000)).await.unwrap(), Reply::Done, "it goes on");
    replica.stop().await;
    took
}
