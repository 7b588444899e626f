//! Orders the work on images: the tower's memory before it is allocated, and its slices between steps.

use std::time::Duration;

use pomona_common::Failure;
use pomona_sched::SequenceId;

use crate::runtime::device::{describe_error, is_device_error};
use crate::worker::Worker;
use crate::worker::events::Disconnected;

impl Worker {
    /// Prepares the scheduler's next decision. Returns the time until there is more to do.
    pub(in crate::worker) fn plan_images(&mut self, now: Duration) -> Result<Duration, Disconnected> {
        let planned = self.vision.plan(now, &self.models, &self.sequences, &mut self.scheduler);
        let wait = match planned {
            Ok(wait) => wait,
            Err(failed) => {
                self.fail_image(failed.id, failed.failure)?;
                Duration::ZERO
            }
        };
        self.update_reserve();
        self.apply_kv_ops()?;
        if wait < Duration::MAX {
            self.send_progress(now)?;
        }
        Ok(wait)
    }

    /// Lends the tower as much of the KV budget as it has or is about to allocate.
    pub(super) fn update_reserve(&mut self) {
        let (reserved, bytes) = (self.scheduler.reserve(), self.vision.bytes());
        if bytes == reserved {
            return;
        }
        if bytes > reserved {
            let budget = self.scheduler.knobs().kv_budget_bytes;
            self.save_before_eviction(budget.saturating_sub(bytes - reserved), false);
        } else {
            self.buffers.note_unused();
        }
        self.scheduler.set_reserve(bytes);
    }

    /// Runs a slice of the tower for a sequence.
    pub(in crate::worker) fn encode_image(&mut self, id: SequenceId) -> Result<(), Disconnected> {
        self.wait_for_device()?;
        let began = self.clock.now();
        let time = Duration::from_millis(self.scheduler.knobs().slice_ms.into());
        let result = self.vision.run_slice(time, self.clock, &self.models);
        let now = self.clock.now();
        let Some(sequence) = self.sequences.get_mut(id) else {
            return Ok(());
        };
        sequence.step_share_ms += (now - began).as_secs_f64() * 1e3;
        self.steps.count(sequence.request.class, true);
        let Err(error) = result else {
            self.progress += 1;
            return self.send_progress(now);
        };
        let (model, error) = (&sequence.request.model, describe_error(&error));
        tracing::error!(%model, %error, "vision tower failed");
        if is_device_error(&error) {
            return Err(self.events.end_for_device(&error, None));
        }
        let detail = format!("the vision tower of {model} failed: {error}");
        self.fail_image(id, Failure::StepFailed { detail })
    }

    fn fail_image(&mut self, id: SequenceId, failure: Failure) -> Result<(), Disconnected> {
        self.scheduler.end(id);
        self.sequences.fail(id, failure, &self.events)
    }
}
