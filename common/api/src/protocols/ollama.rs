//! Requests and responses of Ollama's API. `endpoint::ollama_routes` has the handlers.

mod answer;
mod context;
pub(crate) mod models;
mod request;

use jiff::Timestamp;

pub(crate) use answer::empty_answer;
pub(crate) use request::{model, parse_chat, parse_generate};

/// Formats seconds since 1970 as in RFC 3339.
pub fn timestamp(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.unwrap_or_default().to_string()
}
