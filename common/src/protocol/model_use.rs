//! How a node's models are used, for the decision which of them may give way to another.

use serde::{Deserialize, Serialize};

use crate::policy::class::Class;

/// The recent requests for one model on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelUse {
    /// The most urgent class within [`MODEL_IN_USE`](crate::limits::MODEL_IN_USE); `None` if the model is unused.
    pub class: Option<Class>,
    /// Seconds since its last request ended, or since its load.
    pub idle_s: u64,
}
