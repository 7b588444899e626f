//! The events of a request's answers.

use pomona_common::Failure;
use pomona_common::protocol::generation::TokenLogprob;
use pomona_common::protocol::prefill::PrefillProgress;

use crate::pipeline::answers::reader::Delta;

/// Why an answer ended.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Ending {
    /// The model ended it.
    Stop,
    /// It ended with calls.
    Calls,
    StopString(String),
    Length,
}

impl Ending {
    /// In OpenAI's words.
    pub(crate) fn finish_reason(&self) -> &'static str {
        match self {
            Self::Calls => "tool_calls",
            Self::Stop | Self::StopString(_) => "stop",
            Self::Length => "length",
        }
    }
}

/// A token with its log-probability; the first of a text has none.
pub(crate) type Scored = (u32, Option<TokenLogprob>);

/// A step of the answers, which each protocol writes in its own format.
#[derive(Debug)]
pub(crate) enum Event {
    /// More of an answer, with the log-probabilities of the tokens that were read.
    More {
        choice: usize,
        deltas: Vec<Delta>,
        logprobs: Vec<Scored>,
    },
    /// An answer is complete.
    End(usize, Ending),
    Complete,
    /// The client has got nothing for a while, or an answer has its slot.
    KeepAlive,
    /// The rest is lost.
    Failed(Failure),
}

#[derive(Debug)]
pub(crate) enum AnswerUpdate {
    Event(Event),
    /// Only a stream's comments carry it, so no format sees it.
    Prefill(PrefillProgress),
}
