//! An operator's requests to a node's model store.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ModelName;

/// The reason of a [`StoreReply::Failed`] by which a coordinator knows not to count a listed copy.
pub const UNREADABLE_COPY: &str = "it cannot read its copy: see `pomona status`";

/// Answered with a [`StoreReply`] as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreRequest {
    /// Starts or resumes a download in the background.
    Pull {
        model: ModelName,
        /// A name or URL at the hub; never read as a path.
        source: String,
        token: Option<HubToken>,
    },
    /// Asks for the state of the latest download. Unless one runs, the node first reads its stored copy, and fails with
    /// [`UNREADABLE_COPY`] if it cannot.
    PullState(ModelName),
    /// Deletes the model and its partial downloads.
    Remove(ModelName),
}

/// An operator's token, valid at one hub.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HubToken {
    /// Base URL of the hub. A node that uses another hub ignores the token.
    pub endpoint: String,
    pub secret: String,
}

impl fmt::Debug for HubToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HubToken(..)")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreReply {
    /// The node has not downloaded this model since its start.
    Idle,
    /// Bytes of the current file; `total` is 0 when unknown.
    Pulling {
        file: String,
        done: u64,
        total: u64,
    },
    Done,
    Failed(String),
}
