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
        let fits = |end| {
            self.tokenizer.encode(&text[..text.floor_char_boundary(end)]).map(|ids| ids.len() <= tokens)
        };
        if text.len() < tokens || fits(text.len())? {
            return Ok(text);
        }
        // The tokenizer gives no offsets.
        let (mut fitting, mut too_long) = (0, text.len());
        while too_long - fitting > 1 {
            let middle = fitting.midpoint(too_long);
            (fitting, too_long) = if fits(middle)? { (middle, too_long) } else { (fitting, middle) };
        }
        Ok(text[..text.floor_char_boundary(fitting)].trim_end())
    }
}
