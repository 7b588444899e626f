//! The response to a change that takes a permission away, with the machines that may not know of it yet.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withdrawal<T> {
    #[serde(flatten)]
    pub outcome: T,
    #[serde(default, skip_serializing_if = "Unconfirmed::is_empty")]
    pub unconfirmed: Unconfirmed,
}

/// Names of the machines that have not confirmed a change in time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Unconfirmed {
    pub machines: Vec<String>,
    /// Laptops without a connection, which are usually asleep.
    pub absent_laptops: Vec<String>,
}

impl Unconfirmed {
    pub fn is_empty(&self) -> bool {
        self.machines.is_empty() && self.absent_laptops.is_empty()
    }
}
