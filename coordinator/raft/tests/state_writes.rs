//! A commit writes what changed: its bytes hardly depend on the size of the state.

use std::collections::BTreeMap;

use crate::disk::{Alone, Disk, History, Image, Operation, config, leading};
use pomona_common::policy::key::{KeyHash, KeyRecord};
use pomona_common::{
    BatchDialect, BatchEndpoint, BatchId, BatchOwner, BlobDigest, BlobRef, ClusterId, FileId, KeyId, NodeId,
};
use pomona_decide::{BatchCommand, Command, JobError, JobSpec, NewFile, NewJob, Reply};
use pomona_raft::{Replica, encode_state};

const JOBS: u128 = 500;
const NODE: NodeId = NodeId::from_bits(7);

async fn commit(replica: &Replica, command: Command) {
    assert_eq!(replica.write(command).await.unwrap(), Reply::Done);
}

/// Commits a command of the size of a usage report, and returns the sizes of its writes to both databases.
async fn small_commit(replica: &Replica, history: &History, turn: usize) -> Vec<usize> {
    let name = format!("node {turn:032}");
    commit(replica, Command::RenameNode { node: NODE, name }).await;
    let mut sizes = Vec::new();
    for operation in std::mem::take(&mut *history.lock().unwrap()) {
        if let Operation::Write { data, .. } = operation {
            sizes.push(data.len());
        }
    }
    sizes
}

/// Adds an input file, and a job that ends at once.
async fn add_ended_job(replica: &Replica, number: u128) {
    let owner = BatchOwner::Key(KeyId::from_bits(1 + number % 2));
    let file = NewFile {
        id: FileId::from_bits(number),
        owner,
        name: format!("tickets-{number}.jsonl"),
        blob: BlobRef { digest: BlobDigest([1; 32]), bytes: 100 },
        expires_after_s: None,
        now_s: 1,
    };
    commit(replica, BatchCommand::AddFile(file).into()).await;
    let description = format!("nightly evaluation of the support tickets, shard {number}");
    let spec = JobSpec {
        owner,
        dialect: BatchDialect::OpenAi,
        endpoint: BatchEndpoint::Chat,
        input_file: Some(FileId::from_bits(number)),
        lines: 0,
        model: None,
        metadata: BTreeMap::from([("description".to_owned(), description)]),
        created_s: 1,
        expires_s: 86_400,
        output_expires_after_s: None,
    };
    let error = JobError {
        code: "empty_file".into(),
        message: "the file has no requests".into(),
        param: None,
        line: None,
    };
    let job = NewJob { id: BatchId::from_bits(number), spec, input: Err(vec![error]) };
    commit(replica, BatchCommand::CreateJob(job).into()).await;
}

/// Starts a replica on the disks as a killed process leaves them.
async fn start_on_copy(operations: &[Operation]) -> Replica {
    let mut images = [Image::default(), Image::default()];
    for operation in operations {
        if let Operation::Write { disk, .. } | Operation::SetLen { disk, .. } = operation {
            images[*disk].unsynced.push(operation.clone());
            images[*disk].sync();
        }
    }
    let history = History::default();
    let [log, machine] = images.map(|image| Disk::database(0, image.durable, &history).unwrap());
    Replica::start_on(config(), log, machine, Alone).await.unwrap()
}

/// Starts a cluster with a node and two keys.
async fn cluster(history: &History) -> Replica {
    let [log, machine] = [0, 1].map(|number| Disk::database(number, Vec::new(), history).unwrap());
    let replica = leading(log, machine).await;
    commit(&replica, Command::Found(ClusterId::from_bits(5))).await;
    let admit = Command::AdmitNode { id: NODE, name: "mini".into(), now_s: 1 };
    commit(&replica, admit).await;
    for number in [1_u8, 2] {
        let id = KeyId::from_bits(u128::from(number));
        let record = Box::new(KeyRecord::new(&format!("key-{number}"), KeyHash([number; 32]), 1));
        commit(&replica, Command::MakeKey { id, record }).await;
    }
    replica
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_hundred_ended_jobs_raise_disk_writes_by_at_most_a_fifth() {
    let history = History::default();
    let replica = cluster(&history).await;
    history.lock().unwrap().clear();
    let mut new_bytes = 0;
    for turn in 0..20 {
        let sizes = small_commit(&replica, &history, turn).await;
        new_bytes += sizes.iter().sum::<usize>();
    }
    for number in 1..=JOBS {
        add_ended_job(&replica, number).await;
        history.lock().unwrap().clear();
    }
    assert_eq!(replica.known().batches.jobs.len() as u128, JOBS);
    let state_bytes = encode_state(&replica.known()).unwrap().len();

    // The window includes a snapshot with its purge of the log, and a checkpoint of the whole state.
    let mut commits = 0;
    let mut full_bytes = 0;
    let mut has_checkpoint = false;
    while commits < 1100 || !has_checkpoint {
        let sizes = small_commit(&replica, &history, commits).await;
        full_bytes += sizes.iter().sum::<usize>();
        has_checkpoint |= sizes.iter().any(|size| *size > state_bytes / 2);
        commits += 1;
        assert!(commits < 10_000, "no checkpoint was written");
    }
    let new = new_bytes / 20;
    let full = full_bytes / commits;
    assert!(full <= new + new / 5, "bytes per commit: {new} new, {full} full");
    replica.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_holds_from_the_start_after_a_kill_and_after_a_stop() {
    let history = History::default();
    let replica = cluster(&history).await;
    for number in 1..=20 {
        add_ended_job(&replica, number).await;
    }
    let key = KeyId::from_bits(1);
    commit(&replica, Command::RevokeKey(key)).await;
    let killed = history.lock().unwrap().clone();
    replica.stop().await;
    let stopped = history.lock().unwrap().clone();
    for operations in [killed, stopped] {
        let restarted = start_on_copy(&operations).await;
        assert!(!restarted.known().keys.keys.contains_key(&key));
        assert_eq!(restarted.known(), replica.known());
        restarted.stop().await;
    }
}
