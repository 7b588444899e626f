//! An answer as text, token by token: whole characters only.

use std::sync::Arc;

use tokenizers::Tokenizer;

/// How an answer's tokens become text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Decoding {
    /// Whether the answer continues the prompt's text. SentencePiece's decoder drops the first space of a new text.
    pub continues_text: bool,
    pub keeps_special_tokens: bool,
}

#[derive(Debug)]
pub struct AnswerText {
    tokenizer: Arc<Tokenizer>,
    ids: Vec<u32>,
    prefix: String,
    prefix_index: usize,
    /// Special tokens that are text for a parser.
    kept: Vec<(u32, &'static str)>,
    /// Whether the other special tokens are text too.
    keeps_all: bool,
}

impl AnswerText {
    pub(crate) fn new(tokenizer: Arc<Tokenizer>, kept: Vec<(u32, &'static str)>, keeps_all: bool) -> Self {
        Self { tokenizer, ids: Vec::new(), prefix: String::new(), prefix_index: 0, kept, keeps_all }
    }

    /// The text that a token completes.
    pub fn push(&mut self, token: u32) -> String {
        if let Some((_, mark)) = self.kept.iter().find(|(id, _)| *id == token) {
            return (*mark).to_owned();
        }
        let decoded = tokenizers::step_decode_stream(
            &**self.tokenizer,
            vec![token],
            !self.keeps_all,
            &mut self.ids,
            &mut self.prefix,
            &mut self.prefix_index,
        );
        // A token that does not decode adds nothing; the next one may complete it.
        decoded.ok().flatten().unwrap_or_default()
    }

    /// Bytes of an unfinished character become U+FFFD, once, at the very end.
    pub fn finish(&self) -> String {
        let rest = self.tokenizer.decode(&self.ids, !self.keeps_all).unwrap_or_default();
        rest.strip_prefix(&self.prefix).unwrap_or_default().to_owned()
    }
}

/// A token for a letter, with its text.
pub(crate) fn lead_in(tokenizer: &Tokenizer) -> Option<(u32, String)> {
    let token = *tokenizer.encode_fast("a", false).ok()?.get_ids().last()?;
    Some((token, tokenizer.decode(&[token], false).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tokenizer of single bytes, so that characters cross token borders.
    fn bytes() -> Result<Arc<Tokenizer>, tokenizers::Error> {
        use tokenizers::models::bpe::{BPE, Vocab};
        use tokenizers::pre_tokenizers::byte_level::ByteLevel;
        let mut alphabet: Vec<char> = ByteLevel::alphabet().into_iter().collect();
        alphabet.sort_unstable();
        let vocab: Vocab = alphabet.iter().enumerate().map(|(id, c)| (c.to_string(), id as u32)).collect();
        let bpe = BPE::builder().vocab_and_merges(vocab, Vec::new()).build()?;
        let mut tokenizer = Tokenizer::new(bpe);
        tokenizer.with_pre_tokenizer(Some(ByteLevel::new(false, true, true)));
        tokenizer.with_decoder(Some(ByteLevel::default()));
        Ok(Arc::new(tokenizer))
    }

    #[test]
    fn multibyte_characters_are_never_split() -> Result<(), tokenizers::Error> {
        let (text, tokenizer) = ("añ🦀 日本", bytes()?);
        let ids = tokenizer.encode(text, false)?.get_ids().to_vec();
        let mut answer = AnswerText::new(tokenizer, Vec::new(), false);
        let pieces: Vec<String> = ids.into_iter().map(|id| answer.push(id)).collect();
        assert!(pieces.iter().all(|piece| !piece.contains('\u{fffd}')));
        assert_eq!(pieces.concat() + &answer.finish(), text);
        Ok(())
    }
}
