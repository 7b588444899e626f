//! The part of a large vocabulary from which an MTP head drafts.
//!
//! Tokenizers keep each script in ranges of ids, with its frequent tokens first. So a text predicts its next tokens in
//! two ways: it repeats its own, and new ones lie near those that were new lately. A token outside the part only costs
//! a draft, because the model checks drafts against its whole vocabulary.

#[cfg(test)]
mod tests;

/// Tokens of a page. A threadgroup of Metal's matrix-vector products computes as many rows.
const PAGE_TOKENS: u32 = 8;
/// 73,728 tokens, or 29.7 % of Qwen3.5's 248,320.
const KEPT_PAGES: usize = 9216;
/// Smaller vocabularies stay whole. Of Qwen3-Next's 151,936 tokens half would be saved, and its common Chinese tokens
/// lie among the English ones, so up to 8 % of a Chinese text would be missed.
const MIN_PAGES: usize = 3 * KEPT_PAGES;
/// The last pages are always kept: Qwen has its special and tool-call tokens there.
const SPECIAL_PAGES: usize = 64;
/// Latest tokens of a text that count, which bounds the time of a choice.
const WINDOW_TOKENS: usize = 32_768;
/// Pages that are kept because the text has used them, the latest first.
const MAX_USED_PAGES: usize = KEPT_PAGES / 2;
/// Pages of a band, the unit in which unused pages are rated.
const BAND_PAGES: usize = 128;
/// Bands on each side that share in a band's evidence.
const SMOOTHING_BANDS: usize = 4;
/// Age in tokens at which a page's evidence has fallen to a quarter, so that a change of language is followed soon.
const DECAY_TOKENS: f32 = 256.0;
/// Score of the first band without evidence. It falls by Zipf's law.
const PRIOR: f32 = 0.1;
/// First page of the tail. Qwen3.5 has the languages other than English and Chinese there, each scattered over more
/// pages than are kept, which would miss 5 % and more of their tokens.
const TAIL_PAGE: usize = 2 * KEPT_PAGES;
/// A text drafts from the whole vocabulary while this many of its [`RECENT_TOKENS`] lie in the tail. Counting missed
/// tokens instead does not tell these languages from Chinese or code.
const MIN_TAIL_TOKENS: usize = 8;
const RECENT_TOKENS: usize = 256;

/// The pages of the output layer that drafts read. Page `p` has the tokens from `p * PAGE_TOKENS` on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DraftVocabulary {
    pages: Vec<u32>,
}

/// A page that a text has used.
struct UsedPage {
    page: usize,
    /// Tokens since its last use.
    age: usize,
    uses: u32,
}

impl DraftVocabulary {
    /// Tokens of a page.
    pub const PAGE_TOKENS: u32 = PAGE_TOKENS;

    /// Chooses the pages for the tokens after a text; `None` for a vocabulary or a text that needs all of them.
    pub fn after(prompt: &[u32], answer: &[u32], vocab: u32) -> Option<Self> {
        let count = (vocab / PAGE_TOKENS) as usize;
        if count < MIN_PAGES || !vocab.is_multiple_of(PAGE_TOKENS) {
            return None;
        }
        // Image ids lie beyond every vocabulary.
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

    /// In ascending order.
    pub fn pages(&self) -> &[u32] {
        &self.pages
    }

    /// The tokens of the pages, in ascending order.
    pub fn tokens(&self) -> impl Iterator<Item = u32> {
        self.pages.iter().flat_map(|page| page * PAGE_TOKENS..(page + 1) * PAGE_TOKENS)
    }

    /// Whether a draft can be this token.
    pub fn contains(&self, token: u32) -> bool {
        self.pages.binary_search(&(token / PAGE_TOKENS)).is_ok()
    }
}

/// Whether a text, the latest token first, is in a language of the tail.
fn is_in_tail(tokens: impl Iterator<Item = u32>, count: usize) -> bool {
    let tail = TAIL_PAGE..count - SPECIAL_PAGES;
    let pages = tokens.take(RECENT_TOKENS).map(|token| (token / PAGE_TOKENS) as usize);
    pages.filter(|page| tail.contains(page)).count() >= MIN_TAIL_TOKENS
}

/// The pages of some tokens; both have the latest first.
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

/// All bands, by their chance to have the next new token. As in Good-Turing estimates, rarely used pages are the
/// evidence for unused ones.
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
