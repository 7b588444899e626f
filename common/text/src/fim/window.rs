//! Decides how much of an editor's prompt is kept, so that consecutive keystrokes share a cached prefix.

use std::hash::{DefaultHasher, Hash, Hasher};

use pomona_common::limits;

/// Tokens by which a possible beginning of the prefix is recognised.
const ANCHOR_TOKENS: usize = 8;

/// Most tokens of each part. They depend on the model alone: a request that only fills the cache has to be cut like
/// the keystrokes that follow it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Window {
    pub(super) prefix: usize,
    /// Shared with the cursor's line.
    pub(super) suffix: usize,
    pub(super) files: usize,
}

impl Window {
    /// Divides a context, with llama-server's ratio of three to one between prefix and suffix.
    pub(super) fn of(context: u32) -> Self {
        let for_answer = limits::SHORT_MAX_TOKENS.min(context / 4);
        let room = (context - for_answer) as usize;
        let around_cursor = room.min(limits::FILL_CURSOR_TOKENS);
        Self {
            prefix: around_cursor / 4 * 3,
            // Two marks count here.
            suffix: (around_cursor / 4).saturating_sub(2),
            files: room - around_cursor,
        }
    }

    /// Index of the first token to keep of those before the cursor, of which `borrowed` exceed the prefix's share.
    ///
    /// Keeping exactly the last tokens would move the beginning with each new one, and nothing would be cached. So up to a
    /// third more is dropped, up to the place with the smallest hash. That place depends on the text alone: it also
    /// stays when an editor slides its own window.
    pub(super) fn start(self, tokens: &[u32], borrowed: usize) -> usize {
        let earliest = tokens.len().saturating_sub(self.prefix + borrowed);
        if earliest == 0 {
            return 0;
        }
        let hash = |anchor: &[u32]| {
            let mut hasher = DefaultHasher::new();
            anchor.hash(&mut hasher);
            hasher.finish()
        };
        let anchors = tokens[earliest..].windows(ANCHOR_TOKENS).take(self.prefix / 3);
        let smallest = anchors.enumerate().min_by_key(|(_, anchor)| hash(anchor));
        earliest + smallest.map_or(0, |(offset, _)| offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_context_keeps_room_for_the_answer() {
        let expected = Window { prefix: 1536, suffix: 510, files: 29_696 };
        assert_eq!(Window::of(32_768), expected);
        for context in [0, 1, 64, 512, 2048, 4096] {
            let window = Window::of(context);
            assert!(window.prefix + window.suffix + window.files <= (context - context / 4) as usize);
        }
    }

    #[test]
    fn prefix_beginning_rarely_moves_while_the_file_grows_or_slides() {
        let (window, file) = (Window::of(32_768), (0..10_000).collect::<Vec<_>>());
        assert_eq!(window.start(&file[..1536], 0), 0);
        for sent in [10_000, 2500] {
            let mut beginnings = Vec::new();
            // 500 new lines of ten tokens.
            for cursor in (5000..10_000_usize).step_by(10) {
                let tokens = &file[cursor.saturating_sub(sent)..cursor];
                let kept = &tokens[window.start(tokens, 0)..];
                assert!((1024..=1536).contains(&kept.len()), "{}", kept.len());
                beginnings.push(kept[0]);
            }
            beginnings.dedup();
            assert!(beginnings.len() < 50, "{beginnings:?}");
        }
    }
}
