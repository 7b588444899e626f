//! Hash-chained logs on this coordinator's disk. The replicated state keeps only their latest entries.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_common::{ClusterId, StateFolder};
use pomona_decide::{AuditBook, AuditEntry, ClusterState};
use pomona_journal::{Bounds, Journal};
use pomona_raft::Replica;
use tokio_util::sync::CancellationToken;

/// Room for some ten thousand changes.
const CHANGE_LOG_SIZE: Bounds = Bounds { file_bytes: 1 << 20, files: 8 };
/// Room for some twenty thousand requests to clouds. Checking the log reads all of it.
const SPILL_LOG_SIZE: Bounds = Bounds { file_bytes: 1 << 20, files: 16 };
/// Pause after a failed write, as on a full disk.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(crate) struct Chain {
    folder: PathBuf,
    bounds: Bounds,
    book: fn(&ClusterState) -> &AuditBook,
}

impl Chain {
    /// Log of operators' changes. Each cluster has its own folder, so that the log of a previous cluster here is
    /// neither read as this one's nor lost.
    pub(crate) fn changes(state: &Path, cluster: ClusterId) -> Self {
        Self {
            folder: StateFolder::new(state).coordinator().join("audit").join(cluster.to_string()),
            bounds: CHANGE_LOG_SIZE,
            book: |state| &state.audit,
        }
    }

    /// Log of requests sent to clouds, likewise by cluster.
    pub(crate) fn spills(state: &Path, cluster: ClusterId) -> Self {
        Self {
            folder: StateFolder::new(state).coordinator().join("spills").join(cluster.to_string()),
            bounds: SPILL_LOG_SIZE,
            book: |state| &state.clouds.spills,
        }
    }

    /// All known entries, the oldest first: those on disk, and those of the state, which is read after the files.
    pub(crate) fn entries(&self, replica: &Replica) -> Vec<AuditEntry> {
        let folder = self.folder.display();
        let on_disk = read(&self.folder).unwrap_or_else(|error| {
            tracing::error!(%error, %folder, "cannot read the audit log from disk");
            Vec::new()
        });
        let state = replica.known();
        let book = (self.book)(&state);
        let (head, _) = book.head();
        if on_disk.last().is_some_and(|last| last.number > head) {
            tracing::error!(head, %folder, "the audit log on disk has entries that are not in the replicated log");
        }
        with_state(on_disk, book)
    }

    /// Writes new entries to disk until `stop` is cancelled.
    pub(crate) async fn keep(self, replica: Replica, stop: CancellationToken) {
        let mut state = replica.state();
        let mut written = None;
        loop {
            let seen = state.borrow_and_update().clone();
            let head = (self.book)(&seen).head();
            if written != Some(head) {
                let (this, last) = (self.clone(), written.map(|(number, _)| number));
                let write = move || write(&this.folder, this.bounds, (this.book)(&seen), last);
                match tokio::task::spawn_blocking(write).await {
                    Ok(Ok(())) => written = Some(head),
                    Ok(Err(error)) => {
                        tracing::error!(%error, lasting = true, "cannot write the audit log: check the disk")
                    }
                    Err(error) => tracing::error!(%error, "cannot write the audit log"),
                }
            }
            tokio::select! {
                changed = state.changed() => if changed.is_err() {
                    return;
                },
                () = tokio::time::sleep(RETRY_DELAY), if written != Some(head) => {}
                () = stop.cancelled() => return,
            }
        }
    }
}

/// Merges the entries on disk with those of the state. An altered entry then occurs twice, which breaks the chain when
/// it is checked. Entries beyond the end of the state are left out: they are forged, or older than a restore of the
/// cluster.
fn with_state(mut on_disk: Vec<AuditEntry>, book: &AuditBook) -> Vec<AuditEntry> {
    on_disk.retain(|entry| entry.number <= book.head().0);
    let is_unwritten = |entry: &&AuditEntry| !on_disk.contains(entry);
    let unwritten: Vec<AuditEntry> = book.latest.iter().filter(is_unwritten).cloned().collect();
    on_disk.extend(unwritten);
    on_disk.sort_by_key(|entry| entry.number);
    on_disk
}

fn read(folder: &Path) -> std::io::Result<Vec<AuditEntry>> {
    let lines = pomona_journal::lines(folder)?;
    // Skips lines that a crash has truncated.
    let entries = lines.iter().filter_map(|line| serde_json::from_str(line).ok());
    Ok(entries.collect())
}

/// `last` is the number of the last entry written, if known; else it is read from the files.
fn write(folder: &Path, bounds: Bounds, book: &AuditBook, last: Option<u64>) -> std::io::Result<()> {
    let (head, _) = book.head();
    let last = match last.filter(|last| *last <= head) {
        Some(last) => last,
        None => {
            let numbers = read(folder)?.into_iter().map(|entry| entry.number);
            numbers.filter(|number| *number <= head).max().unwrap_or(0)
        }
    };
    let mut journal = Journal::open(folder, bounds)?;
    for entry in book.latest.iter().filter(|entry| entry.number > last) {
        journal.add(&serde_json::to_string(entry)?, true)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use pomona_decide::audit::verify;
    use pomona_decide::{AuditRecord, Audited, ClusterState, Command, apply};

    use super::*;

    fn record(at_s: u64) -> AuditRecord {
        AuditRecord {
            by: "ann".into(),
            action: "knobs.set".into(),
            subject: String::new(),
            detail: String::new(),
            at_s,
        }
    }

    /// The log of so many changes, at these times.
    fn changed(times: u64, at_s: impl Fn(u64) -> u64) -> AuditBook {
        let mut state = ClusterState::default();
        apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
        for version in 1..=times {
            let set = pomona_common::Fallbacks { version, ..pomona_common::Fallbacks::default() };
            let (by, at_s) = ("ann".into(), at_s(version));
            let command = Command::SetFallbacks(pomona_decide::Revision { set, by, at_s });
            let record = record(at_s);
            apply(&mut state, &Command::Audited(Box::new(Audited { record, command })));
        }
        state.audit
    }

    #[test]
    fn on_disk_tampering_breaks_the_hash_chain() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let book = changed(9, |version| version);
        write(folder.path(), CHANGE_LOG_SIZE, &book, None)?;
        write(folder.path(), CHANGE_LOG_SIZE, &book, None)?;
        let whole = read(folder.path())?;
        assert_eq!(whole.len(), 9);
        let start = Some(pomona_decide::AuditHash::default());
        assert_eq!(verify(start, &with_state(whole, &book)), Ok(()));
        // One entry altered and the rest hashed again: valid by itself, but not what the state has.
        let forged = changed(9, |version| version + u64::from(version == 4));
        let forged: Vec<AuditEntry> = forged.latest.into_iter().collect();
        assert_eq!(verify(start, &forged), Ok(()));
        assert_eq!(verify(start, &with_state(forged, &book)), Err(4));

        // An entry far beyond the end is not shown, and later ones are still written.
        let mut far = book.latest.back().cloned().ok_or(std::io::ErrorKind::NotFound)?;
        far.number = 1_000_000;
        Journal::open(folder.path(), CHANGE_LOG_SIZE)?.add(&serde_json::to_string(&far)?, true)?;
        let shown = with_state(read(folder.path())?, &book);
        assert_eq!(shown.last().map(|last| last.number), Some(9));
        let longer = changed(12, |version| version);
        write(folder.path(), CHANGE_LOG_SIZE, &longer, None)?;
        assert_eq!(read(folder.path())?.len(), 9 + 1 + 3);
        assert_eq!(verify(start, &with_state(read(folder.path())?, &longer)), Ok(()));
        Ok(())
    }
}
