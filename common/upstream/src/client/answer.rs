//! An answer on its way.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::Response;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use pomona_common::{FinishReason, Usage};
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use crate::body::is_document;
use crate::client::Turn;
use crate::error::{Phase, UNSUPPORTED_EFFORT, UpstreamError};
use crate::events::{Events, Piece};

/// Bytes of a refusal read for its code.
const REFUSAL_BYTES: usize = 16 * 1024;
/// Bytes of a document: a list of a thousand models.
const DOCUMENT_BYTES: usize = 1024 * 1024;
/// Embeddings of two thousand texts, with four thousand numbers each.
const EMBEDDINGS_BYTES: usize = 128 * 1024 * 1024;
/// Approximate size of a piece of embeddings.
const PIECE_BYTES: usize = 64 * 1024;
/// Time limit for reading a refusal or a document.
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Characters of an error code.
const CODE_CHARS: usize = 64;
/// Codes for refusals that servers such as Ollama and vLLM explain only in a sentence, with its phrases.
const CODES_BY_PHRASE: [(&str, &[&str]); 3] = [
    ("context_length_exceeded", &["exceeds the context length", "maximum context length is"]),
    (UNSUPPORTED_EFFORT, &["reasoning_effort", "does not support thinking"]),
    ("unsupported_image", &["image input", "image_url", "multimodal"]),
];

/// An answer that a server has begun. Dropping it closes the connection, which ends the answer there.
pub struct CompletionStream {
    /// Taken when the answer is complete.
    body: Option<Incoming>,
    events: Events,
    ready: VecDeque<Piece>,
    /// Whether text has come.
    begun: bool,
    ended: bool,
    is_document: bool,
    deadline: Instant,
    turn: Turn,
}

impl CompletionStream {
    /// Reads an [`accepted`] response.
    ///
    /// # Errors
    /// It is not an answer.
    pub(crate) async fn of(
        response: Response<Incoming>,
        turn: Turn,
        path: &str,
        first_text: Duration,
    ) -> Result<Self, (Turn, UpstreamError)> {
        let kind = response.headers().get(CONTENT_TYPE);
        let kind = kind.and_then(|kind| kind.to_str().ok()).unwrap_or("nothing");
        let is_document = is_document(path);
        if !is_document && !kind.starts_with("text/event-stream") {
            let kind: String = kind.chars().take(CODE_CHARS).collect();
            let error = UpstreamError::Garbage(format!("{kind} instead of an event stream"));
            return Err((turn, error));
        }
        let mut body = response.into_body();
        let deadline = Instant::now() + first_text;
        let ready = if is_document {
            match timeout_at(deadline, read_some(&mut body, EMBEDDINGS_BYTES)).await {
                Ok(read) => embeddings(&read),
                Err(_) => Err(UpstreamError::Silent(Phase::FirstText)),
            }
        } else {
            Ok(VecDeque::new())
        };
        let ready = match ready {
            Ok(ready) => ready,
            Err(error) => return Err((turn, error)),
        };
        Ok(Self {
            body: Some(body),
            events: Events::default(),
            ready,
            begun: false,
            ended: false,
            is_document,
            deadline,
            turn,
        })
    }

    /// Whether its texts are parts of a JSON document, and not tokens.
    pub fn is_document(&self) -> bool {
        self.is_document
    }

    /// The next part; nothing comes after the end, or an error. Cancel-safe.
    ///
    /// # Errors
    /// The server is silent for too long, breaks off, or sends something else.
    pub async fn next(&mut self) -> Result<Option<Piece>, UpstreamError> {
        if self.ended {
            return Ok(None);
        }
        let outcome = self.piece().await;
        match &outcome {
            Ok(Piece::Text(_) | Piece::Part(_)) if !self.begun => {
                self.begun = true;
                self.turn.began();
            }
            Ok(Piece::Text(_) | Piece::Part(_)) => {}
            // An empty answer is one.
            Ok(Piece::End { usage, .. }) => {
                self.ended = true;
                self.turn.succeeded();
                if let Some(body) = self.body.take() {
                    self.turn.drain(body);
                }
                if let Some(usage) = usage {
                    self.turn.took(usage.sum());
                }
            }
            Err(error) => {
                self.ended = true;
                self.turn.failed(error);
            }
        }
        outcome.map(Some)
    }

    async fn piece(&mut self) -> Result<Piece, UpstreamError> {
        loop {
            if let Some(piece) = self.ready.pop_front() {
                self.deadline = Instant::now() + self.turn.timeouts().next_text();
                return Ok(piece);
            }
            let phase = if self.begun { Phase::Text } else { Phase::FirstText };
            let body = self.body.as_mut().ok_or(UpstreamError::BrokeOff)?;
            // Comments and empty events do not count: they come from servers that hang as well.
            let frame =
                timeout_at(self.deadline, body.frame()).await.map_err(|_| UpstreamError::Silent(phase))?;
            match frame {
                Some(Ok(frame)) => {
                    let bytes = frame.into_data().unwrap_or_default();
                    self.ready.extend(self.events.push(&bytes)?);
                }
                Some(Err(_)) => return Err(UpstreamError::BrokeOff),
                None => return self.events.finish()?.ok_or(UpstreamError::BrokeOff),
            }
        }
    }
}

/// Embeddings or a ranking as an answer of text, with the server's count of tokens.
fn embeddings(read: &[u8]) -> Result<VecDeque<Piece>, UpstreamError> {
    let garbage = || UpstreamError::Garbage("no embeddings or scores".to_owned());
    let text = std::str::from_utf8(read).map_err(|_| garbage())?;
    let document: Value = serde_json::from_str(text).map_err(|_| garbage())?;
    if !document["data"].is_array() && !document["results"].is_array() {
        return Err(garbage());
    }
    let mut pieces = VecDeque::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (piece, after) = rest.split_at(rest.floor_char_boundary(PIECE_BYTES));
        pieces.push_back(Piece::Text(piece.to_owned()));
        rest = after;
    }
    let usage =
        document["usage"]["prompt_tokens"].as_u64().map(|prompt| Usage { prompt, ..Usage::default() });
    let reason = FinishReason::Stop;
    pieces.push_back(Piece::End { reason, usage });
    Ok(pieces)
}

/// Passes a response whose status is a success.
pub(crate) async fn accepted(response: Response<Incoming>) -> Result<Response<Incoming>, UpstreamError> {
    let status = response.status();
    if status.is_redirection() {
        return Err(UpstreamError::Redirects(status.as_u16()));
    }
    if !status.is_success() {
        return Err(refusal(response).await);
    }
    Ok(response)
}

/// A response that is one document.
pub(crate) async fn document(response: Response<Incoming>) -> Result<Value, UpstreamError> {
    let mut body = accepted(response).await?.into_body();
    let read = tokio::time::timeout(BODY_TIMEOUT, read_some(&mut body, DOCUMENT_BYTES)).await;
    let read = read.map_err(|_| UpstreamError::Silent(Phase::Text))?;
    serde_json::from_slice(&read).map_err(|_| UpstreamError::Garbage("invalid JSON".to_owned()))
}

async fn refusal(response: Response<Incoming>) -> UpstreamError {
    let status = response.status().as_u16();
    let retry_after = retry_after(response.headers(), SystemTime::now());
    let mut body = response.into_body();
    let body = tokio::time::timeout(BODY_TIMEOUT, read_some(&mut body, REFUSAL_BYTES)).await;
    UpstreamError::Refused { status, code: body.ok().and_then(|body| code(&body)), retry_after }
}

/// When a server wants to be asked again: in seconds, whole or not, or at a date; OpenAI's also say milliseconds.
fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name: &str| Some(headers.get(name)?.to_str().ok()?.trim());
    let number = |name: &str| text(name)?.parse::<f64>().ok();
    let seconds = number("retry-after-ms").map(|milliseconds| milliseconds / 1e3).or(number("retry-after"));
    match seconds {
        Some(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        None => {
            let date = httpdate::parse_http_date(text("retry-after")?).ok()?;
            Some(date.duration_since(now).unwrap_or_default())
        }
    }
}

async fn read_some(body: &mut Incoming, most: usize) -> Vec<u8> {
    let mut read = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        read.extend_from_slice(&frame.into_data().unwrap_or_else(|_| Bytes::new()));
        if read.len() > most {
            break;
        }
    }
    read
}

/// The server's word for what is wrong: one word, since its sentences may hold keys and prompts.
fn code(body: &[u8]) -> Option<String> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let error = &body["error"];
    let message = [error, &error["message"], &body["message"]].into_iter().find_map(Value::as_str);
    let is_said = |phrase: &&str| message.is_some_and(|message| message.contains(*phrase));
    if let Some((code, _)) = CODES_BY_PHRASE.iter().find(|(_, phrases)| phrases.iter().any(is_said)) {
        return Some((*code).to_owned());
    }
    let code = error["code"].as_str().or(error["type"].as_str())?;
    let is_word = code.len() <= CODE_CHARS
        && code.bytes().all(|byte| byte.is_ascii_alphabetic() || matches!(byte, b'_' | b'-' | b'.'));
    is_word.then(|| code.to_owned())
}

#[cfg(test)]
mod tests {
    use hyper::header::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn every_form_of_retry_after_is_read() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_777);
        for (name, value, wait) in [
            ("retry-after", "7", Some(7.0)),
            ("retry-after", "1.5", Some(1.5)),
            ("retry-after-ms", "250", Some(0.25)),
            ("retry-after", "Sun, 06 Nov 1994 08:49:47 GMT", Some(10.0)),
            ("retry-after", "Sun, 06 Nov 1994 08:49:07 GMT", Some(0.0)),
            ("retry-after", "soon", None),
            ("retry-after", "-3", None),
        ] {
            let headers =
                HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))]);
            let read = retry_after(&headers, now).map(|wait| wait.as_secs_f64());
            assert_eq!(read, wait, "{name}: {value}");
        }
    }
}
