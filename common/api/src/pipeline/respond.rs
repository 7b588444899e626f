//! Sends answers in the format of a protocol, whole or as server-sent events.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use pomona_common::protocol::prefill::PREFILL_COMMENT;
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

/// A response that is being streamed.
struct AnswerStream {
    answers: Answers,
    format: Box<dyn Format>,
    has_comments: bool,
    /// When the format's next event is due. Comments do not reach a client that times the events of its SSE parser.
    keep_alive: Instant,
}

impl AnswerStream {
    /// The next text for the client; `None` after the last one.
    async fn next_text(&mut self) -> Option<String> {
        loop {
            let update = timeout_at(self.keep_alive, self.answers.next()).await;
            let event = match update.unwrap_or(Some(AnswerUpdate::Event(Event::KeepAlive)))? {
                AnswerUpdate::Event(event) => event,
                AnswerUpdate::Prefill(progress) if self.has_comments => {
                    return Some(format!("{PREFILL_COMMENT}{}\n\n", json!(progress)));
                }
                AnswerUpdate::Prefill(_) => continue,
            };

            let is_keep_alive = matches!(event, Event::KeepAlive);
            let comment = if is_keep_alive && self.has_comments {
                self.answers.running.keep_alive()
            } else {
                String::new()
            };
            let text = self.format.event(&self.answers, event);
            if is_keep_alive || !text.is_empty() {
                self.keep_alive = Instant::now() + limits::SSE_KEEP_ALIVE;
            }
            if !comment.is_empty() || !text.is_empty() {
                return Some(comment + &text);
            }
        }
    }
}

/// Headers now, events as they come. Dropping the body cancels everything.
fn streamed(answers: Answers, mut format: Box<dyn Format>, dialect: Dialect) -> Response<Body> {
    // Ollama streams lines of JSON, which have no comments.
    let is_ndjson = dialect == Dialect::Ollama;
    let first = Some(format.begin(&answers.running)).filter(|text| !text.is_empty());
    let keep_alive = Instant::now() + limits::SSE_KEEP_ALIVE;
    let rest = AnswerStream { answers, format, has_comments: !is_ndjson, keep_alive };
    let rest = stream::unfold(rest, |mut rest| async move { Some((rest.next_text().await?, rest)) });
    let body = stream::iter(first).chain(rest).map(|text| Ok::<_, Infallible>(Bytes::from(text)));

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
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Proxies that buffer would undo streaming.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Kept well below the 15 s of silence that clients and proxies tolerate.
const _: () = assert!(limits::SSE_KEEP_ALIVE.as_millis() < Duration::from_secs(15).as_millis());
