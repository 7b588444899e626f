//! Tells the token ids of OpenAI's tokenizer, which LangChain sends to every model, from a model's own.
//!
//! Ids are OpenAI's only if cl100k makes exactly them of their text. Short inputs of a model often pass that test by
//! chance, so the two readings are compared then. Doubt counts for OpenAI: a refusal is better than a wrong vector.

use tiktoken_rs::cl100k_base_singleton;

use crate::ModelText;

/// Inputs of a request that are examined.
const SAMPLED_INPUTS: usize = 64;
/// Tokens of an input that are examined.
const SAMPLED_TOKENS: usize = 64;
/// An input of this length may be a chunk of a longer text, which begins and ends within words or characters.
const CHUNK_TOKENS: usize = 32;
/// Tokens at each end of a chunk that may belong to such a word.
const EDGE_TOKENS: usize = 3;
/// Bits by which the model's reading has to be more probable. With less, real sentences in cl100k get through.
const MARGIN_BITS: f64 = 8.0;
/// The first ids of cl100k are bytes; the others are ordered by frequency.
const BYTE_TOKENS: f64 = 256.0;
/// Cost of a token that continues a word. In real text most tokens begin one.
const JOINED_WORD_BITS: f64 = 2.0;

/// The tokens that a tokenizer puts around a text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpecialTokens {
    pub opening: Vec<u32>,
    pub closing: Vec<u32>,
}

impl SpecialTokens {
    fn enclose(&self, ids: &[u32]) -> bool {
        let exist = !self.opening.is_empty() || !self.closing.is_empty();
        exist && ids.starts_with(&self.opening) && ids.ends_with(&self.closing)
    }
}

impl ModelText {
    pub fn special_tokens(&self) -> SpecialTokens {
        let wrapping = self.tokenizer.wrapping(false);
        let [opening, closing] = [&wrapping.prefix, &wrapping.suffix]
            .map(|side| side.iter().map(|(token, _)| token.id()).collect());
        SpecialTokens { opening, closing }
    }

    /// Whether the inputs of a request come from OpenAI's tokenizer. One client made them all, so the majority of their
    /// tokens decides. Inputs with the model's special tokens are its own.
    pub fn are_openai_ids(&self, inputs: &[Vec<u32>]) -> bool {
        let special = self.special_tokens();
        let mut all_tokens = 0;
        let mut openai_tokens = 0;
        for ids in inputs.iter().filter(|ids| !special.enclose(ids)).take(SAMPLED_INPUTS) {
            let sample = &ids[..ids.len().min(SAMPLED_TOKENS)];
            all_tokens += sample.len();
            if openai_text(sample).is_some_and(|ids| !self.reads_better(ids)) {
                openai_tokens += sample.len();
            }
        }
        openai_tokens > 0 && 2 * openai_tokens >= all_tokens
    }

    /// Whether this tokenizer makes these ids too, of a text that is clearly more probable than cl100k's.
    fn reads_better(&self, ids: &[u32]) -> bool {
        let text = self.text_of(ids);
        if !self.tokenizer.encode(&text).is_ok_and(|own| own == ids) {
            return false;
        }
        let retokenized = cl100k_base_singleton().encode_ordinary(&text);
        surprisal_bits(&retokenized) + MARGIN_BITS <= surprisal_bits(ids)
    }
}

/// The ids, or a chunk's inner ones, if cl100k makes exactly them of their text.
fn openai_text(ids: &[u32]) -> Option<&[u32]> {
    let cl100k = cl100k_base_singleton();
    let edge = if ids.len() >= CHUNK_TOKENS { EDGE_TOKENS } else { 0 };
    for start in 0..=edge {
        for dropped in 0..=edge {
            let inner = &ids[start..ids.len() - dropped];
            if cl100k.decode(inner).is_ok_and(|text| cl100k.encode_ordinary(&text) == inner) {
                return Some(inner);
            }
        }
    }
    None
}

/// Estimates how improbable a text is from its ids in cl100k, by Zipf's law.
fn surprisal_bits(ids: &[u32]) -> f64 {
    let mut bits = 0.0;
    let mut is_in_word = false;
    for id in ids {
        let bytes = cl100k_base_singleton().decode_bytes(&[*id]).unwrap_or_default();
        bits += (f64::from(*id) + BYTE_TOKENS).log2();
        if is_in_word && bytes.first().is_some_and(u8::is_ascii_alphabetic) {
            bits += JOINED_WORD_BITS;
        }
        is_in_word = bytes.last().is_some_and(u8::is_ascii_alphabetic);
    }
    bits
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::control::TextBundle;
    use serde_json::json;

    use super::*;

    /// "The cat sat on the mat." and "How do I reset my password?" in all-MiniLM-L6-v2.
    const CAT: [u32; 7] = [1996, 4937, 2938, 2006, 1996, 13523, 1012];
    const RESET: [u32; 7] = [2129, 2079, 1045, 25141, 2026, 20786, 1029];

    /// The words of those sentences, under their ids in that model.
    fn minilm() -> ModelText {
        let tokenizer = json!({
            "version": "1.0", "pre_tokenizer": { "type": "BertPreTokenizer" },
            "decoder": { "type": "WordPiece", "prefix": "##", "cleanup": true },
            "post_processor": { "type": "BertProcessing", "cls": ["[CLS]", 101], "sep": ["[SEP]", 102] },
            "model": { "type": "WordLevel", "unk_token": "[UNK]", "vocab": {
                "[UNK]": 100, "[CLS]": 101, "[SEP]": 102, ".": 1012, "?": 1029, "i": 1045, "the": 1996, "on": 2006,
                "my": 2026, "do": 2079, "how": 2129, "sat": 2938, "cat": 4937, "mat": 13523, "password": 20786,
                "reset": 25141,
            } },
        });
        let bundle = TextBundle {
            tokenizer_json: tokenizer.to_string().into_bytes(),
            chat_template: String::new(),
            stop_tokens: Vec::new(),
            bos_token: String::new(),
            eos_token: String::new(),
            add_bos: false,
            vocab: 30_522,
        };
        ModelText::new(bundle).unwrap()
    }

    #[test]
    fn openai_ids_are_recognised_in_any_language_and_in_chunks() {
        let model = minilm();
        for text in [
            "How do I reset my password?",
            "Wie setze ich mein Passwort zurück?",
            "我忘记了密码，应该怎么重新设置？",
            "    for row in rows:\n        total += row[3]\n",
            "42",
            "👍",
        ] {
            let ids = cl100k_base_singleton().encode_ordinary(text);
            assert!(model.are_openai_ids(&[ids]), "{text}");
            let long = cl100k_base_singleton().encode_ordinary(&text.repeat(300));
            let chunks: Vec<_> = long.chunks(101).map(<[u32]>::to_vec).collect();
            assert!(model.are_openai_ids(&chunks), "{text}");
        }
    }

    #[test]
    fn own_ids_pass_with_or_without_special_tokens() {
        let model = minilm();
        for ids in [CAT, RESET] {
            assert!(openai_text(&ids).is_some(), "only the comparison tells them apart");
            assert!(!model.are_openai_ids(&[ids.to_vec()]));
        }
        // One word cannot be told apart, but for its special tokens or the rest of its list.
        assert!(model.are_openai_ids(&[vec![4937]]));
        assert!(!model.are_openai_ids(&[vec![101, 4937, 102]]));
        assert!(!model.are_openai_ids(&[vec![4937], CAT.to_vec()]));
        assert!(model.are_openai_ids(&[vec![101, 4937, 102], vec![4438, 656, 358]]));
        assert!(!model.are_openai_ids(&[]));
    }
}
