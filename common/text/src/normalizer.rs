//! Makes decomposed text, such as many file names on a Mac, give the tokens of composed text.
//!
//! SentencePiece's own normaliser composes letters. Its port, `Precompiled`, loses parts of them instead
//! (huggingface/tokenizers#2116). [`compose_first`] can go once the library is mended.

use std::borrow::Cow;

use serde_json::{Value, json};
use tokenizers::normalizers::NFC;
use tokenizers::pipeline::Normalize;

/// The text in Unicode's form NFC.
pub fn composed(text: &str) -> Cow<'_, str> {
    NFC.normalize(text).unwrap_or(text.into())
}

/// Puts NFC before each `Precompiled` step of a file's normaliser. Other normalisers stay as they are.
pub(crate) fn compose_first(mut normalizer: Value) -> Value {
    if normalizer["type"] == "Precompiled" {
        return json!({ "type": "Sequence", "normalizers": [{ "type": "NFC" }, normalizer] });
    }
    for step in normalizer.get_mut("normalizers").and_then(Value::as_array_mut).into_iter().flatten() {
        *step = compose_first(step.take());
    }
    normalizer
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tokenizer::Tokenizer;

    /// The ids of a composed and of a decomposed letter.
    fn ids(normalizer: &Value) -> [Vec<u32>; 2] {
        let model = json!({ "type": "BPE", "vocab": { "é": 0, "e": 1, "\u{301}": 2 }, "merges": [] });
        let tokenizer = json!({ "version": "1.0", "normalizer": normalizer, "model": model });
        let tokenizer = Tokenizer::new(tokenizer.to_string().as_bytes()).unwrap();
        ["é", "e\u{301}"].map(|text| tokenizer.encode(text).unwrap())
    }

    #[test]
    fn only_a_precompiled_normalizer_gets_composed_text() {
        // A table without rules: its length of 1,024 bytes, and zeros.
        let table = format!("AAQA{}AAA=", "AAAA".repeat(341));
        let precompiled = json!({ "type": "Precompiled", "precompiled_charsmap": table });
        let lowercase = json!({ "type": "Lowercase" });
        let sequence = json!({ "type": "Sequence", "normalizers": [lowercase, precompiled] });
        for (normalizer, decomposed) in
            [(precompiled, vec![0]), (sequence, vec![0]), (lowercase, vec![1, 2]), (Value::Null, vec![1, 2])]
        {
            assert_eq!(ids(&normalizer), [vec![0], decomposed], "{}", normalizer["type"]);
        }
    }
}
