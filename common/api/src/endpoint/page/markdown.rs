//! Parses the Markdown of the chat's answers, so that the page needs no library. No text is logged or kept.

mod tree;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::Page;
use crate::backend::Backend;
use crate::http::error::{Dialect, ErrorReply};

/// An answer of about 60,000 tokens. `views/chat/parser.js` has the same limit.
const MAX_BODY_BYTES: usize = 256 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Blocking threads of one endpoint. They are not the tokenizer's, so no prompt waits behind a page.
pub(super) const THREADS: usize = 1;
/// Longest wait for a thread. The page shows plain text after a refusal.
const MAX_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NotParsed {
    #[error("the body is truncated, or exceeds {} bytes", MAX_BODY_BYTES)]
    TooLong,
    #[error("the body did not arrive within {} s", BODY_TIMEOUT.as_secs())]
    TooSlow,
    #[error("the body must be one JSON string")]
    NotText,
    #[error("the Markdown is nested too deeply, or has too many elements")]
    TooComplex,
    #[error("the Markdown parser is busy")]
    Busy,
    #[error("the Markdown parser failed")]
    Failed,
}

impl IntoResponse for NotParsed {
    fn into_response(self) -> Response {
        let (status, code) = match self {
            Self::TooLong | Self::TooComplex => (StatusCode::PAYLOAD_TOO_LARGE, "request_too_large"),
            Self::TooSlow => (StatusCode::REQUEST_TIMEOUT, "timeout"),
            Self::NotText => (StatusCode::BAD_REQUEST, "invalid_json"),
            Self::Busy => (StatusCode::TOO_MANY_REQUESTS, "overloaded"),
            Self::Failed => (StatusCode::INTERNAL_SERVER_ERROR, "internal_error"),
        };
        ErrorReply::new(status, code, self.to_string()).respond(Dialect::OpenAi)
    }
}

pub(super) async fn parse<B: Backend>(
    State(page): State<Arc<Page<B>>>,
    body: Body,
) -> Result<Response, NotParsed> {
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    let tree = tree_json(page.markdown_threads.clone(), body).await?;
    Ok((headers, tree).into_response())
}

async fn tree_json(threads: Arc<Semaphore>, body: Body) -> Result<String, NotParsed> {
    let body = timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await;
    let body = body.map_err(|_| NotParsed::TooSlow)?.map_err(|_| NotParsed::TooLong)?;
    let Ok(Ok(permit)) = timeout(MAX_WAIT, threads.acquire_owned()).await else {
        return Err(NotParsed::Busy);
    };
    let work = move || -> Result<String, NotParsed> {
        // The thread goes on when its client leaves, so it holds the permit.
        let _permit = permit;
        let text: String = serde_json::from_slice(&body).map_err(|_| NotParsed::NotText)?;
        let nodes = tree::parse(&text).ok_or(NotParsed::TooComplex)?;
        serde_json::to_string(&nodes).map_err(|_| NotParsed::Failed)
    };
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| NotParsed::Failed)?
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream;

    use super::*;

    fn threads(count: usize) -> Arc<Semaphore> {
        Arc::new(Semaphore::new(count))
    }

    #[tokio::test]
    async fn refusals_leave_the_thread_free() {
        let threads = threads(1);
        for (body, refusal) in [
            ("{}".to_owned(), NotParsed::NotText),
            (format!("\"{}\"", "a".repeat(MAX_BODY_BYTES)), NotParsed::TooLong),
            (format!("\"{}a\"", ">".repeat(1000)), NotParsed::TooComplex),
        ] {
            assert_eq!(tree_json(threads.clone(), body.into()).await, Err(refusal));
        }
        let tree = tree_json(threads, Body::from("\"Hi\"")).await;
        assert_eq!(tree.unwrap(), r#"[{"tag":"p","children":["Hi"]}]"#);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_thread_and_a_body_are_bounded() {
        let busy = tree_json(threads(0), Body::from("\"Hi\"")).await;
        assert_eq!(busy, Err(NotParsed::Busy));
        let silent = Body::from_stream(stream::pending::<Result<String, Infallible>>());
        assert_eq!(tree_json(threads(1), silent).await, Err(NotParsed::TooSlow));
    }
}
