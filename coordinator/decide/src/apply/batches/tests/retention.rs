use super::*;

#[test]
fn a_running_job_keeps_the_blob_of_its_deleted_input_file() {
    let mut state = cluster();
    let from_file = |number| {
        let mut new = NewJob { input: Ok(blob(1)), ..job(OWNER, number) };
        new.spec.input_file = Some(INPUT);
        BatchCommand::CreateJob(new)
    };
    commit(&mut state, &BatchCommand::AddFile(file(OWNER, 1)));
    commit(&mut state, &from_file(1));
    commit(&mut state, &BatchCommand::DeleteFile(INPUT));
    assert_eq!(state.batches.blobs().collect::<Vec<_>>(), [&blob(1)]);
    assert_refused(&mut state, &from_file(2), "was deleted");
}

#[test]
fn retention_follows_the_requested_lifetimes_and_spares_running_jobs() {
    let mut state = running();
    let (hour_s, month_s) = (3600, 30 * DAY_S);
    for (number, expires_after_s) in [(1, Some(hour_s)), (2, None), (3, Some(u64::MAX))] {
        commit(&mut state, &BatchCommand::AddFile(NewFile { expires_after_s, ..file(OWNER, number) }));
    }
    let mut second = job(OWNER, 2);
    second.spec.output_expires_after_s = Some(hour_s);
    commit(&mut state, &BatchCommand::CreateJob(second.clone()));
    commit(&mut state, &end(second.id, 0, JobOutcome::Expired, NOW_S + DAY_S));
    for (after_s, files, jobs) in
        [(hour_s, 4, 2), (DAY_S + hour_s, 2, 2), (month_s, 0, 2), (DAY_S + month_s, 0, 1)]
    {
        let now_s = NOW_S + after_s;
        assert_eq!(apply(&mut state, &BatchCommand::Prune { now_s: now_s - 1 }), Reply::Unchanged);
        assert_eq!(state.files_for(OWNER, now_s).len(), files, "hidden before it is pruned");
        commit(&mut state, &BatchCommand::Prune { now_s });
        assert_eq!((state.batches.files.len(), state.batches.jobs.len()), (files, jobs));
    }
    assert!(state.batches.jobs.contains_key(&JOB));
}

#[test]
fn owners_see_only_their_own_and_lose_it_when_revoked() {
    let mut state = cluster();
    for (owner, number) in [(OWNER, 1), (KEYLESS, 2)] {
        commit(&mut state, &BatchCommand::AddFile(file(owner, number)));
        commit(&mut state, &BatchCommand::CreateJob(job(owner, number)));
    }
    assert!(state.batches.job(KEYLESS, JOB).is_none() && state.file_for(KEYLESS, INPUT, NOW_S).is_none());
    assert!(state.batches.job(OWNER, JOB).is_some() && state.file_for(OWNER, INPUT, NOW_S).is_some());
    let of_keyless = NewSegment { job: BatchId::from_bits(2), ..segment(0, 1) };
    commit(&mut state, &BatchCommand::AddSegment(of_keyless));
    assert!(state.keys.spent.is_empty(), "a job charges only its own key");

    crate::apply::apply(&mut state, &Command::RevokeKey(KEY));
    assert_eq!((state.batches.files.len(), state.batches.jobs.len()), (1, 1));
    assert_eq!(state.batches.jobs_of(KEYLESS).len(), 1);
    assert_refused(&mut state, &BatchCommand::AddSegment(segment(0, 1)), "does not exist");
    assert_refused(&mut state, &BatchCommand::AddFile(file(OWNER, 3)), "revoked");
    crate::apply::apply(&mut state, &Command::RevokeNode { node: NODE, now_s: NOW_S });
    assert_eq!(state.batches.blobs().count(), 0);
    assert_refused(&mut state, &BatchCommand::CreateJob(job(KEYLESS, 3)), "not a member");
}
