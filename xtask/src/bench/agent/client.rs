//! Streamed chats, as agents and editors send them.

use std::time::Instant;

use anyhow::{Context, bail, ensure};
use pomona_rig::events::{Event, Events, content};
use pomona_rig::http::{self, StreamBody};
use serde_json::{Value, json};

/// The `max_tokens` of Claude Code and opencode.
const MAX_TOKENS: u32 = 32_000;

/// A server's chat completions, and the model to ask there.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub(super) port: u16,
    pub(super) model: String,
}

/// Tokens of a prompt, as the server counts them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) prompt: u64,
    pub(super) cached: u64,
}

impl Usage {
    pub(super) fn prefilled(self) -> u64 {
        self.prompt.saturating_sub(self.cached)
    }
}

/// An answer in progress. Dropping it cancels the request.
pub(super) struct Stream {
    events: Events<StreamBody>,
    sent_at: Instant,
}

impl Endpoint {
    /// Sends a chat with these fields.
    pub(super) fn open(&self, fields: &Value) -> anyhow::Result<Stream> {
        let mut body = json!({
            "model": self.model, "max_tokens": MAX_TOKENS, "stream": true, "stream_options": { "include_usage": true },
        });
        for (key, value) in fields.as_object().into_iter().flatten() {
            body[key] = value.clone();
        }
        let url = format!("http://127.0.0.1:{}/v1/chat/completions", self.port);
        let sent_at = Instant::now();
        let events = Events::new(http::open_stream(&http::agent(), &url, &body)?);
        Ok(Stream { events, sent_at })
    }
}

impl Stream {
    /// Returns `None` after the last event, and an error for a stream that fails or breaks off.
    pub(super) fn next_event(&mut self) -> anyhow::Result<Option<Value>> {
        match self.events.next_event()? {
            Some(Event::Json(event)) => {
                ensure!(event["error"].is_null(), "the answer failed: {}", event["error"]);
                Ok(Some(event))
            }
            Some(Event::Done) => Ok(None),
            None => bail!("the stream ended without [DONE]"),
        }
    }

    /// Waits for the first text, and returns the seconds since the request.
    pub(super) fn first_token(&mut self) -> anyhow::Result<f64> {
        while let Some(event) = self.next_event()? {
            if content(&event).is_some() {
                return Ok(self.sent_at.elapsed().as_secs_f64());
            }
        }
        bail!("the answer has no text")
    }

    /// Reads the rest of an answer that has to end by itself.
    pub(super) fn finish(mut self) -> anyhow::Result<Usage> {
        let mut usage = None;
        while let Some(event) = self.next_event()? {
            ensure!(event["choices"][0]["finish_reason"] != "length", "the answer was cut");
            let count = |pointer: &str| event["usage"].pointer(pointer)?.as_u64();
            usage = count("/prompt_tokens").zip(count("/prompt_tokens_details/cached_tokens")).or(usage);
        }
        let (prompt, cached) = usage.context("the stream has no usage with cached tokens")?;
        Ok(Usage { prompt, cached })
    }
}
