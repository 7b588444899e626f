//! Drafts tokens by n-gram lookup (prompt lookup decoding): if the last tokens occurred earlier in the text, what
//! followed then may follow again.

use pomona_common::vision::is_image_id;

/// Lengths of the indexed n-grams. The longer n-grams help to choose among the many occurrences of a common phrase.
const ORDERS: [usize; 3] = [3, 6, 12];
/// Matches of at least this many tokens are all treated as equally reliable.
const LONG_MATCH: usize = 32;
/// Prior probability that a match continues for one more token, for match lengths of 3, 4 to 7, 8 to 15, 16 to 31, and
/// more.
const FIRST_CHANCES: [f64; 5] = [0.3, 0.55, 0.8, 0.9, 0.96];
/// Number of tokens in the moving average of the probability that a match continues, for the shortest matches. The
/// number doubles with each longer range of match lengths in `FIRST_CHANCES`.
const CHANCE_MEMORY: u32 = 8;
/// Hash table slots per token. `MIN_SLOTS` and `MAX_SLOTS` keep the table between 256 KiB and 4 MiB. A collision only
/// loses a match.
const SLOTS_PER_TOKEN: usize = 8;
const MIN_SLOTS: usize = 1 << 16;
const MAX_SLOTS: usize = 1 << 20;
/// Maximum number of output tokens to allow for when sizing the hash table.
const MAX_EXPECTED_TOKENS: usize = 8192;
/// 2⁶⁴ divided by the golden ratio, for multiplicative hashing.
const HASH_FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;

/// An earlier occurrence of the text's last tokens.
#[derive(Debug, Clone, Copy)]
struct Match {
    /// Position of the token that followed that occurrence.
    next: usize,
    len: usize,
}

/// N-gram index of one growing text. Each new token costs constant time.
#[derive(Debug, Clone)]
pub(crate) struct Lookup {
    /// Hash table from an n-gram to the position after its latest occurrence, or 0.
    ends: Vec<u32>,
    /// Number of tokens that are indexed.
    indexed: usize,
    current: Option<Match>,
    /// Probability that a match continues for one more token, by match length. Updated on every token, even without
    /// drafting, to detect cheaply when the output starts to copy earlier text.
    chances: [f64; FIRST_CHANCES.len()],
}

/// The index into `Lookup::chances` for a match of this length.
fn kind_of(match_len: usize) -> usize {
    match_len.clamp(2, LONG_MATCH).ilog2() as usize - 1
}

impl Lookup {
    /// Indexes a text that may grow by `left` tokens.
    pub(crate) fn new(tokens: &[u32], left: u32) -> Self {
        let expected = tokens.len() + MAX_EXPECTED_TOKENS.min(left as usize);
        let slots = (SLOTS_PER_TOKEN * expected).clamp(MIN_SLOTS, MAX_SLOTS);
        let mut lookup = Self {
            ends: vec![0; slots.next_power_of_two()],
            indexed: tokens.len().saturating_sub(1),
            current: None,
            chances: FIRST_CHANCES,
        };
        for end in 1..tokens.len() {
            lookup.index(&tokens[..end]);
        }
        lookup.extend(tokens);
        lookup
    }

    /// Indexes the tokens that were appended since the last call.
    pub(crate) fn extend(&mut self, tokens: &[u32]) {
        for end in self.indexed + 1..=tokens.len() {
            self.push(&tokens[..end]);
        }
        self.indexed = tokens.len();
    }

    fn push(&mut self, tokens: &[u32]) {
        if let Some(Match { next, len }) = self.current {
            let (continues, kind) = (tokens.last() == tokens.get(next), kind_of(len));
            let chance = &mut self.chances[kind];
            *chance += (f64::from(u8::from(continues)) - *chance) / f64::from(CHANCE_MEMORY << kind);
            self.current = continues.then_some(Match { next: next + 1, len: len + 1 });
        }
        // Skip matches at the very end of the text. They arise when two of the new n-grams hash to the same slot, so
        // that the second reads the position that the first just wrote.
        for next in self.index(tokens).into_iter().filter(|next| *next < tokens.len()) {
            let pairs = tokens[..next].iter().rev().zip(tokens.iter().rev());
            let len = pairs.take(LONG_MATCH).take_while(|(a, b)| a == b).count();
            if len >= ORDERS[0] && self.current.is_none_or(|current| len > current.len) {
                self.current = Some(Match { next, len });
            }
        }
    }

    /// Inserts the n-grams at the end of `tokens` into the hash table, and returns the positions that they overwrite.
    fn index(&mut self, tokens: &[u32]) -> [usize; ORDERS.len()] {
        let mut earlier = [0; ORDERS.len()];
        for (order, earlier) in ORDERS.into_iter().zip(&mut earlier) {
            let Some(start) = tokens.len().checked_sub(order) else {
                break;
            };
            let mix = |hash: u64, token: &u32| (hash ^ u64::from(*token)).wrapping_mul(HASH_FACTOR);
            let hash = tokens[start..].iter().fold(HASH_FACTOR, mix);
            let slot = (hash >> 40) as usize & (self.ends.len() - 1);
            *earlier = std::mem::replace(&mut self.ends[slot], tokens.len() as u32) as usize;
        }
        earlier
    }

    /// Whether the current match is long enough to be more than a coincidence.
    pub(crate) fn has_long_match(&self) -> bool {
        self.current.is_some_and(|found| found.len >= ORDERS[1])
    }

    /// Expected number of accepted tokens in a draft of this length; `None` without a match.
    pub(crate) fn expected(&self, depth: u32) -> Option<f64> {
        let len = self.current?.len;
        let (mut chance, mut sum) = (1.0, 0.0);
        for len in len..len + depth as usize {
            chance *= self.chances[kind_of(len)];
            sum += chance;
        }
        Some(sum)
    }

    /// Drafts up to `depth` tokens, stopping before an image. Empty without a match.
    pub(crate) fn draft(&self, tokens: &[u32], depth: u32) -> Vec<u32> {
        // If the tokens after the earlier occurrence run out, the text is repeating itself, so cycle through them.
        let following = self.current.map_or(&[][..], |found| &tokens[found.next..]);
        let drafts = following.iter().copied().cycle().take(depth as usize);
        drafts.take_while(|token| !is_image_id(*token)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draft(tokens: &[u32], depth: u32) -> Vec<u32> {
        Lookup::new(tokens, 1000).draft(tokens, depth)
    }

    #[test]
    fn drafts_end_before_an_image() {
        let image = pomona_common::vision::IMAGE_ID_BIT | 9;
        assert_eq!(draft(&[1, 2, 3, 4, image, 5, 1, 2, 3], 4), [4]);
    }

    #[test]
    fn drafts_continue_the_longest_match() {
        assert!(draft(&[1, 2, 3, 4, 9, 2, 3], 4).is_empty());
        assert_eq!(draft(&[1, 2, 3, 4, 5, 9, 1, 2, 3], 2), [4, 5]);
        assert_eq!(draft(&[1, 2, 1, 2, 1], 5), [2, 1, 2, 1, 2]);
        let longer_is_earlier = [1, 2, 3, 4, 5, 6, 70, 4, 5, 6, 80, 1, 2, 3, 4, 5, 6];
        assert_eq!(draft(&longer_is_earlier, 1), [70]);
    }

    #[test]
    fn a_copy_is_found_in_a_long_context_and_again_after_a_change() {
        let mut tokens: Vec<u32> = (0..100_000).collect();
        let mut lookup = Lookup::new(&tokens, 1000);
        assert_eq!(lookup.expected(7), None);
        tokens.extend(90_000..90_020);
        lookup.extend(&tokens);
        assert_eq!(lookup.draft(&tokens, 2), [90_020, 90_021]);
        tokens.push(7);
        lookup.extend(&tokens);
        assert_eq!(lookup.expected(7), None);
        tokens.extend(90_021..90_030);
        lookup.extend(&tokens);
        assert_eq!(lookup.draft(&tokens, 1), [90_030]);
    }

    #[test]
    fn matches_that_do_not_continue_lower_the_expectation() {
        let mut tokens = vec![1, 2, 3, 100, 1, 2, 3];
        let mut lookup = Lookup::new(&tokens, 1000);
        let first = lookup.expected(1).unwrap();
        tokens.extend((101..130).flat_map(|other| [other, 1, 2, 3]));
        lookup.extend(&tokens);
        assert!(lookup.expected(1).unwrap() < first / 4.0);
    }
}
