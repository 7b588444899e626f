use pomona_common::vision::IMAGE_ID_BIT;
use proptest::prelude::*;

use super::*;

const VOCAB: u32 = 248_320;
/// Qwen3.5's special tokens, from `<|endoftext|>` on. They include `<tool_call>` and `</think>`.
const SPECIAL_TOKENS: std::ops::Range<u32> = 248_044..VOCAB;

fn after(text: &[u32]) -> DraftVocabulary {
    DraftVocabulary::after(text, &[], VOCAB).unwrap()
}

/// Tokens that lie scattered over the 50,000 ids from `first` on.
fn scattered(first: u32, len: u32) -> Vec<u32> {
    (0..len).map(|nth| first + nth * 7919 % 50_000).collect()
}

#[test]
fn small_and_uneven_vocabularies_stay_whole() {
    for vocab in [0, 96, 151_936, VOCAB + 1] {
        assert_eq!(DraftVocabulary::after(&[1], &[], vocab), None, "{vocab}");
    }
}

#[test]
fn a_text_without_rare_tokens_drafts_from_the_first_ones() {
    let vocabulary = after(&[1, 2, 3]);
    assert!((0..73_000).all(|token| vocabulary.contains(token)));
}

#[test]
fn image_ids_choose_no_pages() {
    let with_image = [200_000, IMAGE_ID_BIT | 150_000, u32::MAX, 100_000];
    assert_eq!(after(&with_image), after(&[200_000, 100_000]));
}

#[test]
fn new_tokens_follow_the_answer_into_another_script() {
    let (prompt, answer) = (scattered(0, 100_000), scattered(95_000, 400));
    let kept_of_script = |answer: &[u32]| {
        let vocabulary = DraftVocabulary::after(&prompt, answer, VOCAB).unwrap();
        let script = 95_000..145_000;
        script.filter(|token| vocabulary.contains(*token)).count()
    };
    assert_eq!(kept_of_script(&[]), 0);
    assert!(kept_of_script(&answer) > 30_000);
}

#[test]
fn a_language_of_the_tail_drafts_from_all_tokens_while_it_lasts() {
    let is_lean = |prompt: &[u32], answer: &[u32]| DraftVocabulary::after(prompt, answer, VOCAB).is_some();
    let (common, tail) = (scattered(0, 256), scattered(150_000, 8));
    assert!(is_lean(&common, &tail[..7]) && !is_lean(&common, &tail));
    assert!(!is_lean(&tail, &common[..248]) && is_lean(&tail, &common[..249]));
    assert!(is_lean(&common, &SPECIAL_TOKENS.collect::<Vec<_>>()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn any_text_keeps_the_budget_with_special_and_latest_tokens(
        text in prop::collection::vec(0..VOCAB, 0..20_000),
    ) {
        let text = [text, scattered(0, RECENT_TOKENS as u32)].concat();
        let vocabulary = after(&text);
        let pages = vocabulary.pages();
        prop_assert_eq!(pages.len(), KEPT_PAGES);
        prop_assert!(pages.is_sorted_by(|a, b| a < b));
        prop_assert!(pages.iter().all(|page| page * PAGE_TOKENS < VOCAB));
        let latest = text.iter().rev().take(MAX_USED_PAGES).copied();
        prop_assert!(latest.chain(SPECIAL_TOKENS).all(|token| vocabulary.contains(token)));
    }
}
