//! The vocabulary of batch jobs: owners, dialects, endpoints and public ids.

use serde::{Deserialize, Serialize};

use crate::id::{BatchId, FileId, KeyId};
use crate::policy::spending::IngressId;

/// The only caller that sees a file or a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BatchOwner {
    Key(KeyId),
    /// Callers without a key, at this endpoint.
    Keyless(IngressId),
}

impl BatchOwner {
    pub fn key(self) -> Option<KeyId> {
        match self {
            Self::Key(key) => Some(key),
            Self::Keyless(_) => None,
        }
    }
}

/// The API that a job was submitted through. It decides the format of input and results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchDialect {
    OpenAi,
    Anthropic,
}

/// The route that all lines of a job are sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchEndpoint {
    Chat,
    Completions,
    Responses,
    Messages,
    Embeddings,
}

impl BatchEndpoint {
    pub const ALL: [Self; 5] =
        [Self::Chat, Self::Completions, Self::Responses, Self::Messages, Self::Embeddings];

    pub fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
            Self::Embeddings => "/v1/embeddings",
        }
    }

    pub fn from_path(path: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|endpoint| endpoint.path() == path)
    }
}

impl BatchDialect {
    fn id_prefix(self) -> &'static str {
        match self {
            Self::OpenAi => "batch_",
            Self::Anthropic => "msgbatch_",
        }
    }
}

impl BatchId {
    /// The id as clients see it.
    pub fn public(self, dialect: BatchDialect) -> String {
        format!("{}{self}", dialect.id_prefix())
    }

    pub fn from_public(text: &str, dialect: BatchDialect) -> Option<Self> {
        text.strip_prefix(dialect.id_prefix())?.parse().ok()
    }
}

impl FileId {
    /// The id as clients see it.
    pub fn public(self) -> String {
        format!("file-{self}")
    }

    pub fn from_public(text: &str) -> Option<Self> {
        text.strip_prefix("file-")?.parse().ok()
    }
}
