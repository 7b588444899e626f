//! The outcome of a command. It is stored, so that a repeated proposal gets the same one.

use serde::{Deserialize, Serialize};

/// What a command did.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// It changed the state.
    Done,
    /// The state was already so.
    #[default]
    Unchanged,
    Refused(String),
}
