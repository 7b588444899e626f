//! An answer as text, token by token: whole characters only.

use std::sync::Arc;

use tokenizers::DecodeStream;

use crate::tokenizer::Tokenizer;

/// How an answer's tokens become text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Decoding {
    /// Whether the answer continues the prompt's text. SentencePiece's decoder drops the first space of a new text.
    pub continues_text: bool,
    pub keeps_special_tokens: bool,
}

pub struct AnswerText {
    tokenizer: Arc<Tokenizer>,
    stream: DecodeStream,
    /// The tokens of the latest text, and those since. [`DecodeStream`] cannot be asked for its rest.
    sent: Vec<u32>,
    pending: Vec<u32>,
    /// Special tokens that are text for a parser.
    kept: Vec<(u32, &'static str)>,
    /// Whether the other special tokens are text too.
    keeps_all: bool,
}

impl AnswerText {
    pub(crate) fn new(tokenizer: Arc<Tokenizer>, kept: Vec<(u32, &'static str)>, keeps_all: bool) -> Self {
        let stream = tokenizer.decode_stream();
        Self { tokenizer, stream, sent: Vec::new(), pending: Vec::new(), kept, keeps_all }
    }

    /// The text that a token completes.
    pub fn push(&mut self, token: u32) -> String {
        if let Some((_, mark)) = self.kept.iter().find(|(id, _)| *id == token) {
            return (*mark).to_owned();
        }
        if !self.keeps_all && self.tokenizer.is_special(token) {
            return String::new();
        }
        self.pending.push(token);
        // A token that does not decode adds nothing; the next one may complete it.
        let Ok(Some(text)) = self.stream.step(&[token]) else {
            return String::new();
        };
        self.sent = std::mem::take(&mut self.pending);
        text
    }

    /// Bytes of an unfinished character become U+FFFD, once, at the very end.
    pub fn finish(&self) -> String {
        let whole = self.tokenizer.decode(&[&self.sent[..], &self.pending].concat());
        whole.strip_prefix(&self.tokenizer.decode(&self.sent)).unwrap_or_default().to_owned()
    }
}

/// A token for a letter, with its text.
pub(crate) fn lead_in(tokenizer: &Tokenizer) -> Option<(u32, String)> {
    let token = tokenizer.encode("a").ok()?.pop()?;
    Some((token, tokenizer.decode(&[token])))
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;
    use crate::token_bytes::byte_tokens;

    /// A tokenizer of single bytes, so that characters cross token borders.
    fn bytes() -> Result<Arc<Tokenizer>, tokenizers::Error> {
        let vocab: Map<String, Value> =
            byte_tokens().zip(0u32..).map(|(token, id)| (token, id.into())).collect();
        let bytes = json!({ "type": "ByteLevel", "add_prefix_space": false });
        let model = json!({ "type": "BPE", "vocab": vocab, "merges": [] });
        let file = json!({ "pre_tokenizer": bytes, "decoder": bytes, "model": model });
        Tokenizer::new(file.to_string().as_bytes()).map(Arc::new)
    }

    #[test]
    fn multibyte_characters_are_never_split() -> Result<(), tokenizers::Error> {
        let (text, tokenizer) = ("añ🦀 日本", bytes()?);
        let ids = tokenizer.encode(text)?;
        let mut answer = AnswerText::new(tokenizer, Vec::new(), false);
        let pieces: Vec<String> = ids.into_iter().map(|id| answer.push(id)).collect();
        assert!(pieces.iter().all(|piece| !piece.contains('\u{fffd}')));
        assert_eq!(pieces.concat() + &answer.finish(), text);
        Ok(())
    }
}
