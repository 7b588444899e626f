//! Orders the work on the streams of shared prefills, between steps.

use std::time::Duration;

use pomona_common::GenerationEvent;

use crate::worker::Worker;
use crate::worker::events::Disconnected;
use crate::worker::transfers::{KvTransfers, POLL_INTERVAL};

impl Worker {
    /// Has the stages of requests started, and feeds and drains those that run here. Returns the time until there is
    /// more to do.
    pub(super) fn stage_part(&mut self) -> Result<Duration, Disconnected> {
        let now = self.clock.now();
        let KvTransfers { restores, serves, stages, .. } = &mut self.transfers;
        for id in restores.take_awaiting_stages() {
            self.events.send_for(id, GenerationEvent::AwaitsStages)?;
        }
        stages.track(&self.sequences, restores, &self.models, now);
        stages.connect(serves.take_stage_callers(now), &self.sequences, &self.models, now);
        if stages.is_empty() {
            return Ok(Duration::MAX);
        }
        // Waits count too, since each is bounded: the stages before this one may take longer than the node's watchdog.
        self.progress += 1;
        self.send_progress(now)?;
        // These copies are not paced: blocks come no faster than the stage's steps, which give way to others.
        let has_due_block = self.transfers.stages.has_due_block(&self.scheduler);
        if has_due_block {
            self.settle_rows()?;
            self.transfers.stages.export(&self.sequences, &self.scheduler);
        }
        let stages = &mut self.transfers.stages;
        for (id, reason) in stages.poll(&mut self.sequences, &mut self.scheduler, now) {
            self.answers.finish(id, reason, now, &mut self.sequences, &mut self.scheduler, &self.events)?;
        }
        Ok(if has_due_block { Duration::ZERO } else { POLL_INTERVAL })
    }
}
