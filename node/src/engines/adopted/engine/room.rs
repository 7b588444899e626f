//! Estimates how much of a shared context a request takes, and remembers the requests that have to run alone. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use pomona_common::{TextPrompt, TextRequest};
use serde::de::IgnoredAny;

/// Room for an answer without a stated limit: this many tokens, but at most that part of the context.
const OPEN_ANSWER_TOKENS: u32 = 512;
const OPEN_ANSWER_DIVISOR: u32 = 8;
/// Tokens that another answer gains before an editor's begins.
const EDITOR_PREFILL_TOKENS: u32 = 64;
/// More than a server's queue and slots hold.
const MAX_SUSPECTS: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    Tokens {
        prompt: u32,
        answer: u32,
    },
    /// Nothing else may run on its server.
    Alone,
}

/// The tokens of a running request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    prompt: u32,
    generated: u32,
    max_tokens: u32,
}

impl Progress {
    pub(super) fn of(text: &TextRequest, generated: u32) -> Self {
        Self { prompt: prompt_tokens(text), generated, max_tokens: text.max_tokens }
    }
}

impl Room {
    pub(super) fn of(text: &TextRequest, context: u32) -> Self {
        let answer = if states_limit(text, context) {
            text.max_tokens
        } else {
            OPEN_ANSWER_TOKENS.min(context / OPEN_ANSWER_DIVISOR)
        };
        Self::Tokens { prompt: prompt_tokens(text), answer }
    }

    /// The room of a running request with so many tokens, until the answer of an `editor` beside it has ended. Both gain
    /// tokens at the same rate, so a short answer ends long before a limit of thousands is reached.
    pub(super) fn beside(editor: Self, running: Progress) -> Self {
        let Self::Tokens { answer: margin, .. } = editor else {
            return Self::Alone;
        };
        let answer = running.generated.saturating_add(margin).saturating_add(EDITOR_PREFILL_TOKENS);
        Self::Tokens { prompt: running.prompt, answer: answer.min(running.max_tokens) }
    }

    /// The room of a running request whose answer has so many tokens by now.
    pub(super) fn after(self, generated: u32) -> Self {
        match self {
            Self::Tokens { prompt, answer } => Self::Tokens { prompt, answer: answer.max(generated) },
            Self::Alone => Self::Alone,
        }
    }

    /// Whether a request may start beside the `running` ones, on a server whose slots have that `shared_context`.
    pub(super) fn fits(self, running: &[Self], shared_context: Option<u32>) -> bool {
        let tokens = |room: &Self| match *room {
            Self::Tokens { prompt, answer } => Some(u64::from(prompt) + u64::from(answer)),
            Self::Alone => None,
        };
        let total: Option<u64> = running.iter().chain([&self]).map(tokens).sum();
        running.is_empty() || total.is_some_and(|total| shared_context.is_none_or(|all| total <= all.into()))
    }
}

/// The request's estimate assumes four bytes for a token, and code has about three.
fn prompt_tokens(text: &TextRequest) -> u32 {
    text.prompt_tokens.saturating_add(text.prompt_tokens / 3)
}

/// Without a client's limit, `max_tokens` is the model's context, and the body has none.
fn states_limit(text: &TextRequest, context: u32) -> bool {
    let fields = text.body.as_deref().and_then(|body| serde_json::from_str(body).ok());
    fields.map_or(text.max_tokens < context, |fields: BTreeMap<String, IgnoredAny>| {
        fields.contains_key("max_tokens")
    })
}

/// The requests that have failed beside others. They are known by their texts, since a job's retry is a new request.
#[derive(Debug, Default)]
pub(super) struct Suspects(VecDeque<u64>);

impl Suspects {
    pub(super) fn add(&mut self, text: &TextRequest) {
        self.clear(text);
        self.0.truncate(MAX_SUSPECTS - 1);
        self.0.push_front(digest(text));
    }

    pub(super) fn clear(&mut self, text: &TextRequest) {
        if !self.0.is_empty() {
            let digest = digest(text);
            self.0.retain(|suspect| *suspect != digest);
        }
    }

    pub(super) fn contains(&self, text: &TextRequest) -> bool {
        !self.0.is_empty() && self.0.contains(&digest(text))
    }
}

fn digest(text: &TextRequest) -> u64 {
    let mut hasher = DefaultHasher::new();
    text.body.hash(&mut hasher);
    match &text.prompt {
        TextPrompt::Chat(messages) => messages.hash(&mut hasher),
        TextPrompt::Text(prompt) => prompt.hash(&mut hasher),
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXT: u32 = 4096;

    fn chat(prompt_tokens: u32, limit: Option<u32>) -> TextRequest {
        let body = limit.map_or("{}".to_owned(), |limit| format!(r#"{{"max_tokens":{limit}}}"#));
        let prompt = TextPrompt::Text("a".repeat(prompt_tokens as usize));
        let max_tokens = limit.unwrap_or(CONTEXT).min(CONTEXT);
        TextRequest {
            prompt_tokens,
            body: Some(body.into()),
            ..TextRequest::new("m".parse().unwrap(), prompt, max_tokens)
        }
    }

    /// How many of four such requests run together.
    fn together(room: Room, shared_context: Option<u32>) -> usize {
        (0..4).take_while(|running| room.fits(&vec![room; *running], shared_context)).count()
    }

    #[test]
    fn requests_run_together_while_their_prompts_and_stated_limits_fit() {
        for (prompt, limit, expected) in
            [(400, Some(1500), 2), (30, None, 4), (1500, None, 1), (30, Some(32_000), 1), (9000, Some(9), 1)]
        {
            let room = Room::of(&chat(prompt, limit), CONTEXT);
            assert_eq!(together(room, Some(CONTEXT)), expected, "{prompt}, {limit:?}");
            assert_eq!(together(room, None), 4);
        }

        assert_eq!(together(Room::of(&chat(30, None), CONTEXT).after(2000), Some(CONTEXT)), 2);
    }

    #[test]
    fn a_suspect_runs_alone_on_any_server_until_it_is_cleared() {
        let short = Room::of(&chat(1, Some(1)), CONTEXT);
        assert!(
            Room::Alone.fits(&[], None)
                && !Room::Alone.fits(&[short], None)
                && !short.fits(&[Room::Alone], None)
        );

        let mut suspects = Suspects::default();
        suspects.add(&chat(7, None));
        assert!(suspects.contains(&chat(7, None)) && !suspects.contains(&chat(8, None)));
        suspects.clear(&chat(7, None));
        assert!(!suspects.contains(&chat(7, None)));
    }
}
