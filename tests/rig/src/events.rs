//! Reads server-sent events whose data is one line of JSON.

use std::io::{BufRead, Lines};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use pomona_common::sse;
use serde_json::Value;

#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    Json(Value),
    /// OpenAI's `[DONE]`.
    Done,
}

/// The events of a response's body, as they arrive.
pub struct Events<R> {
    lines: Lines<R>,
    last_line_at: Instant,
    longest_silence: Duration,
}

impl<R: BufRead> Events<R> {
    pub fn new(body: R) -> Self {
        Self { lines: body.lines(), last_line_at: Instant::now(), longest_silence: Duration::ZERO }
    }

    /// Waits for the next event; `None` at the end of the body.
    ///
    /// # Errors
    /// An [`std::io::Error`] if the connection breaks, and another one for data that is no JSON.
    pub fn next_event(&mut self) -> anyhow::Result<Option<Event>> {
        for line in &mut self.lines {
            let line = line?;
            self.longest_silence = self.longest_silence.max(self.last_line_at.elapsed());
            self.last_line_at = Instant::now();
            match sse::data(&line) {
                None => {}
                Some("[DONE]") => return Ok(Some(Event::Done)),
                Some(data) => {
                    let event = serde_json::from_str(data).with_context(|| format!("no JSON: {data}"))?;
                    return Ok(Some(Event::Json(event)));
                }
            }
        }
        Ok(None)
    }

    /// Waits for the next event, which must be JSON.
    ///
    /// # Errors
    /// The stream ends or breaks first.
    pub fn next_json(&mut self) -> anyhow::Result<Value> {
        match self.next_event()? {
            Some(Event::Json(event)) => Ok(event),
            Some(Event::Done) | None => bail!("the stream has ended"),
        }
    }

    /// Reads up to the next event with text.
    ///
    /// # Errors
    /// The stream ends or breaks first.
    pub fn wait_for_content(&mut self) -> anyhow::Result<()> {
        while content(&self.next_json()?).is_none() {}
        Ok(())
    }

    /// When the last line arrived.
    pub fn last_line_at(&self) -> Instant {
        self.last_line_at
    }

    /// The longest time between two lines so far, keep-alives included.
    pub fn longest_silence(&self) -> Duration {
        self.longest_silence
    }
}

/// The JSON events of a whole body.
///
/// # Errors
/// Some data is neither JSON nor `[DONE]`.
pub fn parse(body: &str) -> anyhow::Result<Vec<Value>> {
    let mut events = Events::new(body.as_bytes());
    let mut parsed = Vec::new();
    while let Some(event) = events.next_event()? {
        if let Event::Json(event) = event {
            parsed.push(event);
        }
    }
    Ok(parsed)
}

/// The text that an event of a chat or of a plain completion adds, unless that is empty.
pub fn content(event: &Value) -> Option<&str> {
    let choice = &event["choices"][0];
    let text = choice["delta"]["content"].as_str().or(choice["text"].as_str());
    text.filter(|text| !text.is_empty())
}
