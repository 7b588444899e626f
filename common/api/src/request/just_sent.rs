//! Tells the files and images that a user has just sent from those of the history. Only the first get a request refused:
//! a client repeats the others in every turn, so its conversation would be stuck.

use std::ops::Range;

use pomona_text::Message;

/// Indexes of the last question, and of the messages around it without a user's own words. An earlier message with such
/// words may be a refused one that the client has kept.
pub(crate) fn messages(all: &[Message], has_words: impl Fn(usize) -> bool) -> Range<usize> {
    let end = match all {
        // The answer continues this text.
        [.., last] if last.role == "assistant" && last.tool_calls.is_empty() => all.len() - 1,
        _ => all.len(),
    };
    let turn = all[..end].iter().rposition(|message| !matches!(message.role.as_str(), "user" | "system"));
    let mut questions =
        (turn.map_or(0, |at| at + 1)..end).rev().filter(|at| all[*at].role == "user" && has_words(*at));

    match questions.nth(1).or(turn) {
        // Results in chats have text only, so agents send a tool's files in a user message after it.
        Some(before) if all[before].role == "tool" => end..end,
        before => before.map_or(0, |at| at + 1)..end,
    }
}
