//! Limits that a request sets below an encoder's own.

use pomona_common::EncoderSpec;

use crate::ModelText;
use crate::encoder::{self, InputError, InputTokens};

impl ModelText {
    /// As [`ModelText::encode_input`], for a context of at most `context` tokens.
    ///
    /// # Errors
    /// As there.
    pub fn encode_input_within(
        &self,
        text: &str,
        context: u32,
        truncate: bool,
    ) -> Result<InputTokens, InputError> {
        let spec = self.encoder().ok_or(InputError::NoEncoder)?;
        let spec = EncoderSpec { max_tokens: spec.max_tokens.min(context), ..spec.clone() };
        encoder::encode(&self.tokenizer, &spec, (text, None), truncate)
    }

    /// The beginning of a text, up to so many tokens.
    ///
    /// # Errors
    /// The tokenizer refuses the text.
    pub fn first_tokens<'a>(&self, text: &'a str, tokens: usize) -> Result<&'a str, InputError> {
        if text.len() < tokens {
            return Ok(text);
        }
        let encoding = self.tokenizer.encode(text, false);
        let encoding = encoding.map_err(|error| InputError::Tokenizer(error.to_string()))?;
        Ok(match encoding.get_offsets().get(tokens) {
            Some((start, _)) => text[..text.floor_char_boundary(*start)].trim_end(),
            None => text,
        })
    }
}
