//! Tries a tokenizer on a sentence. Some published conversions have a decoder that does not fit their vocabulary, and
//! would answer `HelloĠoldĠorchard!ĊcafÃ©`.

use crate::{ModelText, TextError};

const SENTENCE: &str = "The old café is open,\nand the pears are ripe.";
/// SentencePiece's sign for a space, which a normaliser writes and a decoder has to take back.
const SPACE_SIGN: char = '▁';
/// A vocabulary without a token for each byte is made for a few letters, as that of the self-test's model is.
const MIN_VOCABULARY: usize = 256;

impl ModelText {
    /// Checks that a generating model's tokenizer returns a sentence, apart from its own normalisation.
    ///
    /// # Errors
    /// What it returns instead.
    pub fn check_round_trip(&self) -> Result<(), TextError> {
        if self.encoder().is_some() || self.tokenizer.model_tokens() < MIN_VOCABULARY {
            return Ok(());
        }

        let decoded = self.tokenizer.decode_as_declared(&self.encode(SENTENCE)?)?;
        let [got, want] = [&decoded, SENTENCE].map(|text| self.tokenizer.normalize(text.trim_start()));
        if got? == want? && !decoded.contains(SPACE_SIGN) {
            return Ok(());
        }
        Err(TextError::Tokenizer(format!("it turns {SENTENCE:?} into {decoded:?}")))
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::control::TextBundle;
    use serde_json::{Map, Value, json};

    use super::*;
    use crate::token_bytes::byte_tokens;

    fn check(tokens: impl Iterator<Item = String>, mut tokenizer: Value) -> Result<(), TextError> {
        let vocab: Map<String, Value> = tokens.zip(0u32..).map(|(token, id)| (token, id.into())).collect();
        let size = vocab.len() as u32;
        tokenizer["version"] = "1.0".into();
        tokenizer["model"] = json!({ "type": "BPE", "vocab": vocab, "merges": [], "byte_fallback": true });

        let bundle = TextBundle {
            tokenizer_json: tokenizer.to_string().into_bytes(),
            chat_template: String::new(),
            stop_tokens: Vec::new(),
            bos_token: String::new(),
            eos_token: String::new(),
            add_bos: false,
            vocab: size,
        };
        ModelText::new(bundle)?.check_round_trip()
    }

    fn byte_level(add_prefix_space: bool) -> Value {
        json!({ "type": "ByteLevel", "add_prefix_space": add_prefix_space, "trim_offsets": true })
    }

    fn replace(old: &str, new: &str) -> Value {
        json!({ "type": "Replace", "pattern": { "String": old }, "content": new })
    }

    fn sentence_piece_decoder() -> Value {
        json!({ "type": "Sequence", "decoders": [replace("▁", " "), { "type": "ByteFallback" }, { "type": "Fuse" }] })
    }

    #[test]
    fn a_vocabulary_of_bytes_needs_its_own_decoder() {
        let with = |pre_tokenizer: Value, normalizer: Value, decoder: Value| {
            let tokenizer =
                json!({ "pre_tokenizer": pre_tokenizer, "normalizer": normalizer, "decoder": decoder });
            check(byte_tokens(), tokenizer)
        };
        for normalizer in [Value::Null, json!({ "type": "NFD" }), json!({ "type": "Lowercase" })] {
            for has_prefix in [false, true] {
                with(byte_level(has_prefix), normalizer.clone(), byte_level(false)).unwrap();
            }
        }

        let error = with(byte_level(false), Value::Null, sentence_piece_decoder()).unwrap_err().to_string();
        assert!(error.contains("tokenizer.json") && error.contains("ĠoldĠcafÃ©"), "{error}");
        assert!(with(byte_level(false), Value::Null, Value::Null).is_err());
        assert!(with(Value::Null, Value::Null, byte_level(false)).is_err());
    }

    #[test]
    fn sentence_piece_needs_its_spaces_back_and_bytes_for_other_letters() {
        let letters = || ('!'..='~').chain(['▁']).map(String::from);
        let with_bytes = || letters().chain((0..=255).map(|byte| format!("<0x{byte:02X}>")));
        let tokenizer = |decoder: Value| json!({ "normalizer": replace(" ", "▁"), "decoder": decoder });

        check(with_bytes(), tokenizer(sentence_piece_decoder())).unwrap();
        let with_numbers = letters().chain((100..400).map(|number: u32| number.to_string()));
        assert!(check(with_numbers, tokenizer(sentence_piece_decoder())).is_err());
        check(letters(), tokenizer(sentence_piece_decoder())).unwrap();
        let keeps_signs =
            json!({ "type": "Sequence", "decoders": [{ "type": "ByteFallback" }, { "type": "Fuse" }] });
        assert!(check(with_bytes(), tokenizer(keeps_signs)).is_err());
    }
}
