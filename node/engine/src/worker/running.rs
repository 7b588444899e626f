//! A step on its way through the layers, and its results.

use std::collections::BTreeMap;
use std::time::Duration;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::protocol::generation::TokenLogprob;
use pomona_sched::{RowWork, SequenceId, Step};

use crate::models::encoder::EncoderPass;
use crate::pass::Pass;
use crate::runtime::ops;
use crate::worker::queued_slice::QueuedSlice;
use crate::worker::sequences::Sequences;

#[derive(Debug, Default)]
pub(crate) struct Running {
    /// Sequences of the pass, in the order of its feeds.
    pub(crate) ids: Vec<SequenceId>,
    /// `None` when a queued step has computed all rows.
    pub(crate) pass: Option<Pass>,
    pub(crate) drafts: UnreadDrafts,
    pub(crate) queued: QueuedSlice,
    /// Takes the place of `ids` and `pass` for an encoder.
    pub(crate) encoder: Option<Box<EncoderStep>>,
    /// Time in earlier slices.
    pub(crate) spent: Duration,
    /// Part of that on the device.
    pub(crate) computed: Duration,
    /// Time of queueing the next step.
    pub(crate) ahead: Duration,
}

/// The tokens `[depth]` of a drafter for each sequence, which the device may still be computing.
#[derive(Debug, Default)]
pub(crate) struct UnreadDrafts(BTreeMap<SequenceId, Array>);

impl UnreadDrafts {
    /// Adds tokens `[1]`, if there are any.
    pub(crate) fn insert(&mut self, id: SequenceId, tokens: &[Array]) -> Result<(), Exception> {
        if !tokens.is_empty() {
            self.0.insert(id, ops::joined(tokens, 0)?);
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, id: SequenceId) -> Option<&Array> {
        self.0.get(&id)
    }

    pub(crate) fn arrays(&self) -> impl Iterator<Item = &Array> {
        self.0.values()
    }

    /// The drafts of a row from either source, if it has any.
    pub(crate) fn of_row(&self, row: &RowWork) -> Option<Array> {
        let of_lookup = || Array::from_slice(&row.drafts, &[row.drafts.len() as i32]);
        (!row.drafts.is_empty()).then(|| self.get(row.id).cloned().unwrap_or_else(of_lookup))
    }

    /// Gives the rows a zero for each draft.
    pub(crate) fn reserve(&self, step: &mut Step) {
        self.fill(step, |tokens| vec![0; tokens.size()]);
    }

    /// Replaces the zeros, once the device has computed the drafts.
    pub(crate) fn read(&self, step: &mut Step) {
        self.fill(step, |tokens| tokens.as_slice::<u32>().to_vec());
    }

    fn fill(&self, step: &mut Step, values: impl Fn(&Array) -> Vec<u32>) {
        for row in &mut step.rows {
            if let Some(tokens) = self.get(row.id) {
                row.drafts = values(tokens);
            }
        }
    }
}

#[derive(Debug)]
pub(crate) struct EncoderStep {
    pub(crate) pass: EncoderPass,
    /// The sequence of each input.
    pub(crate) owners: Vec<SequenceId>,
}

/// Result of a slice.
pub(crate) enum Outcome {
    Done(Finished),
    /// The slice ended before the last layer.
    Interrupted(Box<Running>),
}

pub(crate) struct Finished {
    pub(crate) outputs: Outputs,
    /// Time in the slices before the last.
    pub(crate) spent: Duration,
    /// Time of the device.
    pub(crate) computed: Duration,
    /// Whether that is the time of the whole step, and of nothing else.
    pub(crate) is_whole: bool,
    /// Time of queueing the next step, which is nearly all of that step's.
    pub(crate) ahead: Duration,
}

/// The output of every row that emits.
pub(crate) type Outputs = BTreeMap<SequenceId, Output>;

pub(crate) enum Output {
    Tokens {
        /// Accepted drafts. None of them ends the answer.
        accepted: Vec<Sampled>,
        /// The token after them.
        last: Sampled,
    },
    /// All inputs of an encoding have their vectors.
    Vectors,
}

pub(crate) struct Sampled {
    pub(crate) token: u32,
    pub(crate) logprob: Option<TokenLogprob>,
}

impl Sampled {
    pub(crate) fn plain(token: u32) -> Self {
        Self { token, logprob: None }
    }
}

impl Output {
    /// One token without a log-probability.
    pub(crate) fn plain(token: u32) -> Self {
        Self::Tokens { accepted: Vec::new(), last: Sampled::plain(token) }
    }

    pub(crate) fn accepted_drafts(&self) -> usize {
        match self {
            Self::Tokens { accepted, .. } => accepted.len(),
            Self::Vectors => 0,
        }
    }

    pub(crate) fn last_token(&self) -> Option<u32> {
        match self {
            Self::Tokens { last, .. } => Some(last.token),
            Self::Vectors => None,
        }
    }
}

impl Running {
    /// Ends the step. Adds the tokens that were computed ahead, and the ends of encodings, to the pass's `outputs`.
    pub(crate) fn finish(&self, step: &Step, mut outputs: Outputs, sequences: &mut Sequences) -> Outcome {
        for row in &step.rows {
            let Some(sequence) = sequences.get_mut(row.id) else {
                continue;
            };
            if sequence.encoded.is_some() && row.emits {
                outputs.insert(row.id, Output::Vectors);
            } else if let Some(token) = sequence.next_token.take() {
                outputs.insert(row.id, Output::plain(token));
            }
        }
        Outcome::Done(Finished {
            outputs,
            spent: self.spent,
            computed: self.computed,
            is_whole: self.ids.len() == step.rows.len(),
            ahead: self.ahead,
        })
    }
}

pub(crate) fn not_loaded() -> Exception {
    Exception::custom("step of a model that is not loaded")
}
