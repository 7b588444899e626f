//! Saved results of days: with all policies they take hours, so an interrupted command can resume.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::path::Path;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::day::figures::Figures;
use crate::day::traces::Hour;
use crate::policy::Tuning;

/// Names all that decides a day beside its policy, load and seed: the program itself, the requests, what is tuned and
/// how long it is.
pub fn origin(program: &[u8], hour: &Hour, tuning: Tuning, hours: u64) -> String {
    let mut hasher = DefaultHasher::new();
    (program, hour, format!("{tuning:?}"), hours).hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// A line of the file.
#[derive(Serialize, Deserialize)]
struct Line<F> {
    origin: String,
    figures: F,
}

/// A file with the figures of days, each written when it ends.
pub struct Kept {
    origin: String,
    file: Mutex<File>,
}

impl Kept {
    /// Begins the file anew, beside the one before it. When that is to be resumed, the days in it that are of the same
    /// origin are taken over, and returned.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub fn open(path: &Path, origin: String, resume: bool) -> io::Result<(Self, Vec<Figures>)> {
        let before = path.with_extension("before.jsonl");
        let text = match fs::rename(path, &before) {
            Ok(()) if resume => fs::read_to_string(&before)?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => String::new(),
        };
        // The last line may have been cut off.
        let lines = text.lines().filter_map(|line| serde_json::from_str::<Line<Figures>>(line).ok());
        let days: Vec<Figures> =
            lines.filter(|line| line.origin == origin).map(|line| line.figures).collect();
        let kept = Self { origin, file: Mutex::new(File::create(path)?) };
        days.iter().try_for_each(|day| kept.add(day))?;
        Ok((kept, days))
    }

    /// Writes a day down.
    ///
    /// # Errors
    /// The disk does not take it.
    pub fn add(&self, figures: &Figures) -> io::Result<()> {
        let line = Line { origin: self.origin.clone(), figures };
        let text = serde_json::to_string(&line)? + "\n";
        let mut file = self.file.lock();
        file.write_all(text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::day::figures::Share;
    use crate::policy::Policy;

    #[test]
    fn cached_days_are_reused_only_for_the_same_origin() {
        let day = Figures {
            policy: Policy::Split,
            load: 70,
            seed: 3,
            joules_per_token: 2.1 / 3.0,
            machines: vec![Share::default()],
            ..Figures::default()
        };
        let hour = Hour::fitted(0);
        let of = |program: &[u8]| origin(program, &hour, Tuning::BEST, 8);
        assert_eq!(of(b"one"), of(b"one"));
        assert_ne!(of(b"one"), of(b"another"));

        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("day.jsonl");
        let open = |program: &[u8], resume| Kept::open(&path, of(program), resume).unwrap();
        let (kept, had) = open(b"one", true);
        assert!(had.is_empty());
        kept.add(&day).unwrap();
        kept.add(&day).unwrap();
        // The power went while the second was written.
        let whole = fs::read_to_string(&path).unwrap();
        fs::write(&path, &whole[..whole.len() - 9]).unwrap();
        let (_, had) = open(b"one", true);
        assert_eq!(had.len(), 1);
        assert_eq!(serde_json::to_string(&had[0]).unwrap(), serde_json::to_string(&day).unwrap());
        assert!(open(b"another", true).1.is_empty());
        assert!(open(b"one", true).1.is_empty(), "the other one began the file anew");
    }
}
