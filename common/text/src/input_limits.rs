//! Limits that a request sets below an encoder's own.

use pomona_common::EncoderSpec;

use crate::ModelText;
use crate::encoder::{self, InputError, InputTokens};

/// Bytes in which the end of a token is searched one by one.
const MAX_WORD_BYTES: usize = 64;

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
        let ids = self.tokenizer.encode(text)?;
        if ids.len() <= tokens {
            return Ok(text);
        }
        let (wanted, beginning) = (&ids[..tokens], |end| &text[..text.floor_char_boundary(end)]);

        // The tokenizer gives no offsets. Counts cannot be bisected, since half a word may have more tokens than the whole.
        let (mut too_short, mut enough) = (0, text.len());
        while enough - too_short > 1 {
            let middle = too_short.midpoint(enough);
            if self.tokenizer.encode(beginning(middle))?.starts_with(wanted) {
                enough = middle;
            } else {
                too_short = middle;
            }
        }
        // A last token within a word, or within a character, may end earlier. A long word may have to go as a whole.
        let (mut end, mut step) = (enough, 1);
        while end > 0 && !wanted.starts_with(&self.tokenizer.encode(beginning(end))?) {
            step = if enough - end < MAX_WORD_BYTES { 1 } else { 2 * step };
            end = end.saturating_sub(step);
        }
        Ok(beginning(end).trim_end())
    }
}
