//! Why a node is in its state, and what to do about it.

use std::fmt;

use super::NodeState;

/// Stands between cause and remedy in the one text that the admin API sends.
const SEPARATOR: &str = ": ";
const COMMAND_START: &str = "`pomona";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    pub cause: String,
    pub remedy: Option<String>,
}

impl Reason {
    pub(super) fn new(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), remedy: None }
    }

    pub(super) fn with_remedy(cause: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { cause: cause.into(), remedy: Some(remedy.into()) }
    }

    /// Reads a text that another program has worded, such as a coordinator of another version.
    pub(crate) fn parse(state: NodeState, text: &str) -> Self {
        let mut separators = text.match_indices(SEPARATOR).map(|(at, _)| at);
        let end_of_cause = if state == NodeState::Degraded {
            // The error of a load has separators of its own.
            separators.find(|at| text[at + SEPARATOR.len()..].starts_with(COMMAND_START))
        } else {
            separators.next()
        };
        match end_of_cause {
            Some(at) => Self::with_remedy(&text[..at], &text[at + SEPARATOR.len()..]),
            None => Self::new(text),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(f, "{}{SEPARATOR}{remedy}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_is_read_as_it_was_written() {
        for (state, reason) in [
            (NodeState::Lost, Reason::with_remedy("it is gone", "run `pomona doctor` there")),
            (
                NodeState::Degraded,
                Reason::with_remedy("it failed to load m: no room", "`pomona ps` says why"),
            ),
            (NodeState::Degraded, Reason::new("it failed to load m: bad weights")),
            (NodeState::Idle, Reason::new("it is ready")),
        ] {
            assert_eq!(Reason::parse(state, &reason.to_string()), reason);
        }
    }
}
