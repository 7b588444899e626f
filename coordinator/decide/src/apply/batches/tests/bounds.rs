use super::*;

const AT_COORDINATOR: BatchOwner = BatchOwner::Keyless(IngressId::Coordinator(1));

fn share(limit: u64) -> u128 {
    (limit / limits::BATCH_OWNER_DIVISOR).into()
}

/// Adds a job that has ended with an output file and an error file.
fn add_ended(state: &mut ClusterState, owner: BatchOwner, number: u128) {
    let mut lines = segment(0, 10);
    lines.job = BatchId::from_bits(number);
    lines.totals.lines_by_node = (0..4).map(|node| (NodeId::from_bits(node), 2)).collect();
    let finish = end(lines.job, 1, JobOutcome::Completed, NOW_S);
    for command in [BatchCommand::CreateJob(job(owner, number)), BatchCommand::AddSegment(lines), finish] {
        assert_eq!(apply(state, &command), Reply::Done, "{command:?}");
    }
}

#[test]
fn one_owner_cannot_take_all_stored_bytes() {
    let mut state = cluster();
    let half = |owner, number| {
        let mut new = file(owner, number);
        new.blob.bytes = limits::BATCH_STORED_BYTES / 2;
        new
    };
    commit(&mut state, &BatchCommand::AddFile(half(OWNER, 1)));
    let upload = |owner| BatchCommand::AddFile(file(owner, 9));
    assert_refused(&mut state, &upload(OWNER), "this key has reached its limit of 16 GiB");
    assert_refused(&mut state, &BatchCommand::CreateJob(job(OWNER, 9)), "DELETE /v1/files");
    // An input that a file holds takes no more room.
    let mut new = job(OWNER, 1);
    new.spec.input_file = Some(INPUT);
    new.input = Ok(half(OWNER, 1).blob);
    commit(&mut state, &BatchCommand::CreateJob(new));
    commit(&mut state, &BatchCommand::AddFile(half(KEYLESS, 2)));
    assert_refused(&mut state, &upload(AT_COORDINATOR), "the cluster has reached its limit of 32 GiB");
    assert!(state.batches.refuses_file(AT_COORDINATOR, 1).is_some());
    // Finished work is never refused.
    commit(&mut state, &end(JOB, 0, JobOutcome::Expired, NOW_S + DAY_S));
}

#[test]
fn unfinished_jobs_and_their_segments_are_bounded() {
    let mut state = cluster();
    for number in 1..=share(limits::BATCH_RUNNING_JOBS) {
        let mut new = job(OWNER, number);
        new.spec.lines = 1000;
        assert_eq!(apply(&mut state, &BatchCommand::CreateJob(new)), Reply::Done);
    }
    assert_refused(&mut state, &BatchCommand::CreateJob(job(OWNER, 999)), "64 unfinished batches");
    assert!(state.batches.refuses_job(OWNER, 0).is_some());
    assert_eq!(state.batches.refuses_job(KEYLESS, 0), None);
    let most = limits::JOB_SEGMENTS as u64;
    for sealed in 0..most {
        let mut new = segment(sealed, 2);
        new.totals.lines_by_node =
            [2 * sealed, 2 * sealed + 1].map(|node| (NodeId::from_bits(node.into()), 1)).into();
        assert_eq!(apply(&mut state, &BatchCommand::AddSegment(new)), Reply::Done);
    }
    assert_refused(&mut state, &BatchCommand::AddSegment(segment(most, 1)), "absorb 0 of 32");
    assert_eq!(state.batches.jobs[&JOB].totals.lines_by_node.len(), limits::JOB_MACHINES);
}

#[test]
fn a_full_book_is_small_and_evicts_only_jobs_without_results() {
    let mut state = cluster();
    let each = share(limits::BATCH_JOBS);
    for number in 1..=2 * each {
        add_ended(&mut state, if number <= each { OWNER } else { KEYLESS }, number);
    }
    let bytes = pomona_wire::stored::encode(&state).unwrap().len();
    assert!(bytes < 512 * 1024, "{bytes} bytes");
    let next = BatchCommand::CreateJob(job(OWNER, 9999));
    assert_refused(&mut state, &next, "this key has reached its limit of 256 batches");
    assert_refused(
        &mut state,
        &BatchCommand::AddFile(file(KEYLESS, 1)),
        "this machine has reached its limit of 512 files",
    );
    let (older, newer) = (BatchId::from_bits(5), BatchId::from_bits(6));
    for id in [newer, older] {
        for file in state.batches.jobs[&id].result_files() {
            commit(&mut state, &BatchCommand::DeleteFile(file));
        }
    }
    commit(&mut state, &next);
    let kept = [JOB, older, newer].map(|id| state.batches.jobs.contains_key(&id));
    assert_eq!(kept, [true, false, true]);
}

#[test]
fn metadata_is_bounded_for_a_job_and_for_its_owner() {
    let mut state = cluster();
    let with = |number, pairs: usize, chars: usize| {
        let mut new = job(OWNER, number);
        new.spec.metadata = (0..pairs).map(|key| (format!("{key:02}"), "ä".repeat(chars))).collect();
        BatchCommand::CreateJob(new)
    };
    for (pairs, chars) in [(17, 1), (1, 513)] {
        assert_refused(&mut state, &with(1, pairs, chars), "`metadata` takes at most 16 pairs");
    }
    // Each has a little more than 16 KiB.
    for number in 1..=7 {
        commit(&mut state, &with(number, 16, 512));
    }
    assert_refused(&mut state, &with(8, 16, 512), "128 KiB of batch metadata");
}

#[test]
fn failed_jobs_never_lock_their_owner_out() {
    let mut state = cluster();
    for number in 1..=100 {
        let input = Err(vec![error(&"x".repeat(240)); 10]);
        let new = NewJob { input, ..job(OWNER, number) };
        assert_eq!(apply(&mut state, &BatchCommand::CreateJob(new)), Reply::Done);
    }
    let jobs = state.batches.jobs_of(OWNER);
    assert_eq!(jobs[0].0, BatchId::from_bits(100));
    assert_eq!(jobs.len(), 128 * 1024 / 2550);
}

#[test]
fn storage_is_nearly_full_from_four_fifths_of_a_limit() {
    let mut state = cluster();
    let mut add = |owner, numbers: std::ops::Range<u128>| {
        numbers.for_each(|number| commit(&mut state, &BatchCommand::AddFile(file(owner, number))));
        state.batches.nearly_full()
    };

    assert_eq!(add(OWNER, 1..410), []);
    assert_eq!(add(OWNER, 410..411), [(Some(OWNER), "410 of 512 files".to_owned())]);
    assert_eq!(add(KEYLESS, 411..821)[0], (None, "820 of 1024 files".to_owned()));
}
