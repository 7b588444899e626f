//! Remembers which files were decoded: a conversation sends all its images again in every turn.

use parking_lot::Mutex;
use pomona_common::RecentlyUsed;
use pomona_common::vision::ImageSize;
use pomona_image::{FileDigest, ImageError};

/// Files of one generation: the screenshots of a hundred conversations, in less than a megabyte.
const GENERATION_FILES: usize = 4096;

/// The caller's cache salt and the file. Callers share no verdicts, so that timing reveals no other caller's images.
pub(super) type Key = (u64, FileDigest);
pub(super) type Verdict = Result<ImageSize, ImageError>;

/// Shared by all endpoints of a process, as its decoding threads are.
pub(super) static VERDICTS: Mutex<RecentlyUsed<Key, Verdict>> =
    Mutex::new(RecentlyUsed::new(GENERATION_FILES));
