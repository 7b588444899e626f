//! Overlapped slices: a GPU computes one slice of a prompt while the engine looks for commands and builds the next.

#[cfg(test)]
mod tests;

use std::time::Duration;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_sched::Step;

use crate::runtime::timeline;
use crate::worker::failure::FailedStep;

/// The latest slice of a pass, if the engine has gone on without waiting for it. It has no results to emit or cache: the
/// last slice of a pass checks the numbers of all, and is never queued.
#[derive(Debug, Default)]
pub(crate) struct QueuedSlice {
    /// One of its results and its step, until the engine has waited.
    pending: Option<(Array, FailedStep)>,
    /// Its whole layers; 0 for a piece of one.
    pub(crate) layers: usize,
    /// Time for which other work has waited for it.
    pub(crate) waited: Duration,
}

impl QueuedSlice {
    /// Starts a slice that computes `result` and the `written` arrays, and then waits for this one.
    pub(crate) fn queue_next<'a>(
        &self,
        step: &Step,
        layers: usize,
        result: &'a Array,
        written: impl Iterator<Item = &'a Array>,
    ) -> Result<Self, Exception> {
        timeline::submit(written.chain([result]))?;
        if let Some((earlier, _)) = &self.pending {
            timeline::wait([earlier])?;
        }
        Ok(Self { pending: Some((result.clone(), FailedStep::of(step))), layers, waited: Duration::ZERO })
    }

    /// Waits for it, before other work uses the device.
    pub(crate) fn settle(&mut self) -> Result<(), Exception> {
        if let Some((result, _)) = &self.pending {
            let began = timeline::now();
            timeline::wait([result])?;
            self.waited = timeline::now() - began;
        }
        self.pending = None;
        Ok(())
    }

    /// Its step, while the device may still be computing it.
    pub(crate) fn pending_step(&self) -> Option<&FailedStep> {
        self.pending.as_ref().map(|(_, step)| step)
    }
}
