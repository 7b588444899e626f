//! Commands on the files and jobs of the batch APIs.

mod lost_segments;

use pomona_common::policy::spending::IngressId;
use pomona_common::{BatchDialect, BatchId, BatchOwner, BlobRef, FileId, NodeId, limits};

use crate::batch_command::{BatchCommand, JobEnd, JobOutcome, NewFile, NewJob, NewSegment};
use crate::batch_quota::Footprint;
use crate::records::batch_jobs::{JobError, JobRecord, JobStatus, JobTimes, JobTotals};
use crate::records::batches::{BatchBook, FilePurpose, FileRecord, expiry_s, is_past_retention};
use crate::records::reply::Reply;
use crate::state::ClusterState;

/// A reply, or the reason for a refusal.
type Outcome = Result<Reply, String>;

pub(super) fn apply(state: &mut ClusterState, command: &BatchCommand) -> Reply {
    let outcome = match command {
        BatchCommand::AddFile(file) => add_file(state, file),
        BatchCommand::DeleteFile(id) => Ok(done_if(state.batches.files.remove(id).is_some())),
        BatchCommand::CreateJob(job) => create_job(state, job),
        BatchCommand::Cancel { job, now_s } => cancel(&mut state.batches, *job, *now_s),
        BatchCommand::AddSegment(segment) => add_segment(state, segment),
        BatchCommand::Finish(end) => finish(&mut state.batches, end),
        BatchCommand::DeleteJob(id) => delete_job(&mut state.batches, *id),
        BatchCommand::Prune { now_s } => Ok(prune(&mut state.batches, *now_s)),
        BatchCommand::DropSegments(lost) => lost_segments::drop_segments(&mut state.batches, lost),
    };
    outcome.unwrap_or_else(Reply::Refused)
}

/// Deletes the files and jobs of a key or machine that is gone, as no caller could read them any more.
pub(super) fn forget_owner(state: &mut ClusterState, owner: BatchOwner) {
    state.batches.files.retain(|_, file| file.owner != owner);
    state.batches.jobs.retain(|_, job| job.spec.owner != owner);
}

pub(super) fn change_owner(state: &mut ClusterState, from: BatchOwner, to: BatchOwner) {
    let book = &mut state.batches;
    let of_files = book.files.values_mut().map(|file| &mut file.owner);
    let of_jobs = book.jobs.values_mut().map(|job| &mut job.spec.owner);
    for owner in of_files.chain(of_jobs) {
        if *owner == from {
            *owner = to;
        }
    }
}

pub(super) fn give_to_coordinator(state: &mut ClusterState, node: NodeId) -> Reply {
    let from = BatchOwner::Keyless(IngressId::Node(node));
    let to = state.batch_owner(from);
    let has_changed = to != from && state.batches.has_owner(from);
    change_owner(state, from, to);
    done_if(has_changed)
}

fn done_if(has_changed: bool) -> Reply {
    if has_changed { Reply::Done } else { Reply::Unchanged }
}

/// The owner may have been revoked during a long upload.
fn check_owner(state: &ClusterState, owner: BatchOwner) -> Result<(), String> {
    let is_member = match owner {
        BatchOwner::Key(key) if state.keys.keys.contains_key(&key) => true,
        BatchOwner::Key(_) => return Err("this API key was revoked".into()),
        BatchOwner::Keyless(IngressId::Node(node)) => state.nodes.contains_key(&node),
        BatchOwner::Keyless(IngressId::Coordinator(number)) => state.coordinators.contains_key(&number),
    };
    if is_member {
        Ok(())
    } else {
        Err("this machine is not a member of the cluster: see `pomona status`".into())
    }
}

fn job_mut(book: &mut BatchBook, id: BatchId) -> Result<&mut JobRecord, String> {
    let job = book.jobs.get_mut(&id);
    job.ok_or_else(|| "this batch does not exist any more".into())
}

fn check_progress(job: &JobRecord, sealed: u64) -> Result<(), String> {
    if job.status.has_ended() {
        Err(format!("this batch has ended as {}", job.status.as_str()))
    } else if job.sealed != sealed {
        Err(format!("this batch has {} segments, not {sealed}", job.sealed))
    } else {
        Ok(())
    }
}

fn shortened(text: &str) -> String {
    let printable = text.chars().filter(|c| !c.is_control());
    printable.take(limits::JOB_TEXT_CHARS).collect()
}

fn shortened_error(error: &JobError) -> JobError {
    JobError {
        code: shortened(&error.code),
        message: shortened(&error.message),
        param: error.param.as_deref().map(shortened),
        line: error.line,
    }
}

fn add_file(state: &mut ClusterState, new: &NewFile) -> Outcome {
    check_owner(state, new.owner)?;
    let book = &mut state.batches;
    match book.files.get(&new.id) {
        Some(own) if own.owner == new.owner && own.blob == new.blob => {
            return Ok(Reply::Unchanged);
        }
        Some(_) => return Err("another file has this id".into()),
        None => {}
    }
    let name = shortened(&new.name);
    if let Some(why) = book.refuses(new.owner, Footprint::of_file(new.blob.bytes, &name)) {
        return Err(why);
    }
    book.last_number += 1;
    let file = FileRecord {
        number: book.last_number,
        owner: new.owner,
        name,
        purpose: FilePurpose::Batch,
        blob: new.blob,
        created_s: new.now_s,
        expires_s: expiry_s(new.now_s, new.expires_after_s),
    };
    book.files.insert(new.id, file);
    book.evict_jobs(new.owner);
    Ok(Reply::Done)
}

fn create_job(state: &mut ClusterState, new: &NewJob) -> Outcome {
    let owner = new.spec.owner;
    check_owner(state, owner)?;
    let book = &mut state.batches;
    match book.jobs.get(&new.id) {
        // A client's retry has the same id, and a later time.
        Some(own) if own.spec.owner == owner => return Ok(Reply::Unchanged),
        Some(_) => return Err("another batch has this id".into()),
        None => {}
    }
    if let Some(why) = new.spec.problem() {
        return Err(why);
    }
    let job = new_record(new, book.last_number + 1);
    let mut bytes = 0;
    if let Some(input) = job.input {
        if new.spec.lines == 0 {
            return Err("a batch needs at least one request".into());
        }
        if input_file(book, new)?.is_none_or(|file| file.blob != input) {
            bytes = input.bytes;
        }
    }
    if let Some(why) = book.refuses(owner, Footprint::of_job(&job, bytes)) {
        return Err(why);
    }
    book.last_number = job.number;
    book.jobs.insert(new.id, job);
    book.evict_jobs(owner);
    Ok(Reply::Done)
}

/// The file may have been deleted during the validation, and its blob with it.
fn input_file<'a>(book: &'a BatchBook, new: &NewJob) -> Result<Option<&'a FileRecord>, String> {
    let file = new.spec.input_file.map(|id| {
        let file = book.files.get(&id).filter(|file| file.owner == new.spec.owner);
        file.ok_or_else(|| format!("the input file {} was deleted: upload it again", id.public()))
    });
    file.transpose()
}

fn new_record(new: &NewJob, number: u64) -> JobRecord {
    let mut job = JobRecord {
        number,
        spec: new.spec.clone(),
        status: JobStatus::InProgress,
        times: JobTimes::default(),
        input: None,
        segments: Vec::new(),
        sealed: 0,
        totals: JobTotals::default(),
        output_file: None,
        error_file: None,
        errors: Vec::new(),
    };
    match &new.input {
        Ok(input) => {
            job.input = Some(*input);
            job.times.in_progress_s = Some(new.spec.created_s);
        }
        Err(errors) => {
            job.status = JobStatus::Failed;
            job.times.ended_s = Some(new.spec.created_s);
            job.errors = errors.iter().take(limits::JOB_ERRORS).map(shortened_error).collect();
        }
    }
    job
}

fn cancel(book: &mut BatchBook, id: BatchId, now_s: u64) -> Outcome {
    let job = job_mut(book, id)?;
    match job.status {
        JobStatus::InProgress => {
            job.times.cancelling_s = Some(job.not_before_latest(now_s));
            job.status = JobStatus::Cancelling;
            Ok(Reply::Done)
        }
        // A finalizing job has no line left to cancel.
        JobStatus::Finalizing | JobStatus::Cancelling | JobStatus::Cancelled => Ok(Reply::Unchanged),
        JobStatus::Completed | JobStatus::Failed | JobStatus::Expired => {
            Err(format!("this batch cannot be cancelled: it has ended as {}", job.status.as_str()))
        }
    }
}

fn add_segment(state: &mut ClusterState, new: &NewSegment) -> Outcome {
    let job = job_mut(&mut state.batches, new.job)?;
    let latest = job.segments.last().map(|segment| segment.blob.digest);
    if job.sealed.checked_sub(1) == Some(new.sealed) && latest == Some(new.segment.blob.digest) {
        return Ok(Reply::Unchanged);
    }
    check_progress(job, new.sealed)?;
    let kept = job.segments.len().checked_sub(new.absorbed as usize);
    let kept = kept.filter(|kept| *kept < limits::JOB_SEGMENTS).ok_or_else(|| {
        let segments = job.segments.len();
        format!("a new segment cannot absorb {} of {segments} segments", new.absorbed)
    })?;
    let absorbed: u64 = job.segments[kept..].iter().map(|segment| u64::from(segment.lines)).sum();
    let added = new.totals.lines();
    if added > job.remaining() || u64::from(new.segment.lines) != absorbed + u64::from(added) {
        return Err(format!(
            "a segment of {} lines does not match {absorbed} absorbed lines and {added} new ones of {} remaining",
            new.segment.lines,
            job.remaining()
        ));
    }
    job.segments.truncate(kept);
    job.segments.push(new.segment.clone());
    job.sealed += 1;
    job.totals.add(&new.totals);
    if job.remaining() == 0 && job.status == JobStatus::InProgress {
        job.times.finalizing_s = Some(job.not_before_latest(new.now_s));
        job.status = JobStatus::Finalizing;
    }
    let key = job.spec.owner.key();
    let spent = new.spent.iter().filter(|spent| Some(spent.account.key) == key);
    state.keys.add_spent(spent, new.now_s);
    Ok(Reply::Done)
}

/// The status in which a job ends, if the outcome is possible now.
fn final_status(job: &JobRecord, end: &JobEnd) -> Result<JobStatus, String> {
    let is_cancelled = job.times.cancelling_s.is_some();
    let is_due = end.now_s >= job.spec.expires_s;
    match end.outcome {
        JobOutcome::Failed(_) => Ok(JobStatus::Failed),
        _ if job.remaining() == 0 && !is_cancelled => Ok(JobStatus::Completed),
        _ if job.remaining() == 0 => Ok(JobStatus::Cancelled),
        JobOutcome::Cancelled if is_cancelled => Ok(JobStatus::Cancelled),
        JobOutcome::Expired if is_due => Ok(JobStatus::Expired),
        JobOutcome::Completed | JobOutcome::Cancelled | JobOutcome::Expired => Err(format!(
            "this batch cannot end as {:?}: it is {} with {} lines remaining",
            end.outcome,
            job.status.as_str(),
            job.remaining()
        )),
    }
}

fn finish(book: &mut BatchBook, end: &JobEnd) -> Outcome {
    let id_of = |result: &Option<(FileId, BlobRef)>| result.as_ref().map(|(id, _)| *id);
    let ids = (id_of(&end.output), id_of(&end.errors));
    let is_taken = |id: Option<FileId>| id.is_some_and(|id| book.files.contains_key(&id));
    let has_taken_id = is_taken(ids.0) || is_taken(ids.1) || (ids.0.is_some() && ids.0 == ids.1);
    let job = job_mut(book, end.job)?;
    if job.status.has_ended() && job.sealed == end.sealed && (job.output_file, job.error_file) == ids {
        return Ok(Reply::Unchanged);
    }
    check_progress(job, end.sealed)?;
    if has_taken_id {
        return Err("another file has this id".into());
    }
    job.status = final_status(job, end)?;
    let ended_s = job.not_before_latest(end.now_s);
    job.times.ended_s = Some(ended_s);
    job.input = None;
    job.segments = Vec::new();
    (job.output_file, job.error_file) = ids;
    if let JobOutcome::Failed(error) = &end.outcome {
        job.errors = vec![shortened_error(error)];
    }
    let (owner, dialect) = (job.spec.owner, job.spec.dialect);
    let expires_s = expiry_s(ended_s, job.spec.output_expires_after_s);
    for (result, kind) in [(&end.output, "output"), (&end.errors, "error")] {
        let Some((id, blob)) = result else { continue };
        book.last_number += 1;
        let file = FileRecord {
            number: book.last_number,
            owner,
            name: format!("{}_{kind}.jsonl", end.job.public(dialect)),
            purpose: match dialect {
                BatchDialect::OpenAi => FilePurpose::BatchOutput,
                BatchDialect::Anthropic => FilePurpose::MessageResults,
            },
            blob: *blob,
            created_s: ended_s,
            expires_s,
        };
        book.files.insert(*id, file);
    }
    Ok(Reply::Done)
}

fn delete_job(book: &mut BatchBook, id: BatchId) -> Outcome {
    let Some(job) = book.jobs.get(&id) else {
        return Ok(Reply::Unchanged);
    };
    if !job.status.has_ended() {
        return Err("this batch has not ended: cancel it, and delete it once it has ended".into());
    }
    for file in job.result_files() {
        book.files.remove(&file);
    }
    book.jobs.remove(&id);
    Ok(Reply::Done)
}

fn prune(book: &mut BatchBook, now_s: u64) -> Reply {
    let is_due = book.needs_pruning(now_s);
    book.files.retain(|_, file| now_s < file.expires_s);
    book.jobs.retain(|_, job| !is_past_retention(job, now_s));
    done_if(is_due)
}

#[cfg(test)]
mod tests;
