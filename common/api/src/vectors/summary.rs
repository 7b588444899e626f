//! What a response says besides its vectors or scores.

use pomona_common::{Failure, RequestId};
use serde_json::{Value, json};

#[derive(Debug, Clone)]
pub(super) struct Summary {
    pub(super) request: RequestId,
    pub(super) model: String,
    pub(super) prompt_tokens: u32,
    /// `None` for an adopted server, which does not tell.
    pub(super) truncated_inputs: Option<usize>,
}

impl Summary {
    pub(super) fn usage(&self) -> Value {
        json!({ "prompt_tokens": self.prompt_tokens, "total_tokens": self.prompt_tokens })
    }

    /// The field `pomona`.
    pub(super) fn extension(&self) -> Value {
        json!({ "truncated_inputs": self.truncated_inputs })
    }
}

pub(super) fn unwritable(error: serde_json::Error) -> Failure {
    Failure::internal(error.to_string())
}
