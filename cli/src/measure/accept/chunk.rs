//! The parts of a streamed chat completion that an acceptance run reads.

use std::collections::BTreeMap;

use pomona_common::NodeId;
use serde::Deserialize;
use serde::de::IgnoredAny;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Chunk {
    pub(super) error: Option<StreamError>,
    pub(super) choices: Vec<Choice>,
    pub(super) usage: Option<Usage>,
    pub(super) pomona: Vec<Accounting>,
}

#[derive(Deserialize)]
pub(super) struct StreamError {
    pub(super) message: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Choice {
    delta: BTreeMap<String, IgnoredAny>,
    finish_reason: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Usage {
    pub(super) completion_tokens: u32,
}

#[derive(Clone, Copy, Default, Deserialize)]
pub(super) struct Accounting {
    pub(super) knob_version: Option<u64>,
    pub(super) node: Option<NodeId>,
}

impl Choice {
    /// Heartbeats have an empty delta, and the first chunk only names the role.
    pub(super) fn has_token(&self) -> bool {
        self.finish_reason.is_some() || !(self.delta.is_empty() || self.delta.contains_key("role"))
    }
}
