//! The rows of a table that each token takes.

/// The constants are those that a model's files store.
#[derive(Debug, Clone)]
pub struct NgramHash {
    /// For a token, the one before it, and so on.
    pub(super) multipliers: Vec<u64>,
    pub(super) head_rows: Vec<u64>,
    pub(super) head_offsets: Vec<u64>,
    pub(super) end_of_text: u32,
}

impl NgramHash {
    /// Earlier tokens that the rows of a token depend on.
    pub fn past_tokens(&self) -> usize {
        self.multipliers.len() - 1
    }

    /// The row of each head for each token from `first` on. `text` has to begin at its start, or at least
    /// [`Self::past_tokens`] before `first`.
    pub fn rows_of(&self, text: &[u32], first: usize) -> Vec<u64> {
        let heads_per_ngram = self.head_rows.len() / self.past_tokens();
        let mut rows = Vec::with_capacity(text.len().saturating_sub(first) * self.head_rows.len());
        for at in first..text.len() {
            // The end of a text stands for all tokens before it, and before the prompt.
            let earlier = text[..at].iter().rev().copied().take_while(|token| *token != self.end_of_text);
            let earlier = earlier.chain(std::iter::repeat(self.end_of_text));

            let mut hash = u64::from(text[at]).wrapping_mul(self.multipliers[0]);
            let mut heads = self.head_rows.iter().zip(&self.head_offsets);
            for (multiplier, token) in self.multipliers[1..].iter().zip(earlier) {
                hash ^= u64::from(token).wrapping_mul(*multiplier);
                rows.extend(
                    heads
                        .by_ref()
                        .take(heads_per_ngram)
                        .map(|(rows, offset)| hash.checked_rem(*rows).unwrap_or(0) + offset),
                );
            }
        }
        rows
    }

    pub(super) fn is_blank(&self) -> bool {
        self.head_rows.iter().all(|rows| *rows == 0)
    }

    /// Rows that a table needs; `None` if a head has none, or too many to count.
    pub(super) fn rows(&self) -> Option<u64> {
        let mut heads = self.head_rows.iter().zip(&self.head_offsets);
        heads.try_fold(0, |most: u64, (rows, offset)| {
            Some(most.max(offset.checked_add(*rows).filter(|_| *rows > 0)?))
        })
    }
}
