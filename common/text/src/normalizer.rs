//! Makes decomposed text, such as many file names on a Mac, give the tokens of composed text.
//!
//! SentencePiece's own normaliser composes letters. Its port, `Precompiled`, loses parts of them instead
//! (huggingface/tokenizers#2116). This file can go once the library is mended.

use tokenizers::normalizers::{NFC, Sequence};
use tokenizers::{NormalizerWrapper, Tokenizer};

/// Puts NFC before each `Precompiled` normaliser. Other tokenizers stay as they are.
pub(crate) fn compose_first(tokenizer: &mut Tokenizer) -> tokenizers::Result<()> {
    if let Some(mut normalizer) = tokenizer.get_normalizer().cloned()
        && insert_nfc(&mut normalizer)
    {
        tokenizer.with_normalizer(Some(normalizer))?;
    }
    Ok(())
}

/// Returns whether the normaliser has changed.
fn insert_nfc(normalizer: &mut NormalizerWrapper) -> bool {
    match normalizer {
        NormalizerWrapper::Precompiled(_) => {
            *normalizer = Sequence::new(vec![NFC.into(), normalizer.clone()]).into();
            true
        }
        NormalizerWrapper::Sequence(steps) => {
            steps.as_mut().iter_mut().fold(false, |has_changed, step| insert_nfc(step) | has_changed)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The ids of a composed and of a decomposed letter.
    fn ids(normalizer: &Value) -> [Vec<u32>; 2] {
        let model = json!({ "type": "BPE", "vocab": { "é": 0, "e": 1, "\u{301}": 2 }, "merges": [] });
        let tokenizer = json!({ "version": "1.0", "normalizer": normalizer, "model": model });
        let mut tokenizer: Tokenizer = tokenizer.to_string().parse().unwrap();
        compose_first(&mut tokenizer).unwrap();
        ["é", "e\u{301}"].map(|text| tokenizer.encode(text, false).unwrap().get_ids().to_vec())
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
