//! Reads the events of a streamed chat.

use std::io::{BufRead, BufReader, Read};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

/// A streamed answer, put together.
#[derive(Debug, Default)]
pub struct Streamed {
    /// The content of all events, concatenated.
    pub text: String,
    /// From the request to the first content.
    pub first: Option<Duration>,
    /// When each event with content arrived.
    pub arrivals: Vec<Instant>,
    /// Log-probabilities of its tokens, if the request asks for them.
    pub logprobs: Vec<f64>,
    /// The `finish_reason` of the answer.
    pub finish: Option<String>,
    pub error: Option<Value>,
    /// `usage`, if it came, and `pomona` beside it.
    pub usage: Value,
    /// What each answer took.
    pub accounting: Value,
    /// Whether the stream ended with `[DONE]`.
    pub done: bool,
    /// The longest time between two lines, keep-alives included.
    pub longest_silence: Duration,
}

impl Streamed {
    /// Reads a response's body to its end, and adds one to `started` at the first content.
    pub fn read(body: impl Read, asked: Instant, started: &AtomicUsize) -> Self {
        let mut streamed = Self::default();
        let mut last_line_at = Instant::now();
        for line in BufReader::new(body).lines() {
            let Ok(line) = line else {
                break;
            };
            streamed.longest_silence = streamed.longest_silence.max(last_line_at.elapsed());
            last_line_at = Instant::now();
            let Some(data) = line.strip_prefix("data: ") else {
                continue;
            };
            if data == "[DONE]" {
                streamed.done = true;
                continue;
            }
            let event: Value = serde_json::from_str(data).expect("JSON");
            if let Some(text) = event["choices"][0]["delta"]["content"].as_str() {
                if !text.is_empty() && streamed.first.is_none() {
                    streamed.first = Some(asked.elapsed());
                    started.fetch_add(1, Ordering::Relaxed);
                }
                streamed
                    .arrivals
                    .extend((!text.is_empty()).then_some(last_line_at));
                streamed.text.push_str(text);
            }
            let scored = event["choices"][0]["logprobs"]["content"]
                .as_array()
                .into_iter()
                .flatten();
            streamed
                .logprobs
                .extend(scored.filter_map(|token| token["logprob"].as_f64()));
            if let Some(reason) = event["choices"][0]["finish_reason"].as_str() {
                streamed.finish = Some(reason.to_owned());
            }
            if !event["error"].is_null() {
                streamed.error = Some(event["error"].clone());
            }
            if event["usage"].is_object() {
                streamed.usage = event["usage"].clone();
                streamed.accounting = event["pomona"].clone();
            }
        }
        streamed
    }
}
