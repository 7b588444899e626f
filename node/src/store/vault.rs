//! The model store of a rented machine is an encrypted volume. Its key comes from the coordinators in every session, is
//! kept in memory only, and is withheld once the machine is shut out. So a disk that is taken out, or a machine that
//! never comes back, reveals nothing.
//!
//! The volume is an encrypted APFS image (`hdiutil`), mounted at the models folder. Other systems have no such volume
//! without an administrator: there the store stays unencrypted, and a warning is logged once.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_common::state_folder::node_entry;
use pomona_common::{StoreKey, durable};

/// The image, beside the folder that it is mounted at.
const IMAGE: &str = "models.sparsebundle";
/// The image while it is created. An interrupted one is discarded.
const NEW_IMAGE: &str = "models.new.sparsebundle";
/// Unencrypted models from before the image existed, until they are moved into it.
pub(crate) const CLEAR: &str = "models.clear";
/// Size limit of the image, which takes only the space of its content.
const MAX_IMAGE_SIZE: &str = "8t";
const PROGRAM: &str = "hdiutil";
/// Bytes copied between two checks for a shutdown.
const COPY_BLOCK_BYTES: usize = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time between attempts to attach a volume that was open before.
const REATTACH_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum State {
    /// No key yet: the machine is not rented, or no coordinator has sent the key.
    Closed,
    /// Nothing may be written to the store meanwhile. Also after macOS has unmounted the volume, as at a logout.
    Opening,
    Open,
    /// Nothing may be written to the store, where it would lie in the clear.
    Failed(String),
    /// The node stops or leaves: the volume is not opened again.
    Ended,
}

/// Why no model may be written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unwritable {
    #[error("{0}")]
    Failed(String),
    #[error("this node is shutting down")]
    Ended,
}

#[derive(Debug)]
pub(crate) struct Vault {
    /// The node's state folder.
    folder: PathBuf,
    /// Program that creates and mounts images; none on other systems than macOS.
    program: Option<PathBuf>,
    is_mounted: fn(&Path) -> bool,
    state: Mutex<State>,
    /// Held while volumes are attached or detached.
    work: Mutex<()>,
    /// Set from the first attachment until the volume is closed. Never taken while `state` is held.
    attachment: Mutex<Option<Attachment>>,
}

#[derive(Debug)]
struct Attachment {
    key: StoreKey,
    last_attempt: Instant,
}

impl Vault {
    pub(crate) fn at(folder: &Path) -> Self {
        let program = pomona_common::platform::is_macos().then(|| PROGRAM.into());
        Self::with(folder, program, is_mounted)
    }

    fn with(folder: &Path, program: Option<PathBuf>, is_mounted: fn(&Path) -> bool) -> Self {
        Self {
            folder: folder.to_owned(),
            program,
            is_mounted,
            state: Mutex::new(State::Closed),
            work: Mutex::new(()),
            attachment: Mutex::new(None),
        }
    }

    pub(crate) fn state(&self) -> State {
        let state = self.lock().clone();
        if state == State::Open && self.is_ejected() { State::Opening } else { state }
    }

    /// Waits until models may be written, so that none is stored outside the encrypted volume.
    pub(crate) async fn writable(self: &Arc<Self>) -> Result<(), Unwritable> {
        loop {
            self.reattach();
            match self.state() {
                State::Closed | State::Open => return Ok(()),
                State::Opening => tokio::time::sleep(POLL_INTERVAL).await,
                State::Failed(why) => return Err(Unwritable::Failed(why)),
                State::Ended => return Err(Unwritable::Ended),
            }
        }
    }

    fn is_ejected(&self) -> bool {
        self.program.is_some() && !(self.is_mounted)(&self.models())
    }

    /// Attaches the volume in the background if it was open and is no longer mounted.
    pub(crate) fn reattach(self: &Arc<Self>) {
        if let Some(key) = self.begin_again(Instant::now()) {
            tracing::warn!(lasting = true, "the encrypted volume is no longer mounted: attaching it again");
            let vault = self.clone();
            drop(tokio::task::spawn_blocking(move || vault.open(&key)));
        }
    }

    /// Like [`begin`](Self::begin), for a volume that was open before. Returns its key.
    fn begin_again(&self, now: Instant) -> Option<StoreKey> {
        let mut attachment = self.attachment.lock();
        let Attachment { key, last_attempt } = attachment.as_mut()?;
        let mut state = self.lock();
        let is_due = match *state {
            State::Open => self.is_ejected(),
            State::Failed(_) => now.saturating_duration_since(*last_attempt) >= REATTACH_INTERVAL,
            State::Closed | State::Opening | State::Ended => false,
        };
        if !is_due {
            return None;
        }

        *state = State::Opening;
        *last_attempt = now;
        Some(key.clone())
    }

    /// Marks the volume as opening. Returns whether [`open`](Self::open) is to be called.
    pub(crate) fn begin(&self) -> bool {
        let mut state = self.lock();
        let begins = matches!(*state, State::Closed | State::Failed(_));
        if begins {
            *state = State::Opening;
        }
        begins
    }

    /// The folder whose disk the open volume grows on.
    pub(crate) fn disk(&self) -> Option<&Path> {
        (self.program.is_some() && self.state() == State::Open).then_some(self.folder.as_path())
    }

    /// Opens the volume after [`begin`](Self::begin). Blocks for seconds: not for async tasks.
    pub(crate) fn open(&self, key: &StoreKey) {
        let opened = self.attach(key);
        let mut state = self.lock();
        if *state != State::Opening {
            return;
        }
        *state = match opened {
            Ok(()) => State::Open,
            Err(error) => {
                tracing::error!(%error, lasting = true, "cannot open the encrypted store, so this node cannot copy models");
                State::Failed(format!("cannot open the encrypted store: {error}"))
            }
        };
    }

    /// Mounts the volume, creating it if necessary, and moves unencrypted models into it.
    fn attach(&self, key: &StoreKey) -> io::Result<()> {
        let _work = self.work.lock();
        self.check_not_closing()?;
        let Some(program) = &self.program else {
            tracing::warn!("this rented machine stores its models unencrypted: encrypted volumes need macOS");
            return Ok(());
        };
        let (models, image) = (self.models(), self.folder.join(IMAGE));
        let is_mounted = (self.is_mounted)(&models);
        if is_mounted && !image.exists() {
            return Err(io::Error::other(format!(
                "another volume is mounted at {}; a rented machine keeps models on one of its own: unmount it",
                models.display()
            )));
        }
        // A killed process may have left the volume mounted.
        if !is_mounted {
            let passphrase = key.passphrase();
            if !image.exists() {
                self.create(program, &passphrase)?;
            }
            self.set_aside()?;
            attach_at(program, &image, &models, &passphrase)?;
            if !(self.is_mounted)(&models) {
                let at = models.display();
                return Err(io::Error::other(format!(
                    "the volume is not mounted at {at} after attaching it"
                )));
            }
        }
        if self.clear().exists() {
            self.migrate_models(&self.clear(), &models)?;
        }
        *self.attachment.lock() = Some(Attachment { key: key.clone(), last_attempt: Instant::now() });
        tracing::info!("this rented machine stores its models on an encrypted volume");
        Ok(())
    }

    fn create(&self, program: &Path, passphrase: &str) -> io::Result<()> {
        let new = self.folder.join(NEW_IMAGE);
        if new.is_dir() {
            fs::remove_dir_all(&new)?;
        }
        let kind = ["create", "-encryption", "AES-256", "-stdinpass"];
        let shape = ["-type", "SPARSEBUNDLE", "-fs", "APFS", "-size", MAX_IMAGE_SIZE];
        let name = ["-volname", "Pomona models"];
        let create = [kind.as_slice(), &shape, &name].concat();
        run(program, &create, &new, Some(passphrase))?;
        durable::publish(&new, &self.folder.join(IMAGE))
    }

    /// Moves unencrypted models away from the mount point and creates an empty folder there. A symbolic link moves too:
    /// otherwise the volume would be mounted on the other disk.
    fn set_aside(&self) -> io::Result<()> {
        let (models, clear) = (self.models(), self.clear());
        let is_there = fs::symlink_metadata(&models).is_ok_and(|meta| {
            let mut entries = fs::read_dir(&models).into_iter().flatten();
            meta.file_type().is_symlink() || entries.next().is_some()
        });
        if is_there {
            if clear.exists() {
                return Err(io::Error::other(format!(
                    "there are models in {} and in {}: remove one of them",
                    models.display(),
                    clear.display()
                )));
            }
            durable::rename(&models, &clear)?;
        }
        fs::create_dir_all(&models)
    }

    /// Moves models, folder by folder, to another volume. An interrupted move resumes.
    fn migrate_models(&self, from: &Path, to: &Path) -> io::Result<()> {
        for entry in fs::read_dir(from)? {
            let entry = entry?;
            let target = to.join(entry.file_name());
            if super::opens_other_spelling(&target) {
                return Err(io::Error::other(format!(
                    "the encrypted volume ignores letter case, and has another spelling of {}: rename or remove that folder",
                    entry.path().display()
                )));
            }
            if entry.file_type()?.is_dir() {
                fs::create_dir_all(&target)?;
                self.migrate_models(&entry.path(), &target)?;
            } else {
                self.copy(&entry.path(), &target)?;
                durable::sync(to)?;
                fs::remove_file(entry.path())?;
            }
        }
        // The models folder may have been a symbolic link.
        if fs::symlink_metadata(from)?.file_type().is_symlink() {
            return fs::remove_file(from);
        }
        fs::remove_dir(from)
    }

    /// Copies a file, but stops early if the node shuts down.
    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (mut from, mut to) = (fs::File::open(from)?, fs::File::create(to)?);
        let mut block = vec![0; COPY_BLOCK_BYTES];
        loop {
            self.check_not_closing()?;
            match from.read(&mut block)? {
                0 => return to.sync_all(),
                read => to.write_all(block.get(..read).unwrap_or_default())?,
            }
        }
    }

    fn check_not_closing(&self) -> io::Result<()> {
        match self.state() {
            State::Ended => Err(io::Error::other("this node is shutting down")),
            _ => Ok(()),
        }
    }

    /// Unmounts the volume, whichever process mounted it, so that its key leaves memory. It is not opened again.
    ///
    /// # Errors
    /// The volume stays mounted.
    pub(crate) fn close(&self) -> io::Result<()> {
        // Before the lock is taken: running work checks the state and stops.
        *self.lock() = State::Ended;
        let _work = self.work.lock();
        *self.attachment.lock() = None;
        if let Some(program) = &self.program
            && self.folder.join(IMAGE).exists()
            && (self.is_mounted)(&self.models())
        {
            run(program, &["detach", "-force"], &self.models(), None)?;
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn models(&self) -> PathBuf {
        self.folder.join(node_entry::MODELS)
    }

    fn clear(&self) -> PathBuf {
        self.folder.join(CLEAR)
    }
}

fn attach_at(program: &Path, image: &Path, folder: &Path, passphrase: &str) -> io::Result<()> {
    let at = folder.to_string_lossy();
    let how = ["attach", "-stdinpass", "-nobrowse", "-owners", "on"];
    let attach = [how.as_slice(), &["-mountpoint", &at]].concat();
    run(program, &attach, image, Some(passphrase))
}

/// Whether the models folder has an encrypted volume that is not mounted, so that weights would lie in the clear. Any
/// process can ask, also before a coordinator has sent the key. A Mac that is no longer rented may still have an image.
pub(crate) fn is_unmounted(models: &Path) -> bool {
    [IMAGE, node_entry::RENTED_MARKER].into_iter().all(|name| models.with_file_name(name).exists())
        && !is_mounted(models)
}

/// Whether a volume is mounted there. A link to another disk is no mount: that disk belongs to the user.
fn is_mounted(folder: &Path) -> bool {
    let device = |path: &Path| fs::symlink_metadata(path).ok().map(|meta| meta.dev());
    let above = folder.parent().and_then(device);
    device(folder).is_some_and(|device| above.is_some_and(|above| above != device))
}

/// Runs the program. The key goes over standard input, which other processes cannot read.
fn run(program: &Path, arguments: &[&str], last: &Path, key: Option<&str>) -> io::Result<()> {
    let mut child = Command::new(program)
        .args(arguments)
        .arg(last)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // The program reads to the end: a newline would be part of the key.
        input.write_all(key.unwrap_or_default().as_bytes())?;
    }
    let ended = child.wait_with_output()?;
    if ended.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&ended.stderr);
    let what = arguments.first().copied().unwrap_or_default();
    Err(io::Error::other(format!("{} {what} failed: {}", program.display(), stderr.trim())))
}

#[cfg(test)]
mod tests;
