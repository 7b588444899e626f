//! What can go wrong with a server, in the operator's terms. Texts of the server are not passed on: some repeat
//! keys and prompts.

use std::fmt;
use std::time::Duration;

/// Code of a refusal that blames the request's reasoning effort.
pub(crate) const UNSUPPORTED_EFFORT: &str = "unsupported_reasoning_effort";

/// A phase of an answer with its own timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Name, connection and TLS.
    Connect,
    /// From the request to the status.
    Status,
    /// From the status to the first text.
    FirstText,
    /// From one piece of text to the next.
    Text,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Phase::Connect => "a connection",
            Phase::Status => "a status",
            Phase::FirstText => "the first text",
            Phase::Text => "more text",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpstreamError {
    /// It failed lately, and is left alone for a while.
    #[error("circuit breaker open after recent failures; retry in {} s", .0.as_secs().max(1))]
    CircuitOpen(Duration),
    /// It has no room, and says when it will.
    #[error("the server is overloaded; retry in {} s", .0.as_secs().max(1))]
    Overloaded(Duration),
    /// As many answers are under way as may be.
    #[error("concurrency limit of {0} reached")]
    Busy(usize),
    /// This minute's requests or tokens are taken.
    #[error("per-minute rate limit reached; retry in {} s", .0.as_secs().max(1))]
    RateLimited(Duration),
    #[error("cannot connect: {0}")]
    Unreachable(String),
    #[error("the server redirects (HTTP {0}), and redirects are not followed: configure the final URL")]
    Redirects(u16),
    #[error("the server returned HTTP {status}{}", code.as_deref().map_or_default(|code| format!(" ({code})")))]
    Refused {
        status: u16,
        /// Its name for the reason, where that is one word.
        code: Option<String>,
        /// When it wants to be asked again.
        retry_after: Option<Duration>,
    },
    /// It kept silent for too long.
    #[error("timed out waiting for {0}")]
    Silent(Phase),
    /// Its content filter withheld the answer.
    #[error("the server's content filter blocked the response")]
    Filtered,
    /// It does not speak the protocol.
    #[error("invalid response: {0}")]
    Garbage(String),
    /// The connection ended before the answer did.
    #[error("the connection closed mid-response")]
    BrokeOff,
}

impl UpstreamError {
    /// Whether it counts against the server, not only against one request.
    pub fn is_ill(&self) -> bool {
        match self {
            UpstreamError::CircuitOpen(_)
            | UpstreamError::Overloaded(_)
            | UpstreamError::Busy(_)
            | UpstreamError::RateLimited(_) => false,
            // These statuses blame the request or its model. Others, such as those for a rejected key, concern all
            // requests.
            UpstreamError::Refused { status, .. } => !matches!(status, 400 | 404 | 413 | 422),
            UpstreamError::Filtered => false,
            UpstreamError::Unreachable(_)
            | UpstreamError::Redirects(_)
            | UpstreamError::Silent(_)
            | UpstreamError::Garbage(_)
            | UpstreamError::BrokeOff => true,
        }
    }

    /// Whether the prompt exceeds the server's context, by the codes of OpenAI and llama-server.
    pub fn is_context_exceeded(&self) -> bool {
        let codes = ["context_length_exceeded", "exceed_context_size_error"];
        matches!(self, UpstreamError::Refused { code: Some(code), .. } if codes.contains(&code.as_str()))
    }

    pub(crate) fn is_effort_refused(&self) -> bool {
        matches!(self, UpstreamError::Refused { status: 400 | 422, code: Some(code), .. } if code == UNSUPPORTED_EFFORT)
    }

    pub fn is_unauthorized(&self) -> bool {
        matches!(self, UpstreamError::Refused { status: 401 | 403, .. })
    }

    /// Whether the server has surely generated nothing: it was not reached, or refused.
    pub fn made_nothing(&self) -> bool {
        match self {
            UpstreamError::CircuitOpen(_)
            | UpstreamError::Overloaded(_)
            | UpstreamError::Busy(_)
            | UpstreamError::RateLimited(_)
            | UpstreamError::Unreachable(_)
            | UpstreamError::Redirects(_)
            | UpstreamError::Refused { .. }
            | UpstreamError::Silent(Phase::Connect) => true,
            UpstreamError::Silent(_)
            | UpstreamError::Filtered
            | UpstreamError::Garbage(_)
            | UpstreamError::BrokeOff => false,
        }
    }

    /// Time until it has room again, if known.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            // Only these pass with time: a rejected key, say, does not.
            UpstreamError::Refused { status, retry_after, .. } => {
                retry_after.filter(|_| matches!(status, 429 | 503))
            }
            UpstreamError::RateLimited(left) | UpstreamError::Overloaded(left) => Some(*left),
            // One of its answers ends soon, at an unknown time.
            UpstreamError::Busy(_) => Some(Duration::from_secs(5)),
            // One that is left alone is tried again then, and may fail again.
            UpstreamError::CircuitOpen(_)
            | UpstreamError::Unreachable(_)
            | UpstreamError::Redirects(_)
            | UpstreamError::Silent(_)
            | UpstreamError::Filtered
            | UpstreamError::Garbage(_)
            | UpstreamError::BrokeOff => None,
        }
    }
}
