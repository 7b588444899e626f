//! The tokenizer of a model, as the rest of this crate needs it.
//!
//! The library can leave only special tokens unmatched, and Qwen's fill marks are added tokens without that flag. So the
//! library is told that every added token is special, and [`Tokenizer`] remembers which ones the file calls so.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Map, Value, json};
use tokenizers::decoders::Decode;
use tokenizers::pipeline::{Normalize, Template};
use tokenizers::{DecodeOptions, DecodeStream, EncodeOptions, Encoding, Inputs, Result, TruncationParams};

use crate::normalizer::compose_first;

/// A token that is found by its text, before the rest is split.
#[derive(Debug)]
pub(crate) struct AddedToken {
    pub(crate) content: String,
    pub(crate) is_special: bool,
}

pub(crate) struct Tokenizer {
    library: tokenizers::Tokenizer,
    added: BTreeMap<u32, AddedToken>,
    /// The library finds a normalised added token only by its normalised text.
    added_ids: BTreeMap<String, u32>,
}

impl fmt::Debug for Tokenizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tokenizer of {} tokens", self.model_tokens())
    }
}

impl Tokenizer {
    /// Reads a `tokenizer.json`.
    pub(crate) fn new(file: &[u8]) -> Result<Self> {
        // A loaded tokenizer cannot be changed, so the file is.
        let mut parts: Map<String, Value> = serde_json::from_slice(file)?;
        // Limits of the file would cut prompts silently.
        parts.retain(|key, _| key != "truncation" && key != "padding");
        if let Some(normalizer) = parts.get_mut("normalizer") {
            *normalizer = compose_first(normalizer.take());
        }
        for (key, steps) in [("pre_tokenizer", "pretokenizers"), ("post_processor", "processors")] {
            if let Some(part) = parts.get_mut(key).filter(|part| part[steps].is_array()) {
                let flat = flattened(part.take(), steps);
                // The library refuses nested and empty sequences.
                *part =
                    if flat.is_empty() { Value::Null } else { json!({ "type": "Sequence", steps: flat }) };
            }
        }
        let mut special = BTreeSet::new();
        let added = parts.get_mut("added_tokens").and_then(Value::as_array_mut).into_iter().flatten();
        for token in added.filter_map(Value::as_object_mut) {
            if token.insert("special".to_owned(), true.into()) == Some(true.into()) {
                special.extend(token.get("content").and_then(Value::as_str).map(str::to_owned));
            }
        }

        // `from_str` would parse the whole vocabulary once more.
        let mut file = Value::Object(parts);
        tokenizers::canonicalize_value(&mut file)?;
        let text = file.to_string();
        drop(file);
        let library = tokenizers::from_json(&text)?;
        let added = library.get_added_vocabulary().get_added_tokens_decoder();
        let added = BTreeMap::from_iter(added.map(|(id, token)| {
            (id, AddedToken { is_special: special.contains(&token.content), content: token.content })
        }));
        let added_ids = added.iter().map(|(id, token)| (token.content.clone(), *id)).collect();
        Ok(Self { library, added, added_ids })
    }

    pub(crate) fn added(&self) -> &BTreeMap<u32, AddedToken> {
        &self.added
    }

    pub(crate) fn is_special(&self, id: u32) -> bool {
        self.added.get(&id).is_some_and(|token| token.is_special)
    }

    /// Size of the vocabulary without the added tokens.
    pub(crate) fn model_tokens(&self) -> usize {
        self.library.get_vocab_size(false)
    }

    pub(crate) fn token_to_id(&self, token: &str) -> Option<u32> {
        self.added_ids.get(token).copied().or_else(|| self.library.token_to_id(token))
    }

    /// The token as its vocabulary writes it.
    pub(crate) fn id_to_token(&self, id: u32) -> Option<String> {
        self.library.id_to_token(id)
    }

    /// The tokens that [`Self::encode_wrapped`] puts around one text, or around a pair.
    pub(crate) fn wrapping(&self, is_pair: bool) -> &Template {
        let processor = self.library.get_post_processor();
        if is_pair { processor.pair() } else { processor.single() }
    }

    pub(crate) fn encode(&self, text: &str) -> Result<Vec<u32>> {
        Ok(self.encoding(text, &EncodeOptions::no_specials())?.ids().to_vec())
    }

    /// Encodes the names of all added tokens as ordinary text.
    pub(crate) fn encode_without_added(&self, text: &str) -> Result<Vec<u32>> {
        Ok(self
            .encoding(text, &EncodeOptions::no_specials().with_encode_special_tokens(true))?
            .ids()
            .to_vec())
    }

    /// Encodes a text or a pair with its [wrapping](Self::wrapping). `max_tokens` shortens the longer text first.
    pub(crate) fn encode_wrapped(
        &self,
        input: impl Into<Inputs>,
        max_tokens: Option<usize>,
    ) -> Result<Encoding> {
        let options = match max_tokens {
            Some(max) => EncodeOptions::default().with_truncation(TruncationParams::new(max)),
            None => EncodeOptions::default(),
        };
        self.encoding(input, &options)
    }

    fn encoding(&self, input: impl Into<Inputs>, options: &EncodeOptions) -> Result<Encoding> {
        self.library.encode(input, options).wait()?.pop().ok_or_else(|| "no encoding was returned".into())
    }

    /// The text of these tokens, special ones included.
    pub(crate) fn decode(&self, ids: &[u32]) -> String {
        self.library.decode(ids, &DecodeOptions::keep_specials()).unwrap_or_default()
    }

    /// As [`Self::decode`], but always with the file's decoder. The library ignores that for a vocabulary of bytes, while
    /// grammars rely on it.
    pub(crate) fn decode_as_declared(&self, ids: &[u32]) -> Result<String> {
        let tokens = self.library.decode_tokens(ids, &DecodeOptions::keep_specials());
        match self.library.get_decoder() {
            Some(decoder) => decoder.decode(tokens),
            None => Ok(tokens.join(" ")),
        }
    }

    /// Decodes token by token, special ones included.
    pub(crate) fn decode_stream(&self) -> DecodeStream {
        self.library.decode_stream(Vec::new(), DecodeOptions::keep_specials())
    }

    pub(crate) fn normalize(&self, text: &str) -> Result<String> {
        let mut steps = self.library.get_normalizers().iter();
        steps.try_fold(text.to_owned(), |text, step| Ok(step.normalize(&text)?.into_owned()))
    }
}

/// The steps of a sequence in a file, which lists them under the key `steps`.
fn flattened(mut part: Value, steps: &str) -> Vec<Value> {
    match part.get_mut(steps).map(Value::take) {
        Some(Value::Array(inner)) => inner.into_iter().flat_map(|step| flattened(step, steps)).collect(),
        _ => vec![part],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_and_empty_sequences_are_read() {
        let sequence = |steps: Value| json!({ "type": "Sequence", "pretokenizers": steps });
        let file = json!({
            "pre_tokenizer": sequence(json!([sequence(json!([])), sequence(json!([{ "type": "Whitespace" }]))])),
            "post_processor": { "type": "Sequence", "processors": [] },
            "model": { "type": "WordLevel", "unk_token": "?", "vocab": { "?": 0, "a": 1, "b": 2 } },
        });
        assert_eq!(Tokenizer::new(file.to_string().as_bytes()).unwrap().encode("b a").unwrap(), [2, 1]);
    }
}
