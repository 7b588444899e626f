//! Inputs of encoders, through [`ModelText`].

use pomona_common::protocol::control::TextBundle;
use pomona_common::{EncoderSpec, ModelTask};
use serde_json::{Value, json};

use crate::{InputError, InputTokens, ModelText};

const CLS: u32 = 1;
const SEP: u32 = 2;
const A: u32 = 3;
const B: u32 = 4;

fn bert() -> Value {
    json!({ "type": "BertProcessing", "cls": ["[CLS]", CLS], "sep": ["[SEP]", SEP] })
}

fn spec() -> EncoderSpec {
    EncoderSpec {
        task: ModelTask::Rerank,
        width: 1,
        max_tokens: 7,
        has_segments: true,
        ..EncoderSpec::default()
    }
}

/// The file truncates and pads by itself, as that of all-MiniLM-L6-v2 does.
fn model(post_processor: &Value, chat_template: String) -> ModelText {
    let tokenizer = json!({
        "version": "1.0", "added_tokens": [], "normalizer": null, "decoder": null,
        "truncation": { "direction": "Right", "max_length": 3, "strategy": "LongestFirst", "stride": 0 },
        "padding": {
            "strategy": { "Fixed": 16 }, "direction": "Right", "pad_to_multiple_of": null,
            "pad_id": 0, "pad_type_id": 0, "pad_token": "?",
        },
        "pre_tokenizer": { "type": "Whitespace" }, "post_processor": post_processor,
        "model": {
            "type": "WordLevel", "unk_token": "?", "vocab": { "?": 0, "[CLS]": CLS, "[SEP]": SEP, "a": A, "b": B },
        },
    });
    let bundle = TextBundle {
        tokenizer_json: tokenizer.to_string().into_bytes(),
        chat_template,
        stop_tokens: Vec::new(),
        bos_token: String::new(),
        eos_token: String::new(),
        add_bos: false,
        vocab: 5,
    };
    ModelText::new(bundle).unwrap()
}

#[test]
fn long_input_is_refused_or_cut_before_its_closing_token() {
    let text = model(&bert(), spec().as_template());
    assert_eq!(text.task(), ModelTask::Rerank);
    let whole = text.encode_input("a b a b a", false).unwrap();
    assert_eq!(whole.ids, [CLS, A, B, A, B, A, SEP]);
    assert_eq!(whole.first_segment, 7);
    assert!(!whole.is_cut);
    let cut = InputTokens { is_cut: true, ..whole };
    assert_eq!(text.encode_input("a b a b a b", true), Ok(cut));
    assert_eq!(text.encode_input("a b a b a b", false), Err(InputError::TooLong { tokens: 8, max: 7 }));
    assert_eq!(text.encode_input("a", false).unwrap().ids, [CLS, A, SEP]);
}

#[test]
fn pair_has_two_segments_and_loses_the_end_of_its_longer_text() {
    let text = model(&bert(), spec().as_template());
    for (query, document, ids, first_segment) in [
        ("a", "b b b b b b", [CLS, A, SEP, B, B, B, SEP], 3),
        ("a a a a a a", "b", [CLS, A, A, A, SEP, B, SEP], 5),
        ("a a a a a", "b b b b b", [CLS, A, A, SEP, B, B, SEP], 4),
    ] {
        let pair = text.encode_pair(query, document, true).unwrap();
        assert_eq!((pair.ids, pair.first_segment), (ids.to_vec(), first_segment));
        assert!(text.encode_pair(query, document, false).is_err());
    }
}

#[test]
fn prefix_case_and_token_types_follow_the_spec() {
    let spec = EncoderSpec { has_segments: false, lowercase: true, prefix: "b ".into(), ..spec() };
    let text = model(&bert(), spec.as_template());
    let pair = text.encode_pair("A", "A", false).unwrap();
    assert_eq!(pair.ids, [CLS, B, A, SEP, A, SEP]);
    assert_eq!(pair.first_segment, 6);
}

#[test]
fn input_without_tokens_and_chat_model_are_refused() {
    let bare = model(&Value::Null, spec().as_template());
    assert_eq!(bare.encode_input(" ", true), Err(InputError::Empty));
    let chat = model(&bert(), String::new());
    assert_eq!(chat.task(), ModelTask::Chat);
    assert_eq!(chat.encode_input("a", true), Err(InputError::NoEncoder));
}

#[test]
fn request_lowers_the_context_or_cuts_a_document() {
    let text = model(&bert(), spec().as_template());
    assert_eq!(text.encode_input_within("a b a", 4, true).unwrap().ids, [CLS, A, B, SEP]);
    assert_eq!(text.encode_input_within("a b a b a b", 99, true).unwrap().ids.len(), 7);
    assert_eq!(text.first_tokens("ä  b a", 2), Ok("ä  b"));
    assert_eq!(text.first_tokens("a b ", 2), Ok("a b "));
}

#[test]
fn a_document_is_cut_after_its_own_tokens_although_half_a_word_has_more() {
    let vocab = json!({ "?": 0, "abab": 1, "a": 2, "b": 3, "##a": 4, "##b": 5 });
    let pieces = json!({ "type": "WordPiece", "unk_token": "?", "continuing_subword_prefix": "##",
        "max_input_chars_per_word": 100, "vocab": vocab });
    let file = json!({ "pre_tokenizer": { "type": "Whitespace" }, "model": pieces });
    let bundle =
        TextBundle { tokenizer_json: file.to_string().into(), ..model(&bert(), String::new()).bundle };
    let text = ModelText::new(bundle).unwrap();
    let cut = [0, 1, 2, 3, 4, 5].map(|tokens| text.first_tokens("abab abab ba abab", tokens).unwrap());
    assert_eq!(cut, ["", "abab", "abab abab", "abab abab b", "abab abab ba", "abab abab ba abab"]);
}
