//! Commands of stored state 19: updates of models, truncation, and jobs that change hands.

use pomona_common::model_versions::ModelVersion;
use pomona_common::{BatchId, KeyPrint, NodeId, TokenId, TokenVerifier, Truncation};
use pomona_decide::{Admits, BatchCommand, Command, JobTotals, LostSegments, Revision, TokenRecord};

use super::{batch_commands, model};

fn next_version() -> ModelVersion {
    let mut record = model();
    record.digests.weights = "w".into();
    ModelVersion { record, files: "f".into(), replaces: vec![model().digests] }
}

fn truncation() -> Truncation {
    Truncation { version: 1, models: [model().name].into() }
}

/// The new commands, after those that give them something to change.
pub(super) fn commands() -> Vec<Command> {
    let node = NodeId::from_bits(7);
    let (token, now_s) = (TokenId::from_bits(4), 100);
    let lost = LostSegments {
        job: BatchId::from_bits(1),
        sealed: 1,
        lost: vec![batch_commands::blob(2)],
        totals: JobTotals::default(),
    };
    let mut commands = batch_commands::all();
    // Up to the job's first segment.
    commands.truncate(4);
    commands.extend([
        Command::AdmitNode { id: node, name: "mini".into(), now_s },
        Command::OpenToken {
            id: token,
            token: TokenRecord {
                verifier: TokenVerifier([0; 32]),
                admits: Admits::Coordinator,
                name: "second".into(),
                expires_s: 700,
                used_by: None,
            },
            lease: None,
            now_s,
        },
        Command::ConsumeToken {
            token,
            node: NodeId::from_bits(8),
            name: "second".into(),
            key: KeyPrint([1; 32]),
            approved: true,
            now_s,
        },
        Command::AddModel(model()),
        Command::UpdateModel(Box::new(next_version())),
        Command::SetTruncation(Revision { set: truncation(), by: "anna".into(), at_s: 9 }),
        BatchCommand::DropSegments(lost).into(),
        Command::GiveBatchesToCoordinator(node),
        Command::RetireCoordinator { number: 1, heir: Some(node) },
    ]);
    commands
}
