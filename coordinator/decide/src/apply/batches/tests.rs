use std::assert_matches;
use std::collections::BTreeMap;

use pomona_common::policy::key::{KeyHash, KeyRecord};
use pomona_common::policy::spending::{Account, Amount, Spent};
use pomona_common::{BatchEndpoint, BlobDigest, ClusterId, KeyId, NodeId};

use super::*;
use crate::command::Command;
use crate::records::batch_jobs::{JobSpec, Segment};

mod bounds;
mod losses;
mod owners;
mod retention;

const KEY: KeyId = KeyId::from_bits(1);
const OWNER: BatchOwner = BatchOwner::Key(KEY);
const NODE: NodeId = NodeId::from_bits(7);
const KEYLESS: BatchOwner = BatchOwner::Keyless(IngressId::Node(NODE));
const JOB: BatchId = BatchId::from_bits(1);
const INPUT: FileId = FileId::from_bits(1);
const DAY_S: u64 = 86_400;
const NOW_S: u64 = 20_000 * DAY_S;

fn cluster() -> ClusterState {
    let mut state = ClusterState::default();
    let record = Box::new(KeyRecord::new("ci", KeyHash([1; 32]), 5));
    let (name, now_s) = ("laptop".into(), NOW_S);
    for command in [
        Command::Found(ClusterId::from_bits(1)),
        Command::AdmitNode { id: NODE, name, now_s },
        Command::MakeKey { id: KEY, record },
    ] {
        assert_eq!(crate::apply::apply(&mut state, &command), Reply::Done);
    }
    state
}

/// Applies a command that must act, and checks that a repetition does not.
#[track_caller]
fn commit(state: &mut ClusterState, command: &BatchCommand) {
    assert_eq!(apply(state, command), Reply::Done, "{command:?}");
    let before = (state.batches.clone(), state.keys.clone());
    assert_eq!(apply(state, command), Reply::Unchanged, "{command:?}");
    assert!(state.batches == before.0 && state.keys == before.1, "{command:?}");
}

#[track_caller]
fn assert_refused(state: &mut ClusterState, command: &BatchCommand, reason: &str) {
    let before = state.clone();
    let reply = apply(state, command);
    assert_matches!(&reply, Reply::Refused(why) if why.contains(reason));
    assert!(*state == before, "a refused command changed the state");
}

fn blob(number: u128) -> BlobRef {
    let mut digest = [0; 32];
    digest[..16].copy_from_slice(&number.to_le_bytes());
    BlobRef { digest: BlobDigest(digest), bytes: 1000 }
}

fn file(owner: BatchOwner, number: u128) -> NewFile {
    NewFile {
        id: FileId::from_bits(number),
        owner,
        name: "questions.jsonl".into(),
        blob: blob(number),
        expires_after_s: None,
        now_s: NOW_S,
    }
}

/// A job of ten lines.
fn job(owner: BatchOwner, number: u128) -> NewJob {
    let spec = JobSpec {
        owner,
        dialect: BatchDialect::OpenAi,
        endpoint: BatchEndpoint::Chat,
        input_file: None,
        lines: 10,
        model: None,
        metadata: BTreeMap::new(),
        created_s: NOW_S,
        expires_s: NOW_S + DAY_S,
        output_expires_after_s: None,
    };
    NewJob { id: BatchId::from_bits(number), spec, input: Ok(blob(number)) }
}

fn running() -> ClusterState {
    let mut state = cluster();
    commit(&mut state, &BatchCommand::CreateJob(job(OWNER, 1)));
    state
}

/// A segment of lines with ten tokens each.
fn segment(sealed: u64, lines: u32) -> NewSegment {
    let amount = Amount { requests: lines.into(), tokens: 10 * u64::from(lines) };
    let account = Account { key: KEY, model: None };
    let totals = JobTotals {
        succeeded: lines,
        prompt_tokens: amount.tokens,
        lines_by_node: [(NODE, lines)].into(),
        ..JobTotals::default()
    };
    let (blob, at_s) = (blob(100 + u128::from(sealed)), NOW_S + 60);
    NewSegment {
        job: JOB,
        sealed,
        absorbed: 0,
        segment: Segment { blob, lines },
        totals,
        spent: vec![Spent { account, at_s, amount }],
        now_s: at_s,
    }
}

fn end(job: BatchId, sealed: u64, outcome: JobOutcome, now_s: u64) -> BatchCommand {
    let result = |kind: u128| {
        let number = (kind << 64) | job.bits();
        Some((FileId::from_bits(number), blob(number)))
    };
    BatchCommand::Finish(JobEnd { job, sealed, outcome, output: result(1), errors: result(2), now_s })
}

fn error(message: &str) -> JobError {
    JobError { code: "invalid_request".into(), message: message.into(), param: None, line: Some(3) }
}

fn spent(state: &ClusterState) -> (Amount, Amount) {
    let windows = state.keys.spent[&Account { key: KEY, model: None }];
    (windows.minute(NOW_S + 60), windows.day(NOW_S + 60))
}

#[test]
fn a_job_runs_through_finalizing_to_completed() {
    let mut state = running();
    commit(&mut state, &BatchCommand::AddSegment(segment(0, 4)));
    assert_refused(&mut state, &end(JOB, 1, JobOutcome::Completed, NOW_S), "6 lines remaining");
    let mut last = segment(1, 6);
    (last.absorbed, last.segment.lines) = (1, 10);
    commit(&mut state, &BatchCommand::AddSegment(last.clone()));
    let job = &state.batches.jobs[&JOB];
    assert_eq!((job.status, job.sealed), (JobStatus::Finalizing, 2));
    assert_eq!(job.segments, [last.segment]);
    assert_eq!(job.totals.lines_by_node[&NODE], 10);
    let cancel = BatchCommand::Cancel { job: JOB, now_s: NOW_S };
    assert_eq!(apply(&mut state, &cancel), Reply::Unchanged);
    // The next leader's clock is behind.
    commit(&mut state, &end(JOB, 2, JobOutcome::Completed, NOW_S + 30));
    let job = &state.batches.jobs[&JOB];
    assert_eq!(job.times.in_progress_s, Some(NOW_S));
    assert_eq!(job.times.finalizing_s, Some(NOW_S + 60));
    assert_eq!(job.ended_as(JobStatus::Completed), Some(NOW_S + 60));
    let files = state.files_for(OWNER, NOW_S);
    assert_eq!([Some(files[1].0), Some(files[0].0)], [job.output_file, job.error_file]);
    assert_eq!(state.batches.blobs().count(), 2, "input and segments are released");
    assert_refused(&mut state, &cancel, "ended as completed");
    assert_eq!(state.audit, cluster().audit);
}

#[test]
fn a_segment_is_charged_once_and_a_stale_leader_not_at_all() {
    let mut state = running();
    let first = segment(0, 4);
    commit(&mut state, &BatchCommand::AddSegment(first.clone()));
    let amount = first.spent[0].amount;
    assert_eq!(spent(&state), (amount, amount));
    let mut stale = segment(0, 5);
    stale.segment.blob = blob(999);
    assert_refused(&mut state, &BatchCommand::AddSegment(stale), "1 segments, not 0");
    assert_refused(&mut state, &end(JOB, 0, JobOutcome::Expired, NOW_S + DAY_S), "not 0");
    // Usage counts for the time at which its lines ran.
    let mut late = segment(1, 4);
    late.spent[0].at_s = NOW_S - 1;
    commit(&mut state, &BatchCommand::AddSegment(late));
    assert_eq!(spent(&state), (amount, amount));
    assert_refused(&mut state, &BatchCommand::AddSegment(first), "2 segments, not 0");
}

#[test]
fn a_segment_that_would_lose_or_repeat_lines_is_refused() {
    let mut state = running();
    commit(&mut state, &BatchCommand::AddSegment(segment(0, 4)));
    for (absorbed, lines, reason) in [(0, 7, "6 remaining"), (1, 2, "4 absorbed"), (2, 2, "absorb 2 of 1")] {
        let new = NewSegment { absorbed, ..segment(1, lines) };
        assert_refused(&mut state, &BatchCommand::AddSegment(new), reason);
    }
}

#[test]
fn a_cancelled_job_keeps_its_finished_lines() {
    let mut state = running();
    assert_refused(&mut state, &end(JOB, 0, JobOutcome::Cancelled, NOW_S), "in_progress");
    commit(&mut state, &BatchCommand::Cancel { job: JOB, now_s: NOW_S + 5 });
    assert_refused(&mut state, &BatchCommand::DeleteJob(JOB), "has not ended");
    commit(&mut state, &BatchCommand::AddSegment(segment(0, 4)));
    assert_eq!(state.batches.jobs[&JOB].status, JobStatus::Cancelling);
    commit(&mut state, &end(JOB, 1, JobOutcome::Cancelled, NOW_S + 70));
    let job = &state.batches.jobs[&JOB];
    assert_eq!(job.times.cancelling_s, Some(NOW_S + 5));
    assert_eq!(job.ended_as(JobStatus::Cancelled), Some(NOW_S + 70));
    assert_eq!((job.ended_as(JobStatus::Completed), job.remaining()), (None, 6));
    assert_refused(&mut state, &BatchCommand::AddSegment(segment(1, 1)), "ended as cancelled");
    commit(&mut state, &BatchCommand::DeleteJob(JOB));
    assert_eq!(state.batches.blobs().count(), 0);
}

#[test]
fn a_job_expires_only_after_its_window_and_with_lines_left() {
    for (lines, status) in [(9, JobStatus::Expired), (10, JobStatus::Completed)] {
        let mut state = running();
        assert_refused(&mut state, &end(JOB, 0, JobOutcome::Expired, NOW_S + DAY_S - 1), "Expired");
        commit(&mut state, &BatchCommand::AddSegment(segment(0, lines)));
        commit(&mut state, &end(JOB, 1, JobOutcome::Expired, NOW_S + DAY_S));
        assert_eq!(state.batches.jobs[&JOB].ended_as(status), Some(NOW_S + DAY_S));
    }
}

#[test]
fn invalid_input_fails_the_job_with_bounded_errors() {
    let mut state = cluster();
    let input = Err(vec![error(&"ä".repeat(5000)); 1000]);
    commit(&mut state, &BatchCommand::CreateJob(NewJob { input, ..job(OWNER, 1) }));
    let job = &state.batches.jobs[&JOB];
    assert_eq!((job.ended_as(JobStatus::Failed), job.times.in_progress_s), (Some(NOW_S), None));
    assert_eq!(job.errors, vec![error(&"ä".repeat(limits::JOB_TEXT_CHARS)); limits::JOB_ERRORS]);
}

#[test]
fn a_retried_creation_keeps_the_first_job() {
    let mut state = running();
    let mut retry = job(OWNER, 1);
    retry.spec.created_s += 5;
    assert_eq!(apply(&mut state, &BatchCommand::CreateJob(retry)), Reply::Unchanged);
    assert_refused(&mut state, &BatchCommand::CreateJob(job(KEYLESS, 1)), "another batch");
}

#[test]
fn energy_that_was_not_measured_stays_unknown() {
    let mut totals = JobTotals::default();
    for (joules, sum) in [
        (None, None),
        (Some(f64::NAN), None),
        (Some(2.0), Some(2.0)),
        (None, Some(2.0)),
        (Some(0.5), Some(2.5)),
    ] {
        totals.add(&JobTotals { joules, ..JobTotals::default() });
        assert_eq!((totals.joules, totals.own_joules), (sum, None));
    }
}
