//! The cluster's blobs, as one coordinator reaches them. A blob is on two of the team's own machines, or on one
//! until a second can take it. The state names blobs, but not their holders: those are asked.

mod copies;
mod holders;
mod placement;
#[cfg(test)]
mod tests;
mod upkeep;

use std::fmt::Display;
use std::fs::File;
use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::{BlobRef, Holder, limits};
use pomona_decide::{ClusterState, JobRecord};
pub(crate) use pomona_link::blobs::{BlobError, BlobWriter};
use pomona_link::blobs::{Pin, SealedBlob, TransferError};
use pomona_raft::Replica;
use tokio_util::sync::CancellationToken;

use self::copies::{CopyCounts, CopyStatus};
use self::holders::Holders;
use self::placement::{Member, members, targets};
use crate::coordinators::peers::Peers;
use crate::membership::epoch;
use crate::nodes::sessions::Sessions;

/// Machines that an error names.
const MAX_NAMED_MACHINES: usize = 3;

/// Clones share it.
#[derive(Clone)]
pub(crate) struct Blobs {
    replica: Replica,
    holders: Holders,
    counts: Arc<Mutex<CopyCounts>>,
}

/// A stored blob, which is safe from deletion while this lives: keep it until the proposal that names it has returned.
pub(crate) struct Committed {
    pin: Pin,
    replica: Replica,
}

impl Committed {
    pub(crate) fn blob(&self) -> BlobRef {
        self.pin.blob()
    }
}

impl Drop for Committed {
    fn drop(&mut self) {
        // Otherwise the proposal may have timed out, and may still be applied.
        let blob = self.blob();
        if self.replica.known().batches.blobs().any(|named| *named == blob) {
            self.pin.skip_linger();
        }
    }
}

impl Blobs {
    pub(crate) fn new(replica: Replica, peers: Peers, sessions: Arc<Sessions>) -> Self {
        Self { replica, holders: Holders::new(peers, sessions), counts: Arc::default() }
    }

    pub(crate) fn create(&self) -> Result<BlobWriter, BlobError> {
        BlobWriter::create(self.holders.folder())
    }

    /// Returns once the blob is on this machine's disk, and on another one's if any takes it now. Otherwise the leader
    /// adds that copy later.
    pub(crate) async fn commit(&self, writer: BlobWriter) -> Result<Committed, BlobError> {
        let sealed = writer.seal().await?;
        // Pinned before any holder can list it.
        let committed = Committed {
            pin: self.holders.folder().pin(sealed.blob(), limits::BLOB_PIN_LINGER),
            replica: self.replica.clone(),
        };
        let is_copied = self.copy_elsewhere(&sealed).await?;
        sealed.store().await?;
        let machines = 1 + usize::from(is_copied);
        self.counts.lock().add_committed(committed.blob(), machines);
        Ok(committed)
    }

    /// Returns whether a machine took the copy. One that has just fallen asleep delays this until its session ends.
    async fn copy_elsewhere(&self, sealed: &SealedBlob) -> Result<bool, BlobError> {
        let members = members(&self.replica.known());
        let mut reasons = Vec::new();
        for member in targets(&members, self.holders.own()) {
            match self.holders.client(member.holder) {
                Err(absence) => reasons.push(reason(member, &absence)),
                Ok(client) => match self.holders.put(&client, sealed.blob(), sealed.reader()?).await {
                    Ok(()) => return Ok(true),
                    Err(TransferError::Local(error)) => return Err(error),
                    Err(error) => reasons.push(reason(member, &error)),
                },
            }
        }
        if let Some(why) = summary(&reasons) {
            tracing::debug!(why, "a blob has one copy for now");
        }
        Ok(false)
    }

    pub(crate) fn copies(&self, blobs: &[BlobRef]) -> CopyStatus {
        let members = members(&self.replica.known());
        CopyStatus {
            machines: self.counts.lock().fewest(blobs),
            has_other_machine: !targets(&members, self.holders.own()).is_empty(),
        }
    }

    pub(crate) fn copies_of_job(&self, state: &ClusterState, job: &JobRecord) -> CopyStatus {
        self.copies(&copies::blobs_of(state, job))
    }

    /// Opens a blob, after fetching it if it is not here. The file stays readable when the blob is deleted.
    pub(crate) async fn open(&self, blob: &BlobRef) -> Result<File, BlobError> {
        if let Some(file) = self.holders.folder().read(*blob).await? {
            return Ok(file);
        }
        match self.fetch(*blob, &self.replica.known()).await {
            // A coordinator that is behind may not know the holder yet.
            Err(BlobError::Lost) => {
                let state = self.replica.read().await;
                let state = state.map_err(|error| BlobError::Unavailable(error.to_string()))?;
                self.fetch(*blob, &state).await
            }
            fetched => fetched,
        }
    }

    async fn fetch(&self, blob: BlobRef, state: &ClusterState) -> Result<File, BlobError> {
        let mut members = members(state);
        members.retain(|member| member.holder != self.holders.own());
        let mut reasons = Vec::new();
        for member in &members {
            match self.holders.client(member.holder) {
                Err(absence) => reasons.push(reason(member, &absence)),
                Ok(client) => match self.holders.get(&client, blob).await {
                    Ok(file) => return Ok(file),
                    Err(TransferError::Missing) => {}
                    Err(TransferError::Local(error)) => return Err(error),
                    Err(error) => reasons.push(reason(member, &error)),
                },
            }
        }
        if reasons.is_empty() && epoch::is_just_restored(&self.replica) {
            reasons.push("machines that joined after the backup may still return".to_owned());
        }
        Err(summary(&reasons).map_or(BlobError::Lost, BlobError::Unavailable))
    }

    /// Why a coordinator that is running may not be removed yet: it has data that no other holder could send.
    pub(crate) async fn refuses_removal(&self, number: u64) -> Option<String> {
        let state = self.replica.known();
        if state.coordinators.len() < 2 || state.batches.blobs().next().is_none() {
            return None;
        }
        let listings = self.holders.list(&members(&state)).await;
        let leaving = Holder::Coordinator(number);
        placement::has_last_copy(leaving, &state, &listings).then(|| {
            format!(
                "coordinator {number} has the only reachable copy of some batch files: they are being copied, so \
                 try again in a few minutes, or delete them"
            )
        })
    }

    /// Counts copies. While this coordinator leads, it also deletes unused blobs and restores lost copies.
    pub(crate) async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(upkeep::run(&self)).await;
    }
}

fn reason(member: &Member, cause: &impl Display) -> String {
    format!("{}: {cause}", member.name)
}

/// `None` without reasons.
fn summary(reasons: &[String]) -> Option<String> {
    let (named, others) = reasons.split_at(reasons.len().min(MAX_NAMED_MACHINES));
    match others.len() {
        _ if named.is_empty() => None,
        0 => Some(named.join("; ")),
        more => Some(format!("{}; and {more} more", named.join("; "))),
    }
}
