//! The messages before the payloads.

use std::io;

use pomona_common::{CacheScope, RequestId};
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
    /// See [`CacheScope::machine`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub machine: u64,
    /// Whether a prefix can be continued only with the states and windows at its end.
    pub needs_tail: bool,
    /// Number of tokens that the target has.
    pub cached: u32,
    /// Ascending positions at which the target wants checkpoints for later turns.
    #[serde(default)]
    pub checkpoints: Vec<u32>,
    pub tokens: Vec<u32>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(value: &u64) -> bool {
    *value == 0
}

impl Request {
    pub fn scope(&self) -> CacheScope {
        CacheScope { salt: self.salt, machine: self.machine }
    }

    pub fn parse(message: &[u8]) -> io::Result<Self> {
        let mut request: Self =
            serde_json::from_slice(message).map_err(|_| invalid("a request is malformed"))?;
        request.checkpoints.truncate(MAX_CHECKPOINTS);
        if request.cached as usize <= request.tokens.len() {
            Ok(request)
        } else {
            Err(invalid("a request has fewer tokens than are cached"))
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
        if ends.len() <= MAX_CHECKPOINTS + 1
            && ends.is_sorted_by(|a, b| a < b)
            && ends.iter().all(is_asked)
            && (request.other_layout.is_some() || !offer.has_other_layout)
        {
            Ok(offer)
        } else {
            Err(invalid("an offer does not match the request"))
        }
    }
}

/// A target's request to a stage of a shared prefill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageRequest {
    /// The request whose prompt the stage prefills.
    pub stage_of: RequestId,
    /// Digest of the model's weights.
    pub weights: String,
    /// The target's [layouts](Request::layout) with and without an MTP head, which only the last stage runs.
    pub layouts: Vec<String>,
    pub salt: u64,
    pub output: StageOutput,
    /// The prompt, or its start.
    pub tokens: Vec<u32>,
}

/// The payloads that are asked of a stage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StageOutput {
    /// The input of this layer, in pieces of whole tokens.
    Activations { layer: u32 },
    /// The stage's range of layers, and then their part of the blocks and tails from `cached` tokens to each end.
    Kv { cached: u32, ends: Vec<u32>, needs_tail: bool },
}

impl StageRequest {
    /// Returns `None` for any other message.
    pub(super) fn parse(message: &[u8]) -> Option<Self> {
        let request: Self = serde_json::from_slice(message).ok()?;
        let is_valid = match &request.output {
            StageOutput::Activations { .. } => true,
            StageOutput::Kv { cached, ends, .. } => {
                ends.first().is_some_and(|first| cached < first)
                    && ends.is_sorted_by(|a, b| a < b)
                    && ends.last().map(|end| *end as usize) == Some(request.tokens.len())
            }
        };
        is_valid.then_some(request)
    }
}
