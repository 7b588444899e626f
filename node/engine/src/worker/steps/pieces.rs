//! Runs a layer that would outlast its slice in several.

#[cfg(test)]
mod tests;

use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_sched::{Scheduler, Step};

use super::Steps;
use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::pass::Pass;
use crate::runtime::timeline;
use crate::worker::queued_slice::QueuedSlice;

/// Whether the next slice of a pass with so many layers `left` stays within one of them. A layer that
/// `exceeds_slice` has pieces even if its queries attend at once.
pub(super) fn runs_in_pieces(pass: &Pass, exceeds_slice: bool, left: usize, reads_output: bool) -> bool {
    // A last layer whose output neither the caller nor an MTP head reads only writes its KV.
    let is_computed = left > usize::from(!reads_output && pass.embeddings.is_none());
    !pass.pieces.is_empty() || ((exceeds_slice || pass.attention_part.is_some()) && is_computed)
}

impl Steps {
    /// Computes the pieces that fit a slice, and at least one; where slices overlap, queues one. Returns the time.
    pub(super) fn run_pieces(
        &mut self,
        step: &Step,
        pass: &mut Pass,
        queued: &mut QueuedSlice,
        decoder: &Decoder,
        kv: &mut KvSlabs,
        scheduler: &mut Scheduler,
    ) -> Result<Duration, Exception> {
        let slice = Duration::from_millis(scheduler.knobs().slice_ms.into());
        let began = timeline::now();
        if pass.pieces.is_empty() {
            decoder.begin_layer(pass, kv)?;
        }

        let earlier = std::mem::take(queued);
        let mut took = Duration::ZERO;
        while let Some((piece, urgent)) = pass.pieces.take_next() {
            let written = pass.written_in(kv, pass.layer - 1..pass.layer).chain(&urgent);
            if scheduler.overlaps_slices(step) {
                *queued = earlier.queue_next(step, 0, &piece, written)?;
                break;
            }
            timeline::wait(written.chain([&piece]))?;
            let of_piece = timeline::now() - began - took;
            took += of_piece;
            if took + of_piece > slice {
                break;
            }
        }

        let took = timeline::now() - began + earlier.waited;
        pass.pieces.spent += took;
        if pass.pieces.is_empty() {
            self.pace.record(&step.model, pass.tokens(), 1, pass.pieces.spent);
            scheduler.note_layer(step, pass.pieces.spent);
        }
        Ok(took)
    }
}
