//! Records on disk what runs, so that the next process finds a kill that took this one, or the whole Mac, along. It
//! counts like one that was seen.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pomona_common::{ModelName, durable};
use pomona_probe::{KillCause, KillTally};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::blocking::BackgroundWrites;
use crate::files::{self, write_json};
use crate::supervisor::Message;

/// File with the running engine, in the node's folder.
const FILE: &str = "engine.json";
/// Searches for reports: those of events before a boot are written for some minutes after it.
const LOOKS: u32 = 10;
/// Interval between two searches.
const APART: Duration = Duration::from_mins(1);

/// An engine with something loaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Running {
    tally: KillTally,
    /// Since when that is so, in milliseconds since 1970.
    began_ms: u64,
    /// The model to blame if it is killed.
    suspect: ModelName,
}

/// What an earlier process left that did not end well.
#[derive(Debug)]
pub(super) enum Left {
    Nothing,
    /// The system killed its engine.
    Killed(ModelName, KillCause),
    /// Not known yet: reports may come.
    Unknown(Running),
}

#[derive(Debug)]
pub(super) struct LastRun {
    path: PathBuf,
    /// Content of the file, even if it could not be written.
    written: Option<Running>,
    writes: BackgroundWrites,
}

impl LastRun {
    /// Opens the file in this folder, and takes out what an earlier process left there. Call it before the engine
    /// starts: later kills do not concern the earlier process.
    pub(super) fn open(folder: &Path) -> (Self, Left) {
        let (path, before) = (folder.join(FILE), before(folder));
        let read = |path: &Path| -> Option<Running> { serde_json::from_slice(&fs::read(path).ok()?).ok() };
        let left = match read(&path) {
            Some(last) => match last.tally.of_group() {
                Some(cause) => {
                    remove(&path);
                    Left::Killed(last.suspect, cause)
                }
                None => {
                    // Searched for until reports have had their time, even over further starts.
                    let _ = durable::rename(&path, &before);
                    Left::Unknown(last)
                }
            },
            None => read(&before).map_or(Left::Nothing, Left::Unknown),
        };
        (Self { path, written: None, writes: BackgroundWrites::default() }, left)
    }

    /// Records what runs, if that has changed.
    pub(super) fn note(&mut self, tally: &KillTally, suspect: Option<&ModelName>) {
        let Some(suspect) = suspect else {
            return self.forget();
        };
        let is_known = |written: &Running| written.tally == *tally && written.suspect == *suspect;
        if self.written.as_ref().is_some_and(is_known) {
            return;
        }
        let running =
            Running { tally: tally.clone(), began_ms: pomona_clocks::wall_ms(), suspect: suspect.clone() };
        let (path, content) = (self.path.clone(), running.clone());
        self.writes.submit(move || {
            if let Err(error) = write_json(&path, &content) {
                tracing::warn!(%error, lasting = true, "failed to write the engine's run marker");
            }
        });
        // Only once: a full disk does not get emptier by trying every second.
        self.written = Some(running);
    }

    /// Forgets the last run: nothing runs any more, and the reason is known.
    pub(super) fn forget(&mut self) {
        if self.written.take().is_some() {
            let path = self.path.clone();
            self.writes.submit(move || remove(&path));
        }
    }
}

/// The process id of the engine that the node with this folder runs with a model, or ran when it was killed.
pub fn engine_pid(folder: &Path) -> Option<u32> {
    let running: Running = serde_json::from_slice(&fs::read(folder.join(FILE)).ok()?).ok()?;
    Some(running.tally.pid())
}

/// File with the run that reports are searched for.
fn before(folder: &Path) -> PathBuf {
    folder.join("engine-before.json")
}

fn remove(path: &Path) {
    if let Err(error) = files::remove(path) {
        tracing::warn!(%error, "failed to remove the engine's run marker");
    }
}

/// Searches for what killed an earlier process's engine, for as long as reports may come.
pub(super) async fn find_kill(left: Running, folder: PathBuf, messages: mpsc::WeakSender<Message>) {
    let began = UNIX_EPOCH + Duration::from_millis(left.began_ms);
    if let Some(cause) = reported(&left.tally, began).await
        && let Some(messages) = messages.upgrade()
    {
        let model = left.suspect;
        let _ = messages.send(Message::KilledBefore { model, cause }).await;
    }
    remove(&before(&folder));
}

/// Waits for a report that explains a kill, which may take some minutes.
pub(super) async fn reported(tally: &KillTally, began: SystemTime) -> Option<KillCause> {
    for _ in 0..LOOKS {
        let tally = tally.clone();
        let found = tokio::task::spawn_blocking(move || tally.report_since(began)).await;
        match found.ok()? {
            Ok(None) => tokio::time::sleep(APART).await,
            Ok(cause) => return cause,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(%error, "cannot read the system's kill reports, so those kills are not counted");
                }
                return None;
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn name(name: &str) -> ModelName {
        name.parse().unwrap_or_else(|error| panic!("{error}"))
    }

    #[test]
    fn last_run_is_kept_for_crash_reports_and_cleared_on_clean_exit() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let tally = KillTally::of(std::process::id());
        let (mut first, left) = LastRun::open(folder.path());
        assert_matches!(left, Left::Nothing);
        first.note(&tally, Some(&name("small")));
        first.note(&tally, Some(&name("large")));
        drop(first);
        for _ in 0..2 {
            let (mut next, left) = LastRun::open(folder.path());
            assert_matches!(left, Left::Unknown(run) if run.tally == tally && run.suspect == name("large"));
            next.note(&tally, Some(&name("small")));
            next.note(&tally, None);
        }
        remove(&before(folder.path()));
        assert_matches!(LastRun::open(folder.path()).1, Left::Nothing);
        fs::write(folder.path().join("engine.json"), "half a fi")?;
        assert_matches!(LastRun::open(folder.path()).1, Left::Nothing);
        Ok(())
    }

    #[test]
    fn kill_in_a_surviving_cgroup_is_reported_once() -> io::Result<()> {
        let (folder, group) = (tempfile::tempdir()?, tempfile::tempdir()?);
        fs::write(group.path().join("memory.events"), "oom 3\noom_kill 3\n")?;
        let number = std::os::unix::fs::MetadataExt::ino(&fs::metadata(group.path())?);
        let text = serde_json::json!({
            "tally": { "pid": 7, "boot": "", "system": null,
                "group": { "folder": group.path(), "number": number, "kills": 2 } },
            "began_ms": 0, "suspect": "large",
        });
        fs::write(folder.path().join("engine.json"), text.to_string())?;
        assert_matches!(LastRun::open(folder.path()).1, Left::Killed(model, KillCause::Group(None)) if model == name("large")
        );
        assert_matches!(LastRun::open(folder.path()).1, Left::Nothing);
        Ok(())
    }
}
