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
    /// Whether batch jobs have used the model, and no other request has within the time that counts for `class`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_only_jobs: bool,
    /// Seconds for which the model has had interactive or background requests without a break.
    #[serde(skip_serializing_if = "is_zero")]
    pub busy_s: u64,
}

impl ModelUse {
    /// Whether this use puts the model in demand. Lines of jobs do not, since jobs have placement rules of their own.
    pub fn is_demand(&self) -> bool {
        self.class.is_some() && !self.has_only_jobs
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(value: &u64) -> bool {
    *value == 0
}
