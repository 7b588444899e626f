//! Remembers which files were decoded: a conversation sends all its images again in every turn.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use pomona_common::vision::ImageSize;
use pomona_image::{FileDigest, ImageError};

/// Files of one generation: the screenshots of a hundred conversations, in less than a megabyte.
const GENERATION_FILES: usize = 4096;

/// The caller's cache salt and the file. Callers share no verdicts, so that timing reveals no other caller's images.
pub(super) type Key = (u64, FileDigest);
pub(super) type Verdict = Result<ImageSize, ImageError>;

/// Shared by all endpoints of a process, as its decoding threads are.
pub(super) static VERDICTS: Mutex<Verdicts> = Mutex::new(Verdicts::new());

/// Two generations approximate LRU: a verdict that is used moves to the young one.
#[derive(Debug)]
pub(super) struct Verdicts {
    young: BTreeMap<Key, Verdict>,
    old: BTreeMap<Key, Verdict>,
}

impl Verdicts {
    const fn new() -> Self {
        Self { young: BTreeMap::new(), old: BTreeMap::new() }
    }

    pub(super) fn get(&mut self, key: Key) -> Option<Verdict> {
        if let Some(verdict) = self.old.remove(&key) {
            self.insert(key, verdict);
        }
        self.young.get(&key).cloned()
    }

    pub(super) fn insert(&mut self, key: Key, verdict: Verdict) {
        if self.young.len() >= GENERATION_FILES {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, verdict);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_in_use_stay_while_others_are_forgotten() {
        let key = |salt: usize| (salt as u64, FileDigest([0; 32]));
        let size = ImageSize { width: 3, height: 2 };
        let mut verdicts = Verdicts::new();
        for salt in 0..3 * GENERATION_FILES {
            verdicts.insert(key(salt), Ok(size));
            assert_eq!(verdicts.get(key(0)), Some(Ok(size)));
        }
        assert_eq!(verdicts.get(key(1)), None);
        assert!(verdicts.young.len() + verdicts.old.len() <= 2 * GENERATION_FILES);
    }
}
