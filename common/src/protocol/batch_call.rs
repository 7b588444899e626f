//! Calls of the Batch and Files APIs that an endpoint hands to a coordinator.
//!
//! ```text
//! node                          coordinator
//!  StreamRequest::Batch  ──▶
//!                        ◀──    Ready, repeated while the handler works
//!  the body's bytes      ──▶
//!                        ◀──    HeadWith, the body's bytes
//! ```
//! The frames are [`AdminFrame`](super::admin::AdminFrame)s. A whole body ends its stream, and a cut one resets it.

use serde::{Deserialize, Serialize};

use crate::id::KeyId;

/// The head of one authenticated HTTP request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchCall {
    pub method: String,
    /// Path and query, from `/v1` on.
    pub path: String,
    /// Only those that the handlers read.
    pub headers: Vec<(String, String)>,
    /// `None` for a caller without a key.
    pub key: Option<KeyId>,
    /// The endpoint as the client addresses it, without `/v1`.
    pub base_url: String,
}

impl BatchCall {
    /// Whether it uploads or downloads the lines of a job.
    pub fn is_transfer(&self) -> bool {
        let path = self.path.split('?').next().unwrap_or_default();
        match self.method.as_str() {
            "POST" => matches!(path, "/v1/files" | "/v1/messages/batches"),
            _ => path.ends_with("/content") || path.ends_with("/results"),
        }
    }
}
