//! Finds the tokens that end a turn of a chat. A base model that was tuned to chat often names only the end of a text in
//! its files, and would go on with the user's next message.

use crate::ModelText;
use crate::template::Template;
use crate::tokenizer::AddedToken;

impl ModelText {
    /// Tokens that end an answer in a chat, beside [`ModelText::stop_tokens`].
    pub fn turn_end_tokens(&self) -> &[u32] {
        &self.turn_ends
    }

    /// The special token with which a text begins, as `<|im_start|>user` does.
    pub fn leading_special_token<'a>(&self, text: &'a str) -> Option<(u32, &'a str)> {
        let mut starts = text.char_indices().rev().map(|(at, last)| &text[..at + last.len_utf8()]);
        starts.find_map(|start| Some((self.special_token(start)?, start)))
    }

    /// Whether a token belongs to reasoning or calls, so that an answer goes on after it.
    pub fn is_inner_mark(&self, token: &str) -> bool {
        self.template.as_ref().is_ok_and(|template| template.is_inner_mark(token))
    }
}

/// The first of the `added` tokens after a final answer, and after one in the history: some templates write two kinds.
pub(crate) fn find<'a>(
    template: &Template,
    added: impl Iterator<Item = (&'a u32, &'a AddedToken)> + Clone,
) -> Vec<u32> {
    let first_in = |text: String| {
        let found = added.clone().filter_map(|(id, token)| Some((position(&text, token)?, token, *id)));
        let (_, token, id) =
            found.min_by_key(|(at, token, id)| (*at, usize::MAX - token.content.len(), *id))?;
        (!template.is_inner_mark(&token.content)).then_some(id)
    };
    let mut ends: Vec<u32> = template.texts_after_answers().into_iter().filter_map(first_in).collect();
    ends.dedup();
    ends
}

/// Tuning tools may add `<|im_end|>` as an ordinary token. Vocabularies also add words and runs of white space, so such a
/// token counts only as a tag right after the answer.
fn position(text: &str, token: &AddedToken) -> Option<usize> {
    let (text, content) = (text.trim_start(), token.content.as_str());
    if token.is_special && !content.trim().is_empty() {
        text.find(content)
    } else {
        (content.starts_with('<') && content.ends_with('>') && text.starts_with(content)).then_some(0)
    }
}
