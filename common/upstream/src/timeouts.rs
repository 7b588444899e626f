//! Timeouts of the phases of an answer.

use std::time::Duration;

use pomona_common::Class;
use pomona_common::policy::timeouts::ProgressTimeouts;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CLOUD_TEXT_TIMEOUT: Duration = Duration::from_secs(30);

/// Longest silences of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timeouts {
    /// A cloud streams steadily after its first text, which some models think about for minutes.
    Cloud { first_text: Duration },
    /// A server on a Mac is silent while it prefills, and some hold a whole tool call back.
    Adopted(ProgressTimeouts),
}

impl Timeouts {
    /// Limit for the status, and then for the first text: some servers send nothing before they have prefilled.
    pub(crate) fn first_text(&self, prompt_tokens: u32) -> Duration {
        match self {
            Timeouts::Cloud { first_text } => *first_text,
            // Expires before the endpoint's timeout, so that another machine can still answer.
            Timeouts::Adopted(timeouts) => {
                timeouts.of(Class::Interactive) / 2 + timeouts.silent_prefill(prompt_tokens)
            }
        }
    }

    /// Limit from one piece of text to the next.
    pub(crate) fn next_text(&self) -> Duration {
        match self {
            Timeouts::Cloud { .. } => CLOUD_TEXT_TIMEOUT,
            Timeouts::Adopted(timeouts) => timeouts.of(Class::Interactive),
        }
    }
}
