//! Gemma 4's tokenizer: merges of characters over the whole text, with SentencePiece's spaces and bytes.

use serde_json::{Value, json};

use super::{CONTROL, Tokens, sound_merges};
use crate::gguf::Gguf;

pub(super) fn tokenizer(gguf: &Gguf, tokens: &Tokens<'_>, merges: &[String]) -> Value {
    // Converters give the marks of calls and channels other types, although the model's own tokenizer has them as special.
    let is_special = |(id, text): &(usize, &String)| {
        let is_mark =
            text.starts_with("<|") && text.ends_with('>') || text.starts_with('<') && text.ends_with("|>");
        tokens.kind(*id) == CONTROL || is_mark
    };
    let special = tokens.texts.iter().enumerate().filter(is_special);
    let added: Vec<Value> = special.map(|(id, text)| super::added_token(id, text, true)).collect();
    let unknown = gguf.number("tokenizer.ggml.unknown_token_id");
    let vocab = tokens.vocab();
    let merges = sound_merges(&vocab, merges);
    json!({
        "version": "1.0",
        "truncation": null,
        "padding": null,
        "added_tokens": added,
        "normalizer": { "type": "Replace", "pattern": { "String": " " }, "content": "▁" },
        "pre_tokenizer": null,
        "post_processor": null,
        "decoder": { "type": "Sequence", "decoders": [
            { "type": "Replace", "pattern": { "String": "▁" }, "content": " " },
            { "type": "ByteFallback" },
            { "type": "Fuse" },
        ] },
        "model": { "type": "BPE", "dropout": null,
            "unk_token": unknown.and_then(|id| tokens.texts.get(id as usize)),
            "continuing_subword_prefix": null, "end_of_word_suffix": null, "fuse_unk": true,
            "byte_fallback": true, "ignore_merges": false, "vocab": vocab, "merges": merges },
    })
}
