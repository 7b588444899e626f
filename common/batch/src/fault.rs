//! Reasons for refusing a job's input.

use std::fmt;

/// One entry of a failed batch's `errors`. It is replicated, so this crate never quotes the input in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// Counted from 1; `None` for the input as a whole.
    pub line: Option<u32>,
    pub code: String,
    pub param: Option<String>,
    pub message: String,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "line {line}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl std::error::Error for Fault {}

impl Fault {
    pub fn new(code: &str, param: Option<&str>, message: impl Into<String>) -> Self {
        Self { line: None, code: code.to_owned(), param: param.map(str::to_owned), message: message.into() }
    }

    pub(crate) fn at(mut self, line: u32) -> Self {
        self.line = Some(line);
        self
    }

    pub(crate) fn input_too_large(limit: u64) -> Self {
        let message = format!("the input exceeds {} MiB; split it into several batches", limit >> 20);
        Self::new("file_too_large", None, message)
    }

    pub(crate) fn request_too_large() -> Self {
        let limit = pomona_common::limits::CHAT_BODY_BYTES >> 20;
        let message = format!("the request exceeds {limit} MiB; shorten it, or send smaller images");
        Self::new("request_too_large", None, message)
    }
}
