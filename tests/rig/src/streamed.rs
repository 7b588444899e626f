//! Puts the events of a streamed chat or completion together.

use std::io::{self, BufReader, Read};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::events::{Event, Events, content};

/// A streamed answer, put together.
#[derive(Debug, Default)]
pub struct Streamed {
    /// The content of all events, concatenated.
    pub text: String,
    /// From the request to the first content.
    pub first: Option<Duration>,
    /// From the request to the last content.
    pub last: Option<Duration>,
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
    /// The error of the connection, if it broke.
    pub broken: Option<String>,
    /// The longest time between two lines, keep-alives included.
    pub longest_silence: Duration,
}

impl Streamed {
    /// Reads a response's body until it ends or breaks, and adds one to `started` at the first content.
    ///
    /// # Errors
    /// An event is no JSON.
    pub fn read(body: impl Read, asked: Instant, started: &AtomicUsize) -> anyhow::Result<Self> {
        let mut streamed = Self::default();
        let mut events = Events::new(BufReader::new(body));
        loop {
            match events.next_event() {
                Ok(Some(Event::Json(event))) => {
                    if let Some(text) = content(&event) {
                        streamed.last = Some(asked.elapsed());
                        if streamed.first.is_none() {
                            streamed.first = streamed.last;
                            started.fetch_add(1, Ordering::Relaxed);
                        }
                        streamed.arrivals.push(events.last_line_at());
                        streamed.text.push_str(text);
                    }
                    streamed.record_fields(&event);
                }
                Ok(Some(Event::Done)) => streamed.done = true,
                Ok(None) => break,
                Err(error) if error.is::<io::Error>() => {
                    streamed.broken = Some(error.to_string());
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        streamed.longest_silence = events.longest_silence();
        Ok(streamed)
    }

    fn record_fields(&mut self, event: &Value) {
        let choice = &event["choices"][0];
        for token in choice["logprobs"]["content"].as_array().into_iter().flatten() {
            self.logprobs.extend(token["logprob"].as_f64());
        }
        if let Some(reason) = choice["finish_reason"].as_str() {
            self.finish = Some(reason.to_owned());
        }
        if !event["error"].is_null() {
            self.error = Some(event["error"].clone());
        }
        if event["usage"].is_object() {
            self.usage = event["usage"].clone();
            self.accounting = event["pomona"].clone();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHAT: &str = ": ping\n\n\
        data: {\"choices\":[{\"delta\":{\"content\":\"\"}}]}\n\n\
        data: {\"choices\":[{\"delta\":{\"content\":\"a\"}}]}\n\n";

    struct Reset;

    impl Read for Reset {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::ConnectionReset.into())
        }
    }

    fn read(body: impl Read) -> anyhow::Result<Streamed> {
        Streamed::read(body, Instant::now(), &AtomicUsize::new(0))
    }

    #[test]
    fn only_events_with_text_count_as_content() {
        let rest = "data: {\"choices\":[{\"text\":\"b\"}]}\n\ndata: [DONE]\n\n";
        let streamed = read(CHAT.as_bytes().chain(rest.as_bytes())).unwrap();
        assert_eq!(streamed.text, "ab");
        assert_eq!(streamed.arrivals.len(), 2);
        assert!(streamed.done && streamed.broken.is_none());
    }

    #[test]
    fn a_broken_connection_keeps_the_text_and_bad_json_fails() {
        let streamed = read(CHAT.as_bytes().chain(Reset)).unwrap();
        assert_eq!(streamed.text, "a");
        assert!(!streamed.done && streamed.broken.is_some());
        assert!(read("data: {\n\n".as_bytes()).is_err());
    }
}
