//! Tokenises a conversation in pieces, and remembers recent ones: every turn of an agent repeats all earlier turns.
//!
//! A tokenizer first splits its text at added tokens, and then treats each split alone. So a text that is cut before
//! such a token gives the ids of the whole.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use aho_corasick::{AhoCorasick, MatchKind};
use parking_lot::Mutex;
use pomona_common::{RecentlyUsed, limits};
use sha2::{Digest, Sha256};
use tokenizers::{AddedToken, Tokenizer};

use crate::TextError;

/// Shorter pieces are joined with the next: tokenising them takes hardly longer than finding them.
const MIN_PIECE_BYTES: usize = 256;
/// Memory of a remembered piece beside its tokens: its key, its place in the map, and an allocation.
const ENTRY_BYTES: usize = 128;

/// The caller's cache salt and the digest of a text. Callers share no pieces, so that timing reveals no other caller's
/// prompts.
type Key = (u64, [u8; 32]);

#[derive(Debug, Clone, Copy)]
struct Token {
    id: u32,
    /// Byte offset of its end in its piece.
    end: u32,
}

/// A tokenizer with its recent pieces.
#[derive(Debug)]
pub(crate) struct PieceTokenizer {
    tokenizer: Arc<Tokenizer>,
    /// `None` for a tokenizer that cannot be cut safely.
    cuts: Option<Cuts>,
    min_piece_bytes: usize,
    remembered: Mutex<RecentlyUsed<Key, Arc<[Token]>>>,
}

/// The added tokens that a tokenizer finds before it normalises a text.
#[derive(Debug)]
struct Cuts {
    /// Finds the same matches as the tokenizer.
    finder: AhoCorasick,
    /// By pattern, whether a piece may begin with it.
    begins_piece: Vec<bool>,
}

impl Cuts {
    fn of(tokenizer: &Tokenizer) -> Option<Self> {
        let added = tokenizer.get_added_tokens_decoder().into_values();
        let added: Vec<AddedToken> = added.filter(|token| !token.normalized).collect();
        // A token that counts only as a word of its own depends on the text beyond a cut.
        if added.iter().any(|token| token.single_word || token.content.is_empty()) {
            return None;
        }

        // White space at a cut may belong to the token on its other side.
        let begins_piece =
            |token: &AddedToken| !token.lstrip && !token.content.starts_with(char::is_whitespace);
        let mut finder = AhoCorasick::builder();
        let finder = finder.match_kind(MatchKind::LeftmostLongest);
        Some(Self {
            finder: finder.build(added.iter().map(|token| &token.content)).ok()?,
            begins_piece: added.iter().map(begins_piece).collect(),
        })
    }

    fn offsets<'a>(&'a self, text: &'a str) -> impl Iterator<Item = usize> {
        let found = self.finder.find_iter(text);
        found.filter(|found| self.begins_piece[found.pattern().as_usize()]).map(|found| found.start())
    }
}

impl PieceTokenizer {
    pub(crate) fn new(tokenizer: Arc<Tokenizer>) -> Self {
        Self {
            cuts: Cuts::of(&tokenizer),
            tokenizer,
            min_piece_bytes: MIN_PIECE_BYTES,
            remembered: Mutex::new(RecentlyUsed::new(limits::REMEMBERED_TOKENS_BYTES / 2)),
        }
    }

    /// The id of each token of a text, with the byte offset of its end.
    pub(crate) fn encode(&self, text: &str, cache_salt: u64) -> Result<Vec<(u32, usize)>, TextError> {
        let (mut tokens, mut start) = (Vec::new(), 0);
        for piece in self.pieces(text) {
            let of_piece = self.encode_piece(piece, cache_salt)?;
            tokens.extend(of_piece.iter().map(|token| (token.id, start + token.end as usize)));
            start += piece.len();
        }
        Ok(tokens)
    }

    /// Cuts a text. A longer text with the same start has the same pieces, but for the last.
    fn pieces<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let (mut pieces, mut start) = (Vec::new(), 0);
        for cut in self.cuts.iter().flat_map(|cuts| cuts.offsets(text)) {
            if cut - start >= self.min_piece_bytes {
                pieces.push(&text[start..cut]);
                start = cut;
            }
        }
        pieces.push(&text[start..]);
        pieces
    }

    fn encode_piece(&self, piece: &str, cache_salt: u64) -> Result<Arc<[Token]>, TextError> {
        let key = (cache_salt, Sha256::digest(piece).into());
        if let Some(tokens) = self.remembered.lock().get(key) {
            return Ok(tokens);
        }

        let encoding = self.tokenizer.encode(piece, false);
        let encoding = encoding.map_err(|error| TextError::Tokenizer(error.to_string()))?;
        let pairs = encoding.get_ids().iter().zip(encoding.get_offsets());
        let tokens: Arc<[Token]> = pairs.map(|(id, (_, end))| Token { id: *id, end: *end as u32 }).collect();

        self.remembered.lock().insert(key, tokens.clone(), ENTRY_BYTES + size_of_val(&*tokens));
        Ok(tokens)
    }
}
