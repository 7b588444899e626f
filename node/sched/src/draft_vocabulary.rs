//! Selects the subset of a large vocabulary from which an MTP head drafts, to make its output layer cheaper.
//!
//! Tokenizers give each writing system its own ranges of token ids, with frequent tokens first. So the text so far
//! predicts the next tokens in two ways: earlier tokens recur, and new tokens have ids close to other recently
//! introduced tokens. A token outside the subset only costs a rejected draft, because the model verifies drafts against
//! its whole vocabulary.
//!
//! A *page* is a run of consecutive token ids, and a *band* is a run of pages. The *tail* is the range of high ids that
//! holds the rarer languages.

#[cfg(test)]
mod tests;

/// Number of consecutive token ids in a page, the unit of selection. The value matches the number of rows that one
/// threadgroup of Metal's matrix-vector kernel computes.
const PAGE_TOKENS: u32 = 8;
/// Size of the draft vocabulary in pages: 73,728 tokens, or 29.7 % of Qwen3.5's 248,320.
const KEPT_PAGES: usize = 9216;
/// Minimum vocabulary size, in pages, for which a subset is used. Qwen3-Next's 151,936 tokens would only be halved, and
/// the subset would miss up to 8 % of a Chinese text, because common Chinese and English token ids are interleaved.
const MIN_PAGES: usize = 3 * KEPT_PAGES;
/// This many pages at the end of the vocabulary are always kept: Qwen has its special and tool-call tokens there.
const SPECIAL_PAGES: usize = 64;
/// Only this many of a text's latest tokens are examined, which bounds the time of a selection.
const WINDOW_TOKENS: usize = 32_768;
/// Maximum number of pages that are selected because their tokens occur in the text. Recently used pages have priority.
const MAX_USED_PAGES: usize = KEPT_PAGES / 2;
/// Number of consecutive pages in a band. Pages whose tokens do not occur in the text are selected in whole bands.
const BAND_PAGES: usize = 128;
/// Neighbouring bands on each side over which a band's score is smoothed.
const SMOOTHING_BANDS: usize = 4;
/// Number of tokens since a page's last use at which its contribution to its band's score has decayed to a quarter. The
/// decay lets the selection follow a change of language quickly.
const DECAY_TOKENS: f32 = 256.0;
/// Prior score of the first band of token ids. The prior of later bands falls by Zipf's law.
const PRIOR: f32 = 0.1;
/// First page of the vocabulary's tail, where Qwen3.5 has the tokens of languages other than English and Chinese. Each
/// such language is scattered over more than `KEPT_PAGES` pages, so a subset would miss 5 % or more of its tokens.
const TAIL_PAGE: usize = 2 * KEPT_PAGES;
/// The whole vocabulary is used if at least this many of the text's last [`RECENT_TOKENS`] tokens are in the tail,
/// which indicates one of the rarer languages. Counting the tokens that the subset missed would not distinguish those
/// languages from Chinese or code.
const MIN_TAIL_TOKENS: usize = 8;
const RECENT_TOKENS: usize = 256;

/// The subset of the output layer used for drafting, as pages of consecutive token ids. The first token id of a page is
/// its index times `PAGE_TOKENS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DraftVocabulary {
    pages: Vec<u32>,
}

/// A page of token ids that occurs in the text.
struct UsedPage {
    page: usize,
    /// Tokens since the page's last use.
    age: usize,
    uses: u32,
}

impl DraftVocabulary {
    /// Consecutive token ids in a page.
    pub const PAGE_TOKENS: u32 = PAGE_TOKENS;

    /// Selects the draft vocabulary for continuing a text; `None` if the whole vocabulary should be used.
    pub fn after(prompt: &[u32], answer: &[u32], vocab: u32) -> Option<Self> {
        let count = (vocab / PAGE_TOKENS) as usize;
        if count < MIN_PAGES || !vocab.is_multiple_of(PAGE_TOKENS) {
            return None;
        }
        // Skip the placeholder ids of images, which lie beyond every vocabulary.
        let latest = prompt.iter().chain(answer).rev().take(WINDOW_TOKENS);
        let latest = latest.copied().filter(|token| *token < vocab);
        if is_in_tail(latest.clone(), count) {
            return None;
        }
        let used = used_pages(latest, count);
        let of_band = |band: usize| band * BAND_PAGES..count.min((band + 1) * BAND_PAGES);
        let candidates = (count - SPECIAL_PAGES..count)
            .chain(used.iter().take(MAX_USED_PAGES).map(|used| used.page))
            .chain(ranked_bands(&used, count).into_iter().flat_map(of_band));
        let mut is_kept = vec![false; count];
        let distinct = candidates.filter(|page| !std::mem::replace(&mut is_kept[*page], true));
        let mut pages: Vec<u32> = distinct.take(KEPT_PAGES).map(|page| page as u32).collect();
        pages.sort_unstable();
        Some(Self { pages })
    }

    /// The selected pages, in ascending order.
    pub fn pages(&self) -> &[u32] {
        &self.pages
    }

    /// The selected token ids, in ascending order.
    pub fn tokens(&self) -> impl Iterator<Item = u32> {
        self.pages.iter().flat_map(|page| page * PAGE_TOKENS..(page + 1) * PAGE_TOKENS)
    }

    /// Whether this token can be drafted.
    pub fn contains(&self, token: u32) -> bool {
        self.pages.binary_search(&(token / PAGE_TOKENS)).is_ok()
    }
}

/// Whether a text, given latest token first, is in one of the languages whose ids start at `TAIL_PAGE`.
fn is_in_tail(tokens: impl Iterator<Item = u32>, count: usize) -> bool {
    let tail = TAIL_PAGE..count - SPECIAL_PAGES;
    let pages = tokens.take(RECENT_TOKENS).map(|token| (token / PAGE_TOKENS) as usize);
    pages.filter(|page| tail.contains(page)).count() >= MIN_TAIL_TOKENS
}

/// Lists the vocabulary pages that contain these tokens, most recently used first. `tokens` must be newest first.
fn used_pages(tokens: impl Iterator<Item = u32>, count: usize) -> Vec<UsedPage> {
    let (mut uses, mut last_uses) = (vec![0; count], Vec::new());
    for (age, token) in tokens.enumerate() {
        let page = (token / PAGE_TOKENS) as usize;
        if uses[page] == 0 {
            last_uses.push((page, age));
        }
        uses[page] += 1;
    }
    let used = |(page, age): (usize, usize)| UsedPage { page, age, uses: uses[page] };
    last_uses.into_iter().map(used).collect()
}

/// Ranks all bands by how likely they are to contain the next token that the text has not used yet, best first. As in
/// Good-Turing estimation, pages used only rarely indicate where unseen tokens will fall.
fn ranked_bands(used: &[UsedPage], count: usize) -> Vec<usize> {
    let bands = count.div_ceil(BAND_PAGES);
    let mut evidence = vec![0.0; bands];
    for used in used {
        let recency = DECAY_TOKENS / (DECAY_TOKENS + used.age as f32);
        evidence[used.page / BAND_PAGES] += recency * recency / used.uses as f32;
    }
    let reach = SMOOTHING_BANDS + 1;
    let score = |band: usize| {
        let near = band.saturating_sub(SMOOTHING_BANDS)..bands.min(band + reach);
        let shares = near.map(|other| evidence[other] * (reach - band.abs_diff(other)) as f32);
        shares.sum::<f32>() / (reach * reach) as f32 + PRIOR / (band + 1) as f32
    };
    let scores: Vec<f32> = (0..bands).map(score).collect();
    let mut ranked: Vec<usize> = (0..bands).collect();
    ranked.sort_by(|a, b| scores[*b].total_cmp(&scores[*a]));
    ranked
}
