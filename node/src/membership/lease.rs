//! Ends a rented machine's lease: deletes all data of the cluster, tells the coordinators, and exits. A coordinator
//! triggers it, or the machine's own clock after the end of the lease, online or not.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use pomona_common::durable;
use pomona_common::protocol::instructions::Instructions;
use pomona_common::state_folder::node_entry::{MEMBERSHIP, MODELS, RENTED_MARKER};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::blocking::{BackgroundWrites, in_place};
use crate::files;
use crate::store;
use crate::store::vault::{self, Vault};
use crate::supervisor::Supervisor;

/// Interval between checks of the clock.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive checks past the end before the lease ends. After a start or a wake, a coordinator has this
/// long to say that it was prolonged.
const EXPIRY_GRACE_POLLS: u32 = 20;
/// Delay before files that could not be removed are tried again.
const DELETE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Time for pending writes to the emptied folder, which is then emptied again.
const WRITE_SETTLE_TIME: Duration = Duration::from_millis(500);
/// Marks that deletion has begun, so that it resumes after a power-off.
const DELETION_MARKER: &str = "evicting";
/// File with the end of the lease, in seconds since 1970, and the log index that it is from.
const LEASE_END_FILE: &str = "lease";
/// Folders that may be symbolic links to a user's disk: the models, and their name while they are moved into an
/// encrypted volume.
const LINKABLE_FOLDERS: [&str; 2] = [MODELS, vault::CLEAR];

/// When the lease ends.
#[derive(Debug, Clone, Copy, Default)]
struct LeaseTerm {
    /// Log index of the coordinator that said so.
    applied: u64,
    /// In seconds since 1970.
    ends_s: Option<u64>,
}

/// A handle on the node's lease; clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Lease(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    vault: Arc<Vault>,
    known: Mutex<LeaseTerm>,
    writes: BackgroundWrites,
    /// Whether the disk has refused the latest write.
    is_unsaved: Arc<AtomicBool>,
    end_requested: Notify,
    ending: AtomicBool,
    /// Whether everything is deleted.
    gone: watch::Sender<bool>,
}

impl Lease {
    /// Opens the lease of the node whose state is in `folder`, with the last known end.
    pub(crate) fn open(folder: &Path, vault: Arc<Vault>) -> Self {
        let kept = fs::read_to_string(folder.join(LEASE_END_FILE)).unwrap_or_default();
        let mut words = kept.split_whitespace();
        let mut number = || words.next().and_then(|word| word.parse().ok());
        let known = LeaseTerm { ends_s: number(), applied: number().unwrap_or(0) };
        Self(Arc::new(Inner {
            folder: folder.to_owned(),
            vault,
            known: Mutex::new(known),
            writes: BackgroundWrites::default(),
            is_unsaved: Arc::default(),
            end_requested: Notify::new(),
            ending: AtomicBool::new(false),
            gone: watch::Sender::new(false),
        }))
    }

    /// Records the end from instructions of the position `applied`. That position outlasts a start, since an end cannot be
    /// taken back.
    pub(crate) fn learn(&self, applied: u64, ends_s: Option<u64>) {
        let mut known = self.0.known.lock();
        // Ignores coordinators that lag behind, and all updates once the lease is ending.
        if !Instructions::replaces(applied, known.applied) || self.0.ending.load(Ordering::Acquire) {
            return;
        }
        known.applied = applied;
        // All instructions name the lease again.
        if std::mem::replace(&mut known.ends_s, ends_s) != ends_s {
            self.save(*known);
        }
    }

    fn save(&self, LeaseTerm { applied, ends_s }: LeaseTerm) {
        let (path, is_unsaved) = (self.0.folder.join(LEASE_END_FILE), self.0.is_unsaved.clone());
        let ends = ends_s.map_or("-".to_owned(), |ends_s| ends_s.to_string());
        self.0.writes.submit(move || {
            let saved = durable::write(&path, format!("{ends} {applied}"));
            let had_failed = is_unsaved.swap(saved.is_err(), Ordering::AcqRel);
            if let Some(error) = saved.err().filter(|_| !had_failed) {
                tracing::error!(%error, "failed to save the lease's end: check the disk");
            }
        });
    }

    /// The end that counts: none while a new one is on its way to the disk. Repeats a failed write, since after a restart
    /// the earlier end would cut a prolonged lease short.
    fn poll_end_s(&self) -> Option<u64> {
        let known = self.0.known.lock();
        if !self.0.writes.is_idle() {
            return None;
        }
        if self.0.is_unsaved.load(Ordering::Acquire) {
            self.save(*known);
        }
        known.ends_s
    }

    /// Ends the lease now, as a coordinator demands.
    pub(crate) fn end(&self) {
        self.0.end_requested.notify_one();
    }

    /// Remembers on disk that this machine is rented.
    pub(crate) fn note_rented(&self) {
        let path = self.0.folder.join(RENTED_MARKER);
        let ending = self.0.ending.load(Ordering::Acquire);
        if !ending
            && !path.exists()
            && let Err(error) = in_place(|| durable::write(&path, ""))
        {
            tracing::error!(%error, path = %path.display(), "failed to save this machine's rented role: check the disk");
        }
    }

    /// Handles this node's permanent exclusion. A rented machine has missed the order to leave, so its lease ends; any
    /// other machine keeps its data.
    pub(crate) fn on_revoked(&self) {
        if self.0.folder.join(RENTED_MARKER).exists() {
            self.end();
        }
    }

    /// Watches whether everything is deleted.
    pub(crate) fn gone(&self) -> watch::Receiver<bool> {
        self.0.gone.subscribe()
    }

    /// Waits for the end of the lease, cancels `working` to stop writes to the folder, and deletes everything.
    pub(crate) async fn run(
        self,
        supervisor: Supervisor,
        working: CancellationToken,
        stopped: CancellationToken,
    ) {
        if stopped.run_until_cancelled(self.ended()).await.is_none() {
            return;
        }
        tracing::info!("the lease is ending: removing all cluster data from this machine");
        {
            // Not during `learn`, which writes to the folder.
            let _known = self.0.known.lock();
            self.0.ending.store(true, Ordering::Release);
        }
        working.cancel();
        // Newer than every plan, so that no model is loaded again.
        supervisor.set_target(u64::MAX, Default::default()).await;
        loop {
            let outcome = self.destroy_twice().await;
            let Err(error) = outcome else {
                break;
            };
            tracing::error!(%error, "failed to remove some cluster data");
            if stopped.run_until_cancelled(tokio::time::sleep(DELETE_RETRY_DELAY)).await.is_none() {
                return;
            }
        }
        self.0.gone.send_replace(true);
    }

    /// Waits for a coordinator's order, or for the end by the local clock.
    async fn ended(&self) {
        // The first tick may be a moment away, so it does not count for the grace.
        let mut over = 0;
        while over <= EXPIRY_GRACE_POLLS {
            tokio::select! {
                () = self.0.end_requested.notified() => return,
                () = pomona_clocks::tick(EXPIRY_POLL_INTERVAL) => {}
            }
            let is_over = self.poll_end_s().is_some_and(|ends_s| pomona_clocks::settled_s() >= ends_s);
            over = if is_over { over + 1 } else { 0 };
        }
    }

    async fn destroy_twice(&self) -> io::Result<()> {
        for _ in 0..2 {
            let this = self.0.clone();
            let destroyed = tokio::task::spawn_blocking(move || {
                this.writes.flush();
                destroy(&this.folder, &this.vault)
            });
            destroyed.await.map_err(io::Error::other)??;
            tokio::time::sleep(WRITE_SETTLE_TIME).await;
        }
        Ok(())
    }
}

/// Resumes a deletion that a power-off interrupted. Runs before anything reads the folder.
///
/// # Errors
/// Something cannot be removed.
pub(crate) fn finish(folder: &Path) -> io::Result<()> {
    if folder.join(DELETION_MARKER).exists() {
        tracing::info!("the lease has ended: removing the remaining cluster data");
        destroy(folder, &Vault::at(folder))?;
    }
    Ok(())
}

/// Deletes everything at once if the machine is rented. The node must be stopped.
///
/// # Errors
/// Something cannot be removed.
pub(crate) fn destroy_if_rented(folder: &Path) -> io::Result<()> {
    if folder.join(RENTED_MARKER).exists() { destroy(folder, &Vault::at(folder)) } else { finish(folder) }
}

/// Whether the machine with this state folder has joined as a rented one.
pub fn is_rented(state: &pomona_common::StateFolder) -> bool {
    state.node().join(RENTED_MARKER).exists()
}

/// Forgets an earlier lease, because the machine joins anew.
///
/// # Errors
/// A file cannot be removed.
pub(crate) fn forget(folder: &Path) -> io::Result<()> {
    finish(folder)?;
    files::remove(&folder.join(RENTED_MARKER))?;
    files::remove(&folder.join(LEASE_END_FILE))
}

/// Deletes the tuning records and everything in the node's folder, the membership last, its key overwritten before.
/// Continues after an error, and returns the first one.
fn destroy(folder: &Path, vault: &Vault) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let marker = folder.join(DELETION_MARKER);
    // A full disk may refuse the marker, and must not keep the weights.
    let mut outcome =
        fs::File::create(&marker).and_then(|_| marker.ancestors().take(2).try_for_each(durable::sync));
    let mut note = |removed: io::Result<()>| {
        if outcome.is_ok() {
            outcome = removed;
        }
    };
    // First, so that the volume's key leaves memory whatever fails later.
    note(vault.close());
    note(files::remove(&crate::engines::tuning::folder(folder)));
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if name != MEMBERSHIP && name != DELETION_MARKER {
            let follow = LINKABLE_FOLDERS.iter().any(|linked| name == *linked);
            note(remove(&entry.path(), follow));
        }
    }
    // Deleted last: the node needs its membership to report that it is done.
    let membership = folder.join(MEMBERSHIP);
    if membership.exists() {
        for entry in fs::read_dir(&membership)? {
            note(remove(&entry?.path(), false));
        }
        note(fs::remove_dir_all(&membership));
    }
    outcome?;
    files::remove(&folder.join(DELETION_MARKER))
}

/// Removes one entry, files overwritten first. With `follow`, also removes the models behind a link, whose
/// other entries belong to the disk's owner.
fn remove(path: &Path, follow: bool) -> io::Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_symlink() {
        if follow && path.is_dir() {
            for entry in fs::read_dir(path)? {
                let entry = entry?.path();
                if store::is_of_model(&entry) {
                    remove(&entry, false)?;
                }
            }
        }
        return fs::remove_file(path);
    }
    if kind.is_dir() {
        return fs::remove_dir_all(path);
    }
    if kind.is_file() {
        overwrite(path)?;
    }
    fs::remove_file(path)
}

/// For small files with keys. The file system may keep old blocks, but a recovered directory entry finds only zeros.
fn overwrite(path: &Path) -> io::Result<()> {
    let length = fs::metadata(path)?.len().min(1 << 20) as usize;
    let mut file = fs::OpenOptions::new().write(true).open(path)?;
    file.write_all(&vec![0; length])?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(node: &Path) -> io::Result<()> {
        fs::create_dir_all(node.join("models/a__b"))?;
        fs::create_dir_all(node.join(MEMBERSHIP))?;
        fs::write(node.join("models/a__b/model.safetensors"), "weights")?;
        fs::write(node.join("membership/node.key"), "secret")?;
        fs::write(node.join("join.key"), "secret")
    }

    #[test]
    fn lease_cleanup_is_complete_and_resumes_after_interruption() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let node = folder.path().join("node");
        filled(&node)?;
        destroy(&node, &Vault::at(&node))?;
        assert_eq!(fs::read_dir(&node)?.count(), 0);
        // An interrupted deletion resumes only if its marker file exists.
        filled(&node)?;
        fs::remove_file(node.join("membership/node.key"))?;
        finish(&node)?;
        assert!(node.join(MEMBERSHIP).exists(), "nobody asked for that");
        fs::write(node.join(DELETION_MARKER), "")?;
        finish(&node)?;
        assert_eq!(fs::read_dir(&node)?.count(), 0);
        Ok(())
    }

    #[test]
    fn leaving_deletes_the_models_of_a_rented_machine_only() -> io::Result<()> {
        let state = tempfile::tempdir()?;
        let node = state.path().join("node");
        filled(&node)?;
        destroy_if_rented(&node)?;
        assert!(node.join("models/a__b/model.safetensors").exists());
        fs::write(node.join(RENTED_MARKER), "")?;
        destroy_if_rented(&node)?;
        assert_eq!(fs::read_dir(&node)?.count(), 0);
        Ok(())
    }

    #[test]
    fn cleanup_deletes_linked_model_storage_but_follows_no_other_links() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let (node, disk, home) =
            (folder.path().join("node"), folder.path().join("disk"), folder.path().join("home"));
        fs::create_dir_all(&home)?;
        fs::write(home.join("letter"), "mine")?;
        for linked in LINKABLE_FOLDERS {
            for (folder, file) in
                [("a__b", "model.safetensors"), ("c.fetch.partial", "config.json"), ("photos", "1.jpg")]
            {
                fs::create_dir_all(disk.join(folder))?;
                fs::write(disk.join(folder).join(file), "bytes")?;
            }
            fs::write(disk.join("notes"), "mine")?;
            fs::create_dir_all(&node)?;
            std::os::unix::fs::symlink(&disk, node.join(linked))?;
            std::os::unix::fs::symlink(&home, node.join("home"))?;
            std::os::unix::fs::symlink(home.join("letter"), node.join("letter"))?;
            destroy(&node, &Vault::at(&node))?;
            assert_eq!(fs::read_dir(&node)?.count(), 0);
            assert_eq!(fs::read_dir(&disk)?.count(), 2, "{linked}");
            assert!(disk.join("photos/1.jpg").exists() && fs::read_to_string(disk.join("notes"))? == "mine");
            assert_eq!(fs::read_to_string(home.join("letter"))?, "mine");
        }
        Ok(())
    }

    #[test]
    fn newest_lease_update_wins_and_persists() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let vault = Arc::new(Vault::at(folder.path()));
        let ends = |lease: &Lease| {
            let known = lease.0.known.lock();
            known.ends_s
        };
        let lease = Lease::open(folder.path(), vault.clone());
        lease.learn(7, Some(900));
        lease.learn(5, Some(100));
        assert_eq!(ends(&lease), Some(900), "one that lags behind knows no better");
        assert_eq!(ends(&Lease::open(folder.path(), vault.clone())), Some(900), "known after a restart");
        lease.learn(8, None);
        assert_eq!((ends(&lease), ends(&Lease::open(folder.path(), vault.clone()))), (None, None));
        lease.learn(9, Some(50));
        forget(folder.path())?;
        assert_eq!(ends(&Lease::open(folder.path(), vault)), None);
        Ok(())
    }

    #[test]
    fn a_disk_that_refuses_writes_loses_no_term_and_keeps_no_weights() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let node = folder.path().join("node");
        filled(&node)?;
        for refused in [LEASE_END_FILE, DELETION_MARKER] {
            fs::create_dir(node.join(refused))?;
        }
        let open = || Lease::open(&node, Arc::new(Vault::at(&node)));
        let lease = open();
        lease.learn(7, Some(900));
        assert_eq!(open().poll_end_s(), None);
        fs::remove_dir(node.join(LEASE_END_FILE))?;
        lease.poll_end_s();
        assert_eq!(open().poll_end_s(), Some(900));
        assert!(destroy(&node, &Vault::at(&node)).is_err());
        assert!(!node.join("models").exists());
        Ok(())
    }

    #[test]
    fn tuning_records_go_with_the_lease() -> io::Result<()> {
        let state = tempfile::tempdir()?;
        let (node, tuning) = (state.path().join("node"), state.path().join("tuning"));
        filled(&node)?;
        fs::create_dir(&tuning)?;
        fs::write(tuning.join("shape.json"), "{}")?;
        destroy(&node, &Vault::at(&node))?;
        assert!(!tuning.exists());
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_that_is_prolonged_within_the_grace_does_not_end() -> io::Result<()> {
        for (ends_s, has_ended) in [(Some(u64::MAX), false), (None, false), (Some(0), true)] {
            let folder = tempfile::tempdir()?;
            let lease = Lease::open(folder.path(), Arc::new(Vault::at(folder.path())));
            lease.learn(1, Some(0));
            let mut ended = std::pin::pin!(lease.ended());

            let grace = EXPIRY_POLL_INTERVAL * EXPIRY_GRACE_POLLS;
            assert!(tokio::time::timeout(grace - EXPIRY_POLL_INTERVAL / 2, &mut ended).await.is_err());

            lease.learn(2, ends_s);
            assert_eq!(tokio::time::timeout(10 * grace, &mut ended).await.is_ok(), has_ended, "{ends_s:?}");
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_revocation_wipes_only_a_rented_machine() -> io::Result<()> {
        for (was_rented, has_joined_anew, is_wiped) in
            [(false, false, false), (true, true, false), (true, false, true)]
        {
            let folder = tempfile::tempdir()?;
            let lease = Lease::open(folder.path(), Arc::new(Vault::at(folder.path())));
            if was_rented {
                lease.note_rented();
            }
            if has_joined_anew {
                forget(folder.path())?;
            }

            lease.on_revoked();
            let ended = tokio::time::timeout(Duration::from_mins(10), lease.ended()).await;
            assert_eq!(ended.is_ok(), is_wiped, "{was_rented} {has_joined_anew}");
        }
        Ok(())
    }
}
