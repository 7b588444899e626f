//! Why a request is not let in.

use std::fmt;

use pomona_common::{Class, ModelName};

/// Why a request is refused. The messages address the key's holder.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// No key came, where one is needed.
    #[error(
        "this endpoint needs an API key: send it as `Authorization: Bearer sk-pomona-…` or `x-api-key`; an operator makes one with `pomona key create`"
    )]
    Missing,
    /// Unknown, revoked, rotated away, or past its end; strangers do not learn which.
    #[error("invalid API key: it is unknown, expired, revoked or rotated")]
    Invalid,
    /// The endpoint is a new node's, and the key may be one that no coordinator has sent yet.
    #[error(
        "this machine has not received the cluster's API keys yet: retry in a moment, or run `pomona doctor` on it"
    )]
    KeysNotReceived,
    /// None of the cluster's keys came, and only a proxy's mark makes the request need one.
    #[error(
        "a request through a proxy or tunnel needs one of this cluster's API keys: send it as `Authorization: Bearer sk-pomona-…` or `x-api-key`; an operator makes one with `pomona key create NAME`"
    )]
    Proxied {
        /// Whether another service's key came, or a placeholder.
        has_key: bool,
    },
    /// The endpoint is a rented machine's, which cannot check a key.
    #[error(
        "a rented machine's endpoint holds no API keys, and serves no request that has or needs one: send it to a coordinator or one of the team's own machines"
    )]
    Rented {
        /// Whether a key came.
        has_key: bool,
    },
    /// The key has other models.
    #[error("this API key may not use the model `{0}`")]
    Model(ModelName),
    /// The key has other classes.
    #[error("this API key may not send {0} requests")]
    Class(Class),
    /// The key is for some requests, and metrics tell of all machines.
    #[error(
        "this API key may not read `/metrics`, which lists all machines: add its name to `security.metrics_keys`"
    )]
    Metrics,
    /// A limit of the key is reached.
    #[error("this API key has reached its limit of {bound}; retry in {retry_after_s} s")]
    Limited {
        bound: Bound,
        /// When to come back, in seconds.
        retry_after_s: u64,
    },
    /// One request that is more than the key may ever have.
    #[error(
        "the request may take {needed} tokens, prompt and answer together, and this API key's limit is {bound}: shorten the prompt or lower `max_tokens`"
    )]
    TooMuch {
        /// Tokens that it may take.
        needed: u64,
        bound: Bound,
    },
}

/// A limit, as clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bound {
    pub limit: u64,
    /// Unit of the limit, such as `tokens a minute`.
    pub of: &'static str,
    /// For which model only.
    pub model: Option<ModelName>,
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.limit, self.of)?;
        match &self.model {
            Some(model) => write!(f, " for `{model}`"),
            None => Ok(()),
        }
    }
}
