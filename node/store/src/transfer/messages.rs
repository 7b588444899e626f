//! The two messages before the payloads.

use std::io;

use serde::{Deserialize, Serialize};

use super::invalid;

/// The ends of system prompt, last question and last message. Each costs another copy of the states and windows.
const MAX_CHECKPOINTS: usize = 3;

/// The KV that a target lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Digest of the model's weights.
    pub weights: String,
    /// Equal for engines whose payloads mean the same.
    pub layout: String,
    /// The layout with an MTP head if the target has none, or the reverse. A head's bytes end a payload.
    #[serde(default)]
    pub other_layout: Option<String>,
    pub salt: u64,
    /// Whether a prefix can be continued only with the states and windows at its end.
    pub needs_tail: bool,
    /// Number of tokens that the target has.
    pub cached: u32,
    /// Ascending positions at which the target wants checkpoints for later turns.
    #[serde(default)]
    pub checkpoints: Vec<u32>,
    pub tokens: Vec<u32>,
}

impl Request {
    pub fn parse(message: &[u8]) -> io::Result<Self> {
        let mut request: Self =
            serde_json::from_slice(message).map_err(|_| invalid("a request is malformed"))?;
        request.checkpoints.truncate(MAX_CHECKPOINTS);
        match request.cached as usize <= request.tokens.len() {
            true => Ok(request),
            false => Err(invalid("a request has fewer tokens than are cached")),
        }
    }
}

/// The prefixes that a source is about to send.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Their lengths, ascending; none if it has nothing to give.
    pub ends: Vec<u32>,
    /// Whether the payloads have the request's other layout.
    #[serde(default)]
    pub has_other_layout: bool,
}

impl Offer {
    /// Accepts only prefixes of the request's tokens that the target lacks.
    pub fn parse(message: &[u8], request: &Request) -> io::Result<Self> {
        let offer: Self = serde_json::from_slice(message).map_err(|_| invalid("an offer is malformed"))?;
        let is_asked = |end: &u32| request.cached < *end && *end as usize <= request.tokens.len();
        let ends = &offer.ends;
        match ends.len() <= MAX_CHECKPOINTS + 1
            && ends.is_sorted_by(|a, b| a < b)
            && ends.iter().all(is_asked)
            && (request.other_layout.is_some() || !offer.has_other_layout)
        {
            true => Ok(offer),
            false => Err(invalid("an offer does not match the request")),
        }
    }
}
