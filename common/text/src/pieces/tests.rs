use proptest::prelude::*;
use proptest::test_runner::Config;
use serde_json::{Map, Value, json};

use super::*;

/// Some overlap, and some begin or end with white space or a letter.
const ADDED: [&str; 7] = ["<s>", "<s>a", "<e>", "><", "\n\n", "bb", "<e> "];
const TEXTS: [&str; 12] = ["a", "b", "ab", " ", "  ", "\n", "<", ">", "é", "e\u{301}", "A", "▁"];
const KINDS: usize = 9;

/// The fields of `tokenizer.json` for a kind of tokenizer, but for its added tokens.
fn kind(nth: usize) -> Value {
    let singles = "abeAs<> \n▁éĠĊ\u{301}".chars().map(String::from);
    let words: Vec<String> =
        singles.chain(["ab", "▁a", "Ġa", "##a", "##b", "[UNK]"].map(String::from)).collect();
    let vocab: Map<String, Value> = words.iter().cloned().zip((0_u32..).map(Value::from)).collect();
    let bpe = json!({ "type": "BPE", "vocab": vocab, "merges": ["a b", "▁ a", "Ġ a"], "unk_token": "[UNK]",
        "fuse_unk": true });
    let scored: Vec<Value> = words.iter().map(|word| json!([word, -1.0])).collect();
    let unigram = json!({ "type": "Unigram", "vocab": scored, "unk_id": words.len() - 1 });
    let word_piece = json!({ "type": "WordPiece", "vocab": vocab, "unk_token": "[UNK]",
        "continuing_subword_prefix": "##", "max_input_chars_per_word": 100 });

    let bytes =
        |prefix: bool| json!({ "type": "ByteLevel", "add_prefix_space": prefix, "trim_offsets": prefix });
    let metaspace =
        |scheme: &str| json!({ "type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme });
    let split = json!({ "type": "Split", "pattern": { "Regex": " ?\\p{L}+|\\s+(?!\\S)|\\s+" },
        "behavior": "Isolated", "invert": false });
    let spaces = json!({ "type": "Replace", "pattern": { "String": " " }, "content": "▁" });
    let prepend = json!({ "type": "Prepend", "prepend": "▁" });
    let bert = json!({ "type": "BertNormalizer", "clean_text": true, "handle_chinese_chars": true,
        "strip_accents": true, "lowercase": true });

    let kinds: [Value; KINDS] = [
        // GPT-2, RoBERTa and Qwen.
        json!({ "model": bpe, "pre_tokenizer": bytes(false) }),
        json!({ "model": bpe, "pre_tokenizer": bytes(true), "post_processor": bytes(true) }),
        json!({ "model": bpe, "normalizer": { "type": "NFC" },
            "pre_tokenizer": { "type": "Sequence", "pretokenizers": [split, bytes(false)] } }),
        // Gemma, Llama 2 and Mistral.
        json!({ "model": bpe, "normalizer": spaces }),
        json!({ "model": bpe, "normalizer": { "type": "Sequence", "normalizers": [prepend, spaces] } }),
        json!({ "model": bpe, "pre_tokenizer": metaspace("first") }),
        // XLM-R, T5 and BERT.
        json!({ "model": unigram, "pre_tokenizer": metaspace("always") }),
        json!({ "model": unigram, "pre_tokenizer": metaspace("first"),
            "normalizer": { "type": "Strip", "strip_left": true, "strip_right": true } }),
        json!({ "model": word_piece, "normalizer": bert, "pre_tokenizer": { "type": "BertPreTokenizer" } }),
    ];
    kinds[nth].clone()
}

/// `flags` has `single_word`, `lstrip`, `rstrip` and `normalized` for the first of the added tokens.
fn tokenizer(nth: usize, flags: &[[bool; 4]]) -> PieceTokenizer {
    let added = |(id, (content, [single_word, lstrip, rstrip, normalized])): (u32, (&str, &[bool; 4]))| {
        json!({ "id": id, "content": content, "single_word": single_word, "lstrip": lstrip, "rstrip": rstrip,
            "normalized": *normalized && !content.contains(char::is_whitespace), "special": id % 2 == 0 })
    };
    let mut file = kind(nth);
    file["added_tokens"] = (100..).zip(ADDED.into_iter().zip(flags)).map(added).collect();
    let tokenizer = Tokenizer::from_bytes(file.to_string()).unwrap();
    PieceTokenizer { min_piece_bytes: 1, ..PieceTokenizer::new(Arc::new(tokenizer)) }
}

fn whole(pieces: &PieceTokenizer, text: &str) -> Vec<(u32, usize)> {
    let encoding = pieces.tokenizer.encode(text, false).unwrap();
    encoding.get_ids().iter().zip(encoding.get_offsets()).map(|(id, (_, end))| (*id, *end)).collect()
}

fn is_remembered(pieces: &PieceTokenizer, piece: &str, cache_salt: u64) -> bool {
    pieces.remembered.lock().get((cache_salt, Sha256::digest(piece).into())).is_some()
}

fn flags() -> impl Strategy<Value = Vec<[bool; 4]>> {
    let of_token = [0.03, 0.25, 0.25, 0.2].map(prop::bool::weighted);
    prop::collection::vec(of_token, 1..=ADDED.len())
}

fn turns() -> impl Strategy<Value = Vec<String>> {
    let part = prop::sample::select([&ADDED[..], &TEXTS].concat());
    prop::collection::vec(prop::collection::vec(part, 0..10).prop_map(|parts| parts.concat()), 1..5)
}

proptest! {
    #![proptest_config(Config { cases: 2000, failure_persistence: None, ..Config::default() })]

    #[test]
    fn remembered_pieces_give_the_tokens_of_the_whole(nth in 0..KINDS, flags in flags(), turns in turns()) {
        let (pieces, mut text) = (tokenizer(nth, &flags), String::new());
        for turn in turns {
            text.push_str(&turn);
            // The library itself panics where a token that strips white space overlaps one that consists of it.
            let Ok(want) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| whole(&pieces, &text))) else {
                break;
            };
            prop_assert_eq!(pieces.encode(&text, 0).unwrap(), want, "{:?}", pieces.pieces(&text));
        }
    }
}

#[test]
fn a_text_is_cut_before_added_tokens_unless_that_is_unsafe() {
    let (plain, text) = ([false; 4], "a<s>b <e>a");
    let cut = |of_end: [bool; 4]| tokenizer(0, &[plain, plain, of_end]).pieces(text);
    assert_eq!(cut(plain), ["a", "<s>b ", "<e>a"]);
    assert_eq!(cut([true, false, false, false]), [text]);
    assert_eq!(cut([false, true, false, false]), ["a", "<s>b <e>a"]);
    assert_eq!(cut([false, false, false, true]), ["a", "<s>b <e>a"]);
}

#[test]
fn a_next_turn_tokenises_only_its_new_pieces_and_only_for_its_salt() {
    let pieces = tokenizer(0, &[[false; 4]]);
    pieces.encode("<s>ab<s>b", 7).unwrap();
    assert!(is_remembered(&pieces, "<s>ab", 7) && !is_remembered(&pieces, "<s>ab", 8));

    // No tokenizer gives this id, so it shows where the memory has answered.
    let planted: Arc<[Token]> = [Token { id: 999, end: 5 }].into();
    pieces.remembered.lock().insert((7, Sha256::digest("<s>ab").into()), planted, 1);
    let next_turn = "<s>ab<s>b<s>a";
    assert_eq!(pieces.encode(next_turn, 7).unwrap()[0], (999, 5));
    assert_eq!(pieces.encode(next_turn, 8).unwrap(), whole(&pieces, next_turn));
}
