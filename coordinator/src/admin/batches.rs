//! The batch jobs of all owners, for operators and the page.

use std::future::ready;

use pomona_admin::Changed;
use pomona_admin::batches::{self as api, BatchData, JobProgress, ListedJob, Removal};
use pomona_clocks::wall_s;
use pomona_common::policy::spending::IngressId;
use pomona_common::{BatchId, BatchOwner, NodeId};
use pomona_decide::{BatchCommand, Command};

use super::{AdminCaller, AdminError, Routes, current, not_found, write};
use crate::batches::waiting;

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&api::LIST, |admin: AdminCaller, [], ()| {
            let (backend, state) = (&admin.backend, admin.backend.replica.known());
            ready(Ok(api::list(&state, |job| waiting::progress(backend, &state, job))))
        })
        .add(&api::CANCEL, cancel)
}

async fn cancel(admin: AdminCaller, [text]: [String; 1], (): ()) -> Result<ListedJob, AdminError> {
    let unknown = || not_found(format!("there is no job `{text:.64}`: see `pomona batch list --all`"));
    let state = current(&admin).await?;
    let mut jobs = state.batches.jobs.iter();
    let found = jobs.find(|(id, job)| BatchId::from_public(&text, job.spec.dialect) == Some(**id));
    let job = found.map(|(id, _)| *id).ok_or_else(unknown)?;
    write(&admin, BatchCommand::Cancel { job, now_s: wall_s() }.into()).await?;
    let state = admin.backend.replica.known();
    let record = state.batches.jobs.get(&job).ok_or_else(unknown)?;
    Ok(api::listed(&state, job, record, JobProgress::default()))
}

/// Commits a command that deletes an owner's jobs, and names them.
pub(super) async fn remove_owner(
    admin: &AdminCaller,
    owner: BatchOwner,
    command: Command,
) -> Result<Removal, AdminError> {
    let deleted = BatchData::of(&admin.backend.replica.known(), |other| other == owner);
    let Changed { changed } = write(admin, command).await?;
    Ok(Removal { changed, deleted, kept: BatchData::default() })
}

/// Leaves a node's jobs with the coordinator on its machine. A failure must not hold up the node's revocation.
pub(super) async fn give_to_coordinator(admin: &AdminCaller, node: NodeId) {
    let replica = &admin.backend.replica;
    let state = replica.known();
    let owner = BatchOwner::Keyless(IngressId::Node(node));
    if state.coordinator_beside(node).is_some()
        && state.batches.has_owner(owner)
        && let Err(error) = replica.write(Command::GiveBatchesToCoordinator(node)).await
    {
        tracing::warn!(%error, "the batch jobs of a revoked node do not stay with its coordinator");
    }
}

/// What revoking a node would delete.
pub(super) fn lost_with(admin: &AdminCaller, node: NodeId) -> BatchData {
    let state = admin.backend.replica.known();
    if state.coordinator_beside(node).is_some() {
        return BatchData::default();
    }
    BatchData::of(&state, |owner| owner == BatchOwner::Keyless(IngressId::Node(node)))
}
