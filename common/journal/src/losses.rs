//! Counts of lines that could not be written, which survive a restart.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// Days that are remembered; readers copy the counts long before they are dropped.
pub const MAX_LOSS_DAYS: usize = 64;
/// One block, which holds all days. It is allocated early, so that most file systems can rewrite it when they are full.
const FILE_BYTES: usize = 4096;
const DAY_S: u64 = 86_400;

/// Lost lines by the start of their day (UTC), in seconds since 1970.
pub type LossesByDay = BTreeMap<u64, u64>;

/// The counts of one journal. Clones share them.
#[derive(Debug, Clone)]
pub struct Losses {
    path: PathBuf,
    counts: Arc<Mutex<Counts>>,
}

#[derive(Debug)]
struct Counts {
    by_day: LossesByDay,
    is_saved: bool,
}

impl Losses {
    /// Reads the counts of a journal's folder. A missing or damaged file counts as none.
    pub fn open(folder: &Path) -> Self {
        let path = folder.join("losses");
        let text = fs::read_to_string(&path).unwrap_or_default();
        let parse = |line: &str| {
            let (day_s, count) = line.split_once(' ')?;
            day_s.parse().ok().zip(count.parse().ok())
        };
        let counts = Counts {
            by_day: text.lines().filter_map(parse).take(MAX_LOSS_DAYS).collect(),
            is_saved: text.len() == FILE_BYTES,
        };
        Self { path, counts: Arc::new(Mutex::new(counts)) }
    }

    /// Counts a line of this time, in memory only.
    pub fn add(&self, at_s: u64) {
        let mut counts = self.counts();
        let count = counts.by_day.entry(at_s - at_s % DAY_S).or_default();
        *count = count.saturating_add(1);
        if counts.by_day.len() > MAX_LOSS_DAYS {
            counts.by_day.pop_first();
        }
        counts.is_saved = false;
    }

    pub fn by_day(&self) -> LossesByDay {
        self.counts().by_day.clone()
    }

    /// Writes the counts if they have changed. `add` never waits for this write.
    ///
    /// # Errors
    /// The file cannot be written; the next call tries again.
    pub fn save(&self) -> io::Result<()> {
        if std::mem::replace(&mut self.counts().is_saved, true) {
            return Ok(());
        }
        let lines = self.by_day().into_iter();
        let lines = lines.map(|(day_s, count)| format!("{day_s} {count}\n")).collect::<Vec<_>>().concat();
        let mut options = OpenOptions::new();
        let file = options.create(true).write(true).truncate(false).mode(0o600).open(&self.path);
        file.and_then(|file| file.write_all_at(format!("{lines:FILE_BYTES$}").as_bytes(), 0))
            .inspect_err(|_| self.counts().is_saved = false)
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_survive_a_failed_save_and_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("usage");
        let losses = Losses::open(&folder);
        for at_s in [DAY_S, 2 * DAY_S - 1, 2 * DAY_S] {
            losses.add(at_s);
        }
        assert!(losses.save().is_err(), "the folder is missing");
        fs::create_dir(&folder).unwrap();
        losses.save().unwrap();
        assert_eq!(Losses::open(&folder).by_day(), [(DAY_S, 2), (2 * DAY_S, 1)].into());
    }

    #[test]
    fn loss_file_has_fixed_size_and_keeps_recent_days() {
        let folder = tempfile::tempdir().unwrap();
        let losses = Losses::open(folder.path());
        for days in [0, 1000] {
            (0..days).for_each(|day| losses.add(day * DAY_S));
            losses.save().unwrap();
            assert_eq!(fs::read(&losses.path).unwrap().len(), FILE_BYTES);
        }
        let days = Losses::open(folder.path()).by_day();
        assert_eq!((days.len(), days.get(&(999 * DAY_S))), (MAX_LOSS_DAYS, Some(&1)));
    }
}
