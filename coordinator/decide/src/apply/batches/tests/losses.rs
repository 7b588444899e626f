use super::*;
use crate::batch_command::LostSegments;

/// Drops the second segment, and says that so many lines remain.
fn drop_second(sealed: u64, remaining_lines: u32) -> BatchCommand {
    BatchCommand::DropSegments(LostSegments {
        job: JOB,
        sealed,
        lost: vec![segment(1, 6).segment.blob],
        totals: segment(0, remaining_lines).totals,
    })
}

#[test]
fn lines_of_a_lost_segment_run_again_and_count_once() {
    let mut state = running();
    commit(&mut state, &BatchCommand::AddSegment(segment(0, 4)));
    commit(&mut state, &BatchCommand::AddSegment(segment(1, 6)));
    assert_eq!(state.batches.jobs[&JOB].status, JobStatus::Finalizing);
    assert_refused(&mut state, &drop_second(1, 4), "has 2 segments");
    assert_refused(&mut state, &drop_second(2, 5), "have 4 lines");
    commit(&mut state, &drop_second(2, 4));
    let job = &state.batches.jobs[&JOB];
    assert_eq!((job.status, job.remaining()), (JobStatus::InProgress, 6));
    assert_eq!((job.totals.prompt_tokens, job.times.finalizing_s), (40, None));
    assert_refused(&mut state, &end(JOB, 2, JobOutcome::Completed, NOW_S), "has 3 segments");
    commit(&mut state, &BatchCommand::AddSegment(segment(3, 6)));
    commit(&mut state, &end(JOB, 4, JobOutcome::Completed, NOW_S));
    assert_eq!(state.batches.jobs[&JOB].totals.succeeded, 10);
}
