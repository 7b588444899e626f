//! One node's part of a prefill that several replicas share.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Most stages of one prompt. Each further one saves less, and is one more machine that can fail.
pub const MAX_STAGES: usize = 4;

/// A range of a model's layers, computed for a whole prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    pub first_layer: u32,
    /// Index after its last layer.
    pub end_layer: u32,
    /// The node with the previous stage, whose activations are this one's input.
    pub upstream: Option<NodeId>,
}

impl Stage {
    pub fn layers(self) -> Range<usize> {
        self.first_layer as usize..self.end_layer as usize
    }
}
