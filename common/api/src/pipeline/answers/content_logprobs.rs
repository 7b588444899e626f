//! Keeps the log-probabilities of those tokens of a chat's answer that spell its content.
//!
//! The reader holds text back, and drops tags, white space and stop strings. So tokens wait here until their text is sent.

use std::collections::VecDeque;

use crate::pipeline::answers::event::Scored;
use crate::pipeline::answers::reader::{Delta, Piece};

#[derive(Debug, Default)]
pub(super) struct ContentLogprobs {
    /// Text that was neither sent nor dropped.
    held: String,
    /// Bytes of the answer before `held`.
    start: usize,
    /// The tokens of `held`, each with the offset of its first byte in the answer. Part of a character has no text, and
    /// shares its offset with the next token.
    tokens: VecDeque<(usize, Scored)>,
    /// Whether `held` may begin with the rest of a tag.
    follows_other_text: bool,
    sent: Vec<Scored>,
}

impl ContentLogprobs {
    /// Adds a token's text, and the deltas that the reader has made of it.
    pub(super) fn push(&mut self, token: Option<Scored>, text: &str, deltas: &[Delta]) {
        let own_start = self.start + self.held.len();
        self.tokens.extend(token.map(|token| (own_start, token)));
        self.held.push_str(text);

        for delta in deltas {
            match delta {
                Delta::Piece(Piece::Text(text)) => self.send(text),
                // The same token may go on with content.
                _ => self.skip_to(own_start),
            }
        }
    }

    /// Drops all that is held, since it is reasoning.
    pub(super) fn skip(&mut self) {
        self.skip_to(self.start + self.held.len());
        self.tokens.clear();
    }

    pub(super) fn take(&mut self) -> Vec<Scored> {
        std::mem::take(&mut self.sent)
    }

    fn send(&mut self, text: &str) {
        let goes_on = !self.follows_other_text && self.held.starts_with(text);
        if !goes_on {
            // Without a match, the reader has joined text around something that it dropped.
            let at = self.held.rfind(text).unwrap_or(0);
            self.skip_to(self.start + at);
        }

        let sent_bytes = self.held.ceil_char_boundary(text.len());
        let count = self.tokens.partition_point(|(start, _)| *start < self.start + sent_bytes);
        self.sent.extend(self.tokens.drain(..count).map(|(_, token)| token));
        self.held.drain(..sent_bytes);
        self.start += sent_bytes;
        self.follows_other_text = false;
    }

    /// Drops the text before an offset, and the tokens that lie wholly before it.
    fn skip_to(&mut self, offset: usize) {
        let offset = offset.max(self.start);
        let begun = self.tokens.partition_point(|(start, _)| *start <= offset);
        let kept_from = begun.checked_sub(1).map_or(0, |last| self.tokens[last].0);
        self.tokens.retain(|(start, _)| *start >= kept_from);

        self.held.drain(..offset - self.start);
        self.start = offset;
        self.follows_other_text = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers of the tokens that are kept, given each token's text and the content that it completes.
    fn kept(steps: &[(&str, &str)]) -> Vec<u32> {
        let mut logprobs = ContentLogprobs::default();
        for (token, (text, content)) in (0..).zip(steps) {
            let delta = (!content.is_empty()).then(|| Delta::Piece(Piece::Text((*content).to_owned())));
            logprobs.push(Some((token, None)), text, delta.as_slice());
        }
        logprobs.take().into_iter().map(|(token, _)| token).collect()
    }

    #[test]
    fn a_token_counts_once_if_some_of_it_is_content() {
        assert_eq!(kept(&[("</think>", ""), ("\n\n", ""), ("t", "t"), ("wo", "wo")]), [2, 3]);
        assert_eq!(kept(&[("</think", ""), (">\n\nYes", "Yes")]), [1]);
        assert_eq!(kept(&[("a", ""), ("a", "a"), ("c", "ac")]), [0, 1, 2]);
        assert_eq!(kept(&[("Yes S", "Yes "), ("TOP", "")]), [0]);
    }

    #[test]
    fn the_parts_of_a_character_stay_together() {
        assert_eq!(kept(&[("</think>", ""), ("", ""), ("", ""), ("日", "日"), ("!", "!")]), [1, 2, 3, 4]);
    }
}
