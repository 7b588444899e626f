//! Shows the model the schema of its answer. A grammar only masks tokens, so descriptions would stay unknown.
//!
//! The schema is appended to the last message. A message of its own would make some templates drop the reasoning of a
//! tool loop, and a place in the system prompt would change the cached prefix. Before a job's row it would be cached, but
//! granite-4.0-350m then got 10 or 11 of the questions of `tests/e2e/real_models.rs` right instead of 15, in each of nine
//! forms.

use pomona_text::Message;

use crate::request::completion::CompletionRequest;

/// Share of the context that has to stay free for an answer without a limit.
const ANSWER_ROOM_DIVISOR: u32 = 8;
/// More than a token of any schema has. Longer ones are left out before they are tokenised.
const MAX_TOKEN_BYTES: usize = 16;

/// The messages with the request's schema, unless the answer will not be of that schema.
pub(super) fn append(
    request: &CompletionRequest,
    messages: &[Message],
    usable_context: u32,
) -> Option<Vec<Message>> {
    let output = request.output.as_ref().filter(|_| request.tools.required.is_none())?;
    let (schema, last) = (output.shown_schema()?.to_string(), messages.last()?);
    if last.role == "assistant" || schema.len() > MAX_TOKEN_BYTES * usable_context as usize {
        return None;
    }

    let opening = if request.tools.definitions.is_empty() {
        "Answer with"
    } else {
        "Unless you call a tool, answer with"
    };
    let purpose = output.description.iter().map(|description| format!("\n{description}"));
    let note = format!(
        "\n\n{opening} a JSON value that follows this schema:\n{schema}{}",
        purpose.collect::<String>()
    );

    let mut messages = messages.to_vec();
    messages.last_mut()?.content.push_str(&note);
    Some(messages)
}

/// Whether a prompt of so many tokens, with its schema, leaves room for the answer.
pub(super) fn fits(prompt_tokens: usize, request: &CompletionRequest, usable_context: u32) -> bool {
    let room = request.max_tokens.unwrap_or(u32::MAX).min(usable_context / ANSWER_ROOM_DIVISOR);
    prompt_tokens + room.max(1) as usize <= usable_context as usize
}
