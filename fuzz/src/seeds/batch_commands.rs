//! The life of a batch job, as commands.

use pomona_common::policy::spending::IngressId;
use pomona_common::{
    BatchDialect, BatchEndpoint, BatchId, BatchOwner, BlobDigest, BlobRef, ClusterId, FileId, NodeId,
};
use pomona_decide::{
    BatchCommand, Command, JobEnd, JobOutcome, JobSpec, JobTotals, NewFile, NewJob, NewSegment, Segment,
};

pub(super) fn blob(byte: u8) -> BlobRef {
    BlobRef { digest: BlobDigest([byte; 32]), bytes: 900 }
}

pub(super) fn all() -> Vec<Command> {
    let (job, file, now_s) = (BatchId::from_bits(1), FileId::from_bits(2), 100);
    let owner = BatchOwner::Keyless(IngressId::Coordinator(1));
    let spec = JobSpec {
        owner,
        dialect: BatchDialect::OpenAi,
        endpoint: BatchEndpoint::Chat,
        input_file: Some(file),
        lines: 9,
        model: "org/model".parse().ok(),
        metadata: [("run".into(), "night".into())].into(),
        created_s: now_s,
        expires_s: 200,
        output_expires_after_s: Some(3600),
    };
    let totals = JobTotals {
        succeeded: 4,
        joules: Some(12.5),
        lines_by_node: [(NodeId::from_bits(7), 4)].into(),
        ..JobTotals::default()
    };
    let commands = [
        BatchCommand::AddFile(NewFile {
            id: file,
            owner,
            name: "in.jsonl".into(),
            blob: blob(1),
            expires_after_s: None,
            now_s,
        }),
        BatchCommand::CreateJob(NewJob { id: job, spec, input: Ok(blob(1)) }),
        BatchCommand::AddSegment(NewSegment {
            job,
            sealed: 0,
            absorbed: 0,
            segment: Segment { blob: blob(2), lines: 4 },
            totals,
            spent: Vec::new(),
            now_s,
        }),
        BatchCommand::Cancel { job, now_s },
        BatchCommand::Finish(JobEnd {
            job,
            sealed: 1,
            outcome: JobOutcome::Cancelled,
            output: Some((FileId::from_bits(3), blob(3))),
            errors: None,
            now_s,
        }),
        BatchCommand::DeleteFile(file),
        BatchCommand::Prune { now_s: 4000 },
        BatchCommand::DeleteJob(job),
    ];
    let found = Command::Found(ClusterId::from_bits(1));
    std::iter::once(found).chain(commands.map(Command::from)).collect()
}
