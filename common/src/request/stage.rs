//! One node's part of a prefill that several replicas share.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// Most stages of one prompt. Each further one saves less, and is one more machine that can fail.
pub const MAX_STAGES: usize = 4;
/// Least expected saving for which a prefill is shared.
pub const MIN_STAGES_SAVING: Duration = Duration::from_secs(10);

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

/// When a coordinator lets idle replicas prefill a prompt together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SharedPrefill {
    /// Where the measured speeds promise a large saving.
    #[default]
    Auto,
    Off,
    /// For every long prompt, in equal ranges, whatever the speeds.
    Always,
}

impl SharedPrefill {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Off => "off",
            Self::Always => "always",
        }
    }
}

impl fmt::Display for SharedPrefill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for SharedPrefill {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        [Self::Auto, Self::Off, Self::Always]
            .into_iter()
            .find(|mode| mode.as_str() == text)
            .ok_or_else(|| "expected auto, off or always".to_owned())
    }
}
