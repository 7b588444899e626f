//! Calls of the admin API that a node forwards to a coordinator.
//!
//! ```text
//! node                          coordinator
//!  StreamRequest::Admin  ──▶
//!                        ◀──    Ready
//!  Proceed               ──▶    runs the call
//!                        ◀──    Head, Data..., end of stream
//! ```
//! A coordinator runs nothing before `Proceed`. Until then the node can give it up and try another one, even for a
//! change: a frozen coordinator that wakes later does not apply it a second time.

use serde::{Deserialize, Serialize};

/// Most body bytes in one [`AdminFrame::Data`].
pub const DATA_BYTES: usize = 64 * 1024;

/// One HTTP request to the admin API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminCall {
    pub method: String,
    /// Path and query.
    pub path: String,
    pub body: Vec<u8>,
    /// The `Last-Event-ID` header, which resumes a stream of events.
    pub last_event_id: Option<u64>,
}

impl AdminCall {
    pub fn get(path: String) -> Self {
        Self { method: "GET".to_owned(), path, body: Vec::new(), last_event_id: None }
    }
}

/// A frame that follows an [`AdminCall`] or a [`BatchCall`](super::batch_call::BatchCall) on its stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminFrame {
    Ready,
    Proceed,
    Head {
        status: u16,
        content_type: String,
    },
    Data(Vec<u8>),
    /// As `Head`, with all headers. Only in answer to a batch call.
    HeadWith {
        status: u16,
        headers: Vec<(String, String)>,
    },
}
