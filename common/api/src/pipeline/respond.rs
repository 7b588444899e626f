//! Sends answers in the format of a protocol, whole or as server-sent events.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use pomona_common::protocol::prefill::{PREFILL_COMMENT, PrefillProgress};
use pomona_common::{Failure, limits};
use pomona_text::Call;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use crate::http::error::{Dialect, ErrorReply, json_response};
use crate::pipeline::answers::reader::{Delta, Piece};
use crate::pipeline::answers::{AnswerUpdate, Answers, Ending, Event, Scored};
use crate::pipeline::restart::Restarts;
use crate::pipeline::running::Running;
use crate::request::size::Size;
use crate::request::tools::arguments_text;

#[derive(Debug)]
pub(crate) struct WholeAnswer {
    /// Neighbours are of different kinds, calls excepted.
    pub(crate) pieces: Vec<Piece>,
    pub(crate) logprobs: Vec<Scored>,
    pub(crate) ending: Ending,
    /// Joined deltas by the number of their call. They have the digits that a parsed number loses.
    written: BTreeMap<usize, String>,
    /// Joined deltas of the call that has begun.
    begun: (usize, String),
}

impl WholeAnswer {
    fn apply(&mut self, delta: Delta) {
        match delta {
            Delta::Piece(piece) => self.add(piece),
            Delta::CallStart(nth, _) => self.begun = (nth, String::new()),
            Delta::Arguments(_, text) => self.begun.1.push_str(&text),
            Delta::CallEnd(call) => {
                let (nth, text) = std::mem::take(&mut self.begun);
                self.written.insert(nth, text);
                self.add(Piece::Call(nth, call));
            }
        }
    }

    /// The arguments of one of its calls as JSON text.
    pub(crate) fn arguments(&self, nth: usize, call: &Call) -> String {
        let written = self.written.get(&nth).cloned();
        written.unwrap_or_else(|| arguments_text(&call.arguments))
    }

    fn add(&mut self, piece: Piece) {
        match (self.pieces.last_mut(), piece) {
            (Some(Piece::Text(before)), Piece::Text(text))
            | (Some(Piece::Reasoning(before)), Piece::Reasoning(text)) => before.push_str(&text),
            (_, piece) => self.pieces.push(piece),
        }
    }

    pub(crate) fn text(&self) -> String {
        let text = |piece: &Piece| match piece {
            Piece::Text(text) => Some(text.clone()),
            Piece::Reasoning(_) | Piece::Call(..) => None,
        };
        self.pieces.iter().filter_map(text).collect()
    }

    pub(crate) fn reasoning(&self) -> String {
        let text = |piece: &Piece| match piece {
            Piece::Reasoning(text) => Some(text.clone()),
            Piece::Text(_) | Piece::Call(..) => None,
        };
        self.pieces.iter().filter_map(text).collect()
    }

    pub(crate) fn calls(&self) -> Vec<(usize, &Call)> {
        let call = |piece| match piece {
            &Piece::Call(nth, ref call) => Some((nth, call)),
            Piece::Reasoning(_) | Piece::Text(_) => None,
        };
        self.pieces.iter().filter_map(call).collect()
    }
}

/// Writes answers as one protocol has them.
pub(crate) trait Format: Send + Sync {
    /// Called once the request is admitted. Returns the size of what the format keeps of it.
    fn accept(&mut self) -> Size {
        Size::default()
    }

    /// The body of a response with all answers.
    fn whole(&self, answers: &Answers, choices: &[WholeAnswer]) -> Value;

    /// Server-sent events before the first of the answers.
    fn begin(&mut self, running: &Running) -> String;

    /// Server-sent events for what has happened.
    fn event(&mut self, answers: &Answers, event: Event) -> String;

    /// Whether the protocol has an event without content, which it sends for [`Event::KeepAlive`].
    fn has_empty_event(&self) -> bool {
        true
    }
}

pub(crate) async fn respond(running: Running, format: Box<dyn Format>, dialect: Dialect) -> Response<Body> {
    let is_streamed = running.request.stream;
    let mut answers = Answers::new(running);
    if is_streamed {
        match answers.admitted().await {
            Ok(()) => streamed(answers, format, dialect),
            Err(failure) => ErrorReply::from(&failure).respond(dialect),
        }
    } else {
        match collect(answers, &*format).await {
            Ok(body) => json_response(StatusCode::OK, &body),
            Err(failure) => ErrorReply::from(&failure).respond(dialect),
        }
    }
}

/// Collects all answers. Dropping the future cancels them.
pub(crate) async fn collect(mut answers: Answers, format: &dyn Format) -> Result<Value, Failure> {
    let count = answers.running.prompts.len() * answers.running.request.choices as usize;
    let empty = || WholeAnswer {
        pieces: Vec::new(),
        logprobs: Vec::new(),
        ending: Ending::Stop,
        written: BTreeMap::new(),
        begun: Default::default(),
    };
    let mut choices: Vec<WholeAnswer> = (0..count).map(|_| empty()).collect();
    let mut restarts = Restarts::default();
    while let Some(update) = answers.next().await {
        let AnswerUpdate::Event(event) = update else {
            continue;
        };
        match event {
            Event::More { choice, deltas, logprobs } => {
                let choice = &mut choices[choice];
                choice.logprobs.extend(logprobs);
                deltas.into_iter().for_each(|delta| choice.apply(delta));
            }
            Event::End(choice, ending) => choices[choice].ending = ending,
            Event::Failed(failure) => {
                answers = Box::pin(restarts.after(failure, answers.running)).await?;
                choices.fill_with(empty);
            }
            Event::Complete | Event::KeepAlive => {}
        }
    }
    Ok(format.whole(&answers, &choices))
}

/// The place of comments in a stream. Up to 3.42, OpenAI's Go SDK fails at a block without data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comments {
    /// Ollama streams lines of JSON, which have none.
    Omitted,
    /// Only at the start of an empty event's block. Scripts that skip such a block lose no text.
    WithEmptyEvents,
    /// Also in blocks of their own, without delay.
    Immediate,
}

/// A response that is being streamed.
struct AnswerStream {
    answers: Answers,
    format: Box<dyn Format>,
    comments: Comments,
    /// The latest progress, while it waits for an empty event.
    progress: Option<PrefillProgress>,
    /// When the format's next event is due. Comments do not reach a client that times the events of its SSE parser.
    keep_alive: Instant,
}

impl AnswerStream {
    /// The next text for the client; `None` after the last one.
    async fn next_text(&mut self) -> Option<String> {
        loop {
            let update = timeout_at(self.keep_alive, self.answers.next()).await;
            let text = match update.unwrap_or(Some(AnswerUpdate::Event(Event::KeepAlive)))? {
                AnswerUpdate::Prefill(progress) if self.comments == Comments::Immediate => {
                    return Some(progress_line(progress) + "\n");
                }
                AnswerUpdate::Prefill(progress) => {
                    self.progress = Some(progress);
                    continue;
                }
                AnswerUpdate::Event(Event::KeepAlive) => {
                    self.keep_alive = Instant::now() + limits::SSE_KEEP_ALIVE;
                    self.keep_alive_block()
                }
                AnswerUpdate::Event(event) => {
                    self.progress = None;
                    self.format.event(&self.answers, event)
                }
            };

            if !text.is_empty() {
                self.keep_alive = Instant::now() + limits::SSE_KEEP_ALIVE;
                return Some(text);
            }
        }
    }

    fn keep_alive_block(&mut self) -> String {
        let event = self.format.event(&self.answers, Event::KeepAlive);
        let rest = match (self.comments, event.is_empty()) {
            (Comments::Omitted, _) | (Comments::WithEmptyEvents, true) => return event,
            (Comments::Immediate, true) => "\n",
            (_, false) => event.as_str(),
        };

        let progress = self.progress.take().map_or_default(progress_line);
        format!("{}{progress}{rest}", self.answers.running.keep_alive())
    }
}

fn progress_line(progress: PrefillProgress) -> String {
    format!("{PREFILL_COMMENT}{}\n", json!(progress))
}

/// Escapes the line breaks that JSON allows in strings. Python's Requests and httpx end a line at each of them.
fn escape_line_breaks(mut text: String) -> String {
    for (line_break, escaped) in [('\u{85}', r"\u0085"), ('\u{2028}', r"\u2028"), ('\u{2029}', r"\u2029")] {
        if text.contains(line_break) {
            text = text.replace(line_break, escaped);
        }
    }
    text
}

/// Headers now, events as they come. Dropping the body cancels everything.
fn streamed(answers: Answers, mut format: Box<dyn Format>, dialect: Dialect) -> Response<Body> {
    let is_ndjson = dialect == Dialect::Ollama;
    let comments = if is_ndjson {
        Comments::Omitted
    } else if format.has_empty_event() && !answers.running.request.wants_progress {
        Comments::WithEmptyEvents
    } else {
        Comments::Immediate
    };

    let first = Some(format.begin(&answers.running)).filter(|text| !text.is_empty());
    let keep_alive = Instant::now() + limits::SSE_KEEP_ALIVE;
    let rest = AnswerStream { answers, format, comments, progress: None, keep_alive };
    let rest = stream::unfold(rest, |mut rest| async move { Some((rest.next_text().await?, rest)) });
    let body = stream::iter(first).chain(rest).map(escape_line_breaks);
    let body = body.map(|text| Ok::<_, Infallible>(Bytes::from(text)));

    let mut response = event_stream(Body::from_stream(body));
    if is_ndjson {
        let kind = HeaderValue::from_static("application/x-ndjson");
        response.headers_mut().insert(header::CONTENT_TYPE, kind);
    }
    response
}

pub(crate) fn event_stream(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    // Without a charset, Python's Requests reads Latin-1.
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream; charset=utf-8"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Proxies that buffer would undo streaming.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Kept well below the 15 s of silence that clients and proxies tolerate.
const _: () = assert!(limits::SSE_KEEP_ALIVE.as_millis() < Duration::from_secs(15).as_millis());
