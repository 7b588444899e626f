//! Streamed chats of an agent and of an editor.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, ensure};
use pomona_rig::{Streamed, http};
use serde_json::{Value, json};

use crate::bench::single::{MODEL, Single};

/// Only the first token is timed, but it may have no text.
const MAX_TOKENS: u32 = 3;

pub(super) struct Answer {
    pub(super) text: String,
    pub(super) ttft_s: f64,
    /// Tokens of the prompt, and those of them that were cached.
    pub(super) prompt: u64,
    pub(super) cached: u64,
}

pub(super) struct Client {
    url: String,
    /// Numbers the editor's prompts, so that none is cached.
    edits: AtomicUsize,
}

impl Client {
    pub(super) fn new(pomona: &Single) -> Self {
        Self { url: format!("{}/chat/completions", pomona.base()), edits: AtomicUsize::new(0) }
    }

    /// An unmarked request, as agents send them.
    pub(super) fn chat(&self, messages: &[Value]) -> anyhow::Result<Answer> {
        self.send(&body(messages))
    }

    /// A short request in the class that editors get.
    pub(super) fn edit(&self) -> anyhow::Result<Answer> {
        let nth = self.edits.fetch_add(1, Ordering::Relaxed);
        let text = format!("{nth}. Name this function: return sum(row.weight for row in rows) / len(rows)");
        let mut body = body(&[json!({ "role": "user", "content": text })]);
        body["service_tier"] = "priority".into();
        self.send(&body)
    }

    fn send(&self, body: &Value) -> anyhow::Result<Answer> {
        let asked = Instant::now();
        let reader = http::open_stream(&http::agent(), &self.url, body)?;
        let streamed = Streamed::read(reader, asked, &AtomicUsize::new(0))?;
        ensure!(
            streamed.done && streamed.error.is_none(),
            "the answer failed: {:?}, {:?}",
            streamed.error,
            streamed.broken
        );
        let usage = &streamed.usage;
        ensure!(usage["unseen_images"].is_null(), "the model did not get the image");
        let count = |pointer: &str| usage.pointer(pointer).and_then(Value::as_u64);
        Ok(Answer {
            ttft_s: streamed.first.context("the answer has no text")?.as_secs_f64(),
            prompt: count("/prompt_tokens").context("the answer has no usage")?,
            cached: count("/prompt_tokens_details/cached_tokens").unwrap_or(0),
            text: streamed.text,
        })
    }
}

fn body(messages: &[Value]) -> Value {
    json!({
        "model": MODEL, "messages": messages, "temperature": 0, "max_tokens": MAX_TOKENS, "ignore_eos": true,
        "stream": true, "stream_options": { "include_usage": true },
    })
}
