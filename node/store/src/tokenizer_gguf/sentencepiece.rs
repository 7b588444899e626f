//! Vocabularies of SentencePiece (Llama 2, Mistral 7B and their descendants): pieces with scores instead of merges.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{NORMAL, Tokens};
use crate::StoreError;
use crate::gguf::{Gguf, MetaValue};

/// Stands for a space in pieces.
const SPACE: &str = "▁";
/// Longer pieces are not put together out of others; real ones have some 50 bytes.
const MAX_PIECE_BYTES: usize = 256;
/// Most merges; a vocabulary of 256,000 pieces has half a million.
const MAX_MERGES: usize = 4 * 1024 * 1024;

pub(super) fn tokenizer(gguf: &Gguf, tokens: &Tokens<'_>) -> Result<Value, StoreError> {
    let Some(MetaValue::Numbers(scores)) = gguf.meta.get("tokenizer.ggml.scores") else {
        let problem = "metadata `tokenizer.ggml.scores` is missing";
        return Err(StoreError::invalid(&gguf.path, problem));
    };
    if !tokens.texts.iter().any(|piece| piece == SPACE) {
        let problem = "its tokenizer is labelled `llama`, but is of another type: pull the model's safetensors folder instead";
        return Err(StoreError::invalid(&gguf.path, problem));
    }
    let merges = merges(tokens, scores).ok_or_else(|| {
        StoreError::invalid(&gguf.path, "its vocabulary is implausible: it yields too many merges")
    })?;
    let unknown = gguf.number("tokenizer.ggml.unknown_token_id").unwrap_or(0.0) as usize;
    let begins_with_space = gguf.number("tokenizer.ggml.add_space_prefix") != Some(0.0);
    let prepend = json!({ "type": "Prepend", "prepend": SPACE });
    let replace = json!({ "type": "Replace", "pattern": { "String": " " }, "content": SPACE });
    let mut decoders = vec![
        json!({ "type": "Replace", "pattern": { "String": SPACE }, "content": " " }),
        json!({ "type": "ByteFallback" }),
        json!({ "type": "Fuse" }),
    ];
    if begins_with_space {
        decoders.push(json!({ "type": "Strip", "content": " ", "start": 1, "stop": 0 }));
    }
    let normalizer = if begins_with_space {
        json!({ "type": "Sequence", "normalizers": [prepend, replace] })
    } else {
        replace
    };

    Ok(json!({
        "version": "1.0",
        "truncation": null,
        "padding": null,
        "added_tokens": tokens.added(),
        "normalizer": normalizer,
        "pre_tokenizer": null,
        "post_processor": null,
        "decoder": { "type": "Sequence", "decoders": decoders },
        "model": { "type": "BPE", "dropout": null, "unk_token": tokens.texts.get(unknown),
            "continuing_subword_prefix": null, "end_of_word_suffix": null, "fuse_unk": true,
            "byte_fallback": true, "ignore_merges": false, "vocab": tokens.vocab(), "merges": merges },
    }))
}

/// The merges that lead to the same pieces as joining the best pair again and again: every way to put a piece together
/// out of two others, the best piece first (as `convert_slow_tokenizer.py` of transformers does it). `None` if they are too
/// many.
fn merges<'a>(tokens: &Tokens<'a>, scores: &[f64]) -> Option<Vec<[&'a str; 2]>> {
    let texts = tokens.texts;
    let ids: BTreeMap<&str, usize> = texts.iter().enumerate().map(|(id, text)| (text.as_str(), id)).collect();
    let mut merges = Vec::new();
    let pieces = texts.iter().enumerate();
    for (id, piece) in
        pieces.filter(|(id, piece)| tokens.kind(*id) == NORMAL && piece.len() <= MAX_PIECE_BYTES)
    {
        let score = score(tokens, scores, id);
        for (at, _) in piece.char_indices().skip(1) {
            let (left, right) = piece.split_at(at);
            if let (Some(first), Some(second)) = (ids.get(left), ids.get(right)) {
                merges.push((score, (id, *first, *second), [left, right]));
            }
        }
        if merges.len() > MAX_MERGES {
            return None;
        }
    }
    let chars = |text: &str| text.chars().count();
    merges.sort_by(|(a, order_a, pair_a), (b, order_b, pair_b)| {
        let longer = |i: usize| chars(pair_b[i]).cmp(&chars(pair_a[i]));
        b.total_cmp(a).then_with(|| longer(0)).then_with(|| longer(1)).then_with(|| order_a.cmp(order_b))
    });
    Some(merges.into_iter().map(|(_, _, pair)| pair).collect())
}

/// How good a piece is. Files that were made without `tokenizer.model` have one score for all; the pieces are in order of
/// theirs, but for runs of spaces, which come last.
fn score(tokens: &Tokens<'_>, scores: &[f64], id: usize) -> f64 {
    if scores.windows(2).any(|pair| pair[0] != pair[1]) {
        return scores.get(id).copied().unwrap_or(0.0);
    }
    let is_spaces = tokens.texts[id].trim_matches('▁').is_empty();
    let place = if is_spaces { tokens.texts.len() + id } else { id };
    -(place as f64)
}
