//! Tokenizers of embedding models from GGUF. They put the model's special tokens around each input.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value, json};

use crate::StoreError;
use crate::gguf::{Gguf, MetaValue};
use crate::tokenizer_gguf::{self, Tokenizer, Tokens};

/// Begins a word in GGUF's vocabularies.
const SPACE: char = '▁';

pub(super) fn of_gemma(gguf: &Gguf) -> Result<Tokenizer, String> {
    let mut built = tokenizer_gguf::build(gguf).map_err(problem)?;
    let tokens = Tokens::of(gguf).map_err(problem)?;
    built.tokenizer["post_processor"] = enclosing(&tokens, ["<bos>", "<eos>"])?;
    Ok(built)
}

pub(super) fn of_bert(gguf: &Gguf) -> Result<Tokenizer, String> {
    let tokens = Tokens::of(gguf).map_err(problem)?;
    let (mut tokenizer, ends) = match gguf.text("tokenizer.ggml.model").unwrap_or("none") {
        "bert" => (word_piece(gguf, &tokens), ["[CLS]", "[SEP]"]),
        "t5" => (unigram(gguf, &tokens)?, ["<s>", "</s>"]),
        other => {
            return Err(format!(
                "the tokenizer `{other}` is not supported: pull the model's safetensors folder instead"
            ));
        }
    };
    tokenizer["version"] = "1.0".into();
    tokenizer["added_tokens"] = tokens.added().into();
    tokenizer["post_processor"] = enclosing(&tokens, ends)?;
    Ok(Tokenizer {
        tokenizer,
        config: json!({ "tokenizer_class": "PreTrainedTokenizerFast" }),
        eos: None,
        ends: BTreeSet::new(),
    })
}

/// GGUF marks the pieces that begin a word, and WordPiece those that continue one.
fn word_piece(gguf: &Gguf, tokens: &Tokens<'_>) -> Value {
    let added = tokens.added();
    let added: BTreeSet<u64> = added.iter().filter_map(|token| token["id"].as_u64()).collect();
    let is_bracketed = |text: &str| text.starts_with('[') && text.ends_with(']');
    let (mut vocab, mut is_cased) = (Map::new(), false);
    for (id, text) in tokens.texts.iter().enumerate() {
        let is_marker = added.contains(&(id as u64)) || is_bracketed(text.trim_start_matches(SPACE));
        is_cased |= !is_marker && text.bytes().any(|byte| byte.is_ascii_uppercase());
        let piece = match text.strip_prefix(SPACE) {
            Some(word) if !word.is_empty() => word.to_owned(),
            _ if is_marker => text.clone(),
            _ => format!("##{text}"),
        };
        vocab.entry(piece).or_insert(id.into());
    }
    let flag = |name: &str| Some(gguf.number(&format!("tokenizer.ggml.normalizer.{name}"))? != 0.0);
    json!({
        "normalizer": { "type": "BertNormalizer", "clean_text": true, "handle_chinese_chars": true,
            "strip_accents": flag("strip_accents"), "lowercase": flag("lowercase").unwrap_or(!is_cased) },
        "pre_tokenizer": { "type": "BertPreTokenizer" },
        "decoder": { "type": "WordPiece", "prefix": "##", "cleanup": true },
        "model": { "type": "WordPiece", "unk_token": "[UNK]", "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100, "vocab": vocab },
    })
}

/// SentencePiece's unigram model, as XLM-RoBERTa has it.
fn unigram(gguf: &Gguf, tokens: &Tokens<'_>) -> Result<Value, String> {
    let Some(MetaValue::Numbers(scores)) = gguf.meta.get("tokenizer.ggml.scores") else {
        return Err("metadata `tokenizer.ggml.scores` is missing".into());
    };
    let character_map = match gguf.meta.get("tokenizer.ggml.precompiled_charsmap") {
        Some(MetaValue::Numbers(bytes)) => Some(base64(bytes)),
        // Some of Ollama's files have its Base64, a character in each entry.
        Some(MetaValue::Texts(characters)) => Some(characters.concat()),
        _ => None,
    };
    let mut normalizers = Vec::new();
    normalizers
        .extend(character_map.map(|map| json!({ "type": "Precompiled", "precompiled_charsmap": map })));
    if gguf.number("tokenizer.ggml.remove_extra_whitespaces") != Some(0.0) {
        normalizers.push(json!({ "type": "Replace", "pattern": { "Regex": " {2,}" }, "content": " " }));
    }
    let scheme = if gguf.number("tokenizer.ggml.add_space_prefix") == Some(0.0) { "never" } else { "always" };
    let spaces =
        json!({ "type": "Metaspace", "replacement": SPACE, "prepend_scheme": scheme, "split": true });
    let vocab: Vec<(&String, &f64)> = tokens.texts.iter().zip(scores).collect();
    Ok(json!({
        "normalizer": { "type": "Sequence", "normalizers": normalizers },
        "pre_tokenizer": spaces,
        "decoder": spaces,
        "model": { "type": "Unigram", "unk_id": id_of(tokens, "<unk>")?, "byte_fallback": false, "vocab": vocab },
    }))
}

/// The post-processor that puts one token before a text and one after it.
fn enclosing(tokens: &Tokens<'_>, [start, end]: [&str; 2]) -> Result<Value, String> {
    let special = |text: &str| json!({ "SpecialToken": { "id": text, "type_id": 0 } });
    let text = |name: &str| json!({ "Sequence": { "id": name, "type_id": 0 } });
    let mut special_tokens = Map::new();
    for token in [start, end] {
        let entry = json!({ "id": token, "ids": [id_of(tokens, token)?], "tokens": [token] });
        special_tokens.insert(token.to_owned(), entry);
    }
    Ok(json!({
        "type": "TemplateProcessing",
        "single": [special(start), text("A"), special(end)],
        "pair": [special(start), text("A"), special(end), text("B"), special(end)],
        "special_tokens": special_tokens,
    }))
}

fn id_of(tokens: &Tokens<'_>, token: &str) -> Result<usize, String> {
    let id = tokens.texts.iter().position(|text| text == token);
    id.ok_or_else(|| format!("its vocabulary lacks the token `{token}`"))
}

/// Encodes bytes, which files store with or without a sign.
fn base64(bytes: &[f64]) -> String {
    BASE64_STANDARD.encode(bytes.iter().map(|number| *number as i32 as u8).collect::<Vec<_>>())
}

fn problem(error: StoreError) -> String {
    match error {
        StoreError::Invalid { problem, .. } => problem,
        other @ StoreError::Io { .. } => other.to_string(),
    }
}
