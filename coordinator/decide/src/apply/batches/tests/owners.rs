use std::assert_matches;

use pomona_common::{KeyPrint, MachineRole};

use super::*;
use crate::records::membership::CoordinatorRecord;
use crate::state::NodeRecord;

/// `NODE` runs beside the founder, and this one beside coordinator 2.
const SECOND: NodeId = NodeId::from_bits(8);

fn at_coordinator(number: u64) -> BatchOwner {
    BatchOwner::Keyless(IngressId::Coordinator(number))
}

fn at_node(node: NodeId) -> BatchOwner {
    BatchOwner::Keyless(IngressId::Node(node))
}

#[track_caller]
fn done(state: &mut ClusterState, command: &Command) {
    assert_eq!(crate::apply::apply(state, command), Reply::Done, "{command:?}");
}

fn add_coordinator(state: &mut ClusterState, node: NodeId) {
    let record =
        CoordinatorRecord { joined_as: Some((node, KeyPrint([1; 32]))), ..CoordinatorRecord::default() };
    state.last_coordinator += 1;
    state.coordinators.insert(state.last_coordinator, record);
}

fn submit(state: &mut ClusterState, owner: BatchOwner, number: u128) {
    commit(state, &BatchCommand::AddFile(file(owner, number)));
    commit(state, &BatchCommand::CreateJob(job(owner, number)));
}

/// Two machines with a coordinator and a node. Each has the job and the file of its coordinator's number.
fn two_machines() -> ClusterState {
    let mut state = cluster();
    add_coordinator(&mut state, SECOND);
    state.nodes.insert(SECOND, NodeRecord::default());
    submit(&mut state, at_coordinator(1), 1);
    submit(&mut state, at_coordinator(2), 2);
    state
}

fn retire(state: &ClusterState, number: u64) -> Command {
    let heir = state.node_beside(number);
    Command::RetireCoordinator { number, heir }
}

/// The numbers of the jobs that a caller sees, which are those of its files too.
#[track_caller]
fn seen(state: &ClusterState, caller: BatchOwner) -> Vec<u128> {
    let jobs: Vec<_> = state.jobs_for(caller).iter().map(|(id, _)| id.bits()).collect();
    let files: Vec<_> = state.files_for(caller, NOW_S).iter().map(|(id, _)| id.bits()).collect();
    assert_eq!(jobs, files);
    jobs
}

#[test]
fn each_machine_keeps_only_its_own_jobs_when_either_coordinator_goes() {
    for number in [1, 2] {
        let mut state = two_machines();
        let command = retire(&state, number);
        done(&mut state, &command);
        assert_eq!(seen(&state, at_node(NODE)), [1]);
        assert_eq!(seen(&state, at_node(SECOND)), [2]);
        assert!(seen(&state, OWNER).is_empty());
        assert_eq!(crate::apply::apply(&mut state, &command), Reply::Unchanged);
        commit(&mut state, &BatchCommand::AddSegment(segment(0, 10)));
    }
}

#[test]
fn jobs_follow_a_node_that_becomes_a_coordinator_and_back_twice() {
    let mut state = cluster();
    let record = NodeRecord { key: Some(KeyPrint([1; 32])), ..NodeRecord::default() };
    state.nodes.insert(SECOND, record);
    submit(&mut state, at_node(SECOND), 1);
    let mut expected = vec![1];
    for number in [2, 3] {
        add_coordinator(&mut state, SECOND);
        assert_eq!(state.batch_owner(at_node(SECOND)), at_coordinator(number));
        submit(&mut state, at_coordinator(number), number.into());
        expected.insert(0, u128::from(number));
        assert_eq!(seen(&state, at_coordinator(number)), expected);
        assert_eq!(seen(&state, at_node(SECOND)), expected);
        let command = retire(&state, number);
        done(&mut state, &command);
        assert_eq!(seen(&state, at_node(SECOND)), expected);
        assert!(seen(&state, at_coordinator(1)).is_empty());
    }
}

#[test]
fn names_and_roles_do_not_decide_where_jobs_go() {
    let mut state = two_machines();
    let name = "renamed".to_owned();
    done(&mut state, &Command::RenameNode { node: NODE, name });
    let role = MachineRole::Rack;
    done(&mut state, &Command::SetRole { node: NODE, role });
    add_coordinator(&mut state, NodeId::from_bits(9));
    for number in [2, 1] {
        let command = retire(&state, number);
        done(&mut state, &command);
    }
    assert_eq!(seen(&state, at_node(NODE)), [1]);
    assert_eq!(seen(&state, at_node(SECOND)), [2]);
}

#[test]
fn coordinator_keeps_the_jobs_of_its_revoked_node() {
    let mut state = two_machines();
    submit(&mut state, at_node(SECOND), 3);
    let (node, now_s) = (SECOND, NOW_S);
    done(&mut state, &Command::GiveBatchesToCoordinator(node));
    done(&mut state, &Command::RevokeNode { node, now_s });
    assert_eq!(seen(&state, at_coordinator(2)), [3, 2]);
    let heir = Some(node);
    done(&mut state, &Command::RetireCoordinator { number: 2, heir });
    assert_eq!(state.batches.jobs.len(), 1, "a revoked node inherits nothing");
}

#[test]
fn refused_retirement_changes_nothing() {
    let mut state = cluster();
    submit(&mut state, at_coordinator(1), 1);
    let before = state.clone();
    let reply = crate::apply::apply(&mut state, &retire(&before, 1));
    assert_matches!(reply, Reply::Refused(_));
    assert!(state == before);
}

/// Stored logs have this entry.
#[test]
fn a_stored_removal_still_deletes() {
    let mut state = two_machines();
    done(&mut state, &Command::RemoveCoordinator(2));
    assert_eq!(state.batches.jobs.keys().collect::<Vec<_>>(), [&JOB]);
}

#[test]
fn results_fill_the_byte_limits_until_room_is_made() {
    let mut state = running();
    let mut large = segment(0, 5);
    large.segment.blob.bytes = limits::BATCH_STORED_BYTES / 4;
    commit(&mut state, &BatchCommand::AddSegment(large.clone()));
    // Equal blobs count once.
    let mut upload = file(OWNER, 5);
    upload.blob = large.segment.blob;
    state.batches.files.insert(upload.id, record_of(&upload));
    assert_eq!(state.batches.refuses_results(OWNER), None);
    upload.blob.digest = blob(5).digest;
    state.batches.files.insert(upload.id, record_of(&upload));
    let why = state.batches.refuses_results(OWNER).unwrap();
    assert!(why.contains("this key has reached its limit of 16 GiB"), "{why}");
    assert_eq!(state.batches.refuses_results(KEYLESS), None);
    let mut other = file(at_coordinator(1), 6);
    other.blob.bytes = limits::BATCH_STORED_BYTES / 2;
    state.batches.files.insert(other.id, record_of(&other));
    let why = state.batches.refuses_results(KEYLESS).unwrap();
    assert!(why.contains("the cluster has reached"), "{why}");
    commit(&mut state, &BatchCommand::DeleteFile(upload.id));
    assert_eq!(state.batches.refuses_results(OWNER), None);
}

fn record_of(new: &NewFile) -> FileRecord {
    FileRecord {
        number: 0,
        owner: new.owner,
        name: String::new(),
        purpose: FilePurpose::BatchOutput,
        blob: new.blob,
        created_s: NOW_S,
        expires_s: NOW_S + DAY_S,
    }
}
