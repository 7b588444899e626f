//! Requests and responses of Ollama's API. `endpoint::ollama_routes` has the handlers.

mod answer;
mod context;
pub(crate) mod models;
mod request;

use chrono::{DateTime, SecondsFormat};

pub(crate) use answer::empty_answer;
pub(crate) use request::{model, parse_chat, parse_generate};

/// Formats seconds since 1970 as in RFC 3339.
pub fn timestamp(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| DateTime::from_timestamp(seconds, 0));
    time.unwrap_or_default().to_rfc3339_opts(SecondsFormat::Secs, true)
}
