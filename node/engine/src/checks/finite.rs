//! Finds NaN and infinity in a pass, by a few sums that the device computes together with its results.

use std::collections::BTreeSet;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};
use pomona_sched::SequenceId;

use crate::pass::{Pass, Span};

/// Sums that are finite exactly if the numbers of a token are.
#[derive(Debug)]
pub(crate) struct FiniteCheck {
    of_model: Vec<Sums>,
    of_mtp_head: Option<Sums>,
}

#[derive(Debug)]
struct Sums {
    /// `[tokens]` in f32.
    sums: Array,
    /// The feed of each.
    feeds: Vec<usize>,
}

/// Where a pass has numbers that are not finite.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NotFinite {
    Sequences(BTreeSet<SequenceId>),
    /// Only in the keys and values of the MTP head.
    MtpHead,
}

impl FiniteCheck {
    /// Checks a finished pass with its logits. Its last activations count only if something `reads_states`: otherwise
    /// they are not computed.
    pub(crate) fn new(pass: &Pass, logits: Option<&Array>, reads_states: bool) -> Result<Self, Exception> {
        let of_span = |(feed, span): (usize, &Span)| vec![feed; span.padded_len as usize];
        let feeds: Vec<usize> = pass.spans.iter().enumerate().flat_map(of_span).collect();
        let by_token = |array: &Array| {
            // Zeros unless a number is not finite: a sum of the numbers themselves could overflow f16.
            let zeros = array.subtract(array)?.reshape(&[array.dim(0), -1])?;
            Ok::<_, Exception>(Sums {
                sums: zeros.sum_axis(-1, false)?.as_dtype(Dtype::Float32)?,
                feeds: feeds.clone(),
            })
        };
        let mut of_model = Vec::new();
        if let Some(logits) = logits {
            of_model.push(Sums {
                sums: logits.sum_axis(-1, false)?,
                feeds: pass.wanted_tokens().iter().map(|token| feeds[*token as usize]).collect(),
            });
        }
        if logits.is_none_or(|logits| (logits.dim(0) as usize) < feeds.len()) {
            // An MTP head reads them too, and is not to blame for them.
            let last = pass.last_stored.as_ref().filter(|_| !reads_states && pass.mtp_stored.is_none());
            of_model.push(by_token(last.unwrap_or(&pass.x))?);
        }
        Ok(Self { of_model, of_mtp_head: pass.mtp_stored.as_ref().map(by_token).transpose()? })
    }

    /// The arrays to compute with the pass.
    pub(crate) fn arrays(&self) -> impl Iterator<Item = &Array> {
        self.of_model.iter().chain(&self.of_mtp_head).map(|one| &one.sums)
    }

    /// Reads the arrays, once they are computed. `ids` are the sequences of the feeds.
    pub(crate) fn result(&self, ids: &[SequenceId]) -> Result<(), NotFinite> {
        let feeds = self.of_model.iter().flat_map(Sums::faulty_feeds);
        let faulty: BTreeSet<SequenceId> = feeds.map(|feed| ids[feed]).collect();
        if !faulty.is_empty() {
            return Err(NotFinite::Sequences(faulty));
        }
        match self.of_mtp_head.iter().flat_map(Sums::faulty_feeds).next() {
            Some(_) => Err(NotFinite::MtpHead),
            None => Ok(()),
        }
    }
}

impl Sums {
    fn faulty_feeds(&self) -> impl Iterator<Item = usize> {
        let sums = self.sums.as_slice::<f32>().iter().zip(&self.feeds);
        sums.filter(|(sum, _)| !sum.is_finite()).map(|(_, feed)| *feed)
    }
}
