//! Starts a request again from nothing when its answer is spoiled and its client has got none of it.

use pomona_common::{Failure, limits};

use crate::pipeline::answers::Answers;
use crate::pipeline::running::Running;

/// The restarts of one request that is not streamed.
#[derive(Default)]
pub(super) struct Restarts(u32);

impl Restarts {
    /// Returns new answers after a spoiled one, or else the failure. All choices start again, since those that have
    /// finished may come from the same weights.
    pub(super) async fn after(&mut self, failure: Failure, mut running: Running) -> Result<Answers, Failure> {
        // A job runs its line again itself, and charges only the last attempt.
        let is_job_line = running.plans.iter().any(|plan| plan.work.hints.is_job_line);
        if failure != Failure::SpoiledAnswer || self.0 == limits::RETRIES || is_job_line {
            return Err(failure);
        }
        self.0 += 1;
        tracing::warn!("starting a spoiled answer again");

        running.tally.start_again();
        for plan in &running.plans[..running.plans.len().min(limits::GUARANTEED_CHOICES)] {
            let started = (running.start)(plan.again(plan.work.clone()));
            let stream = started.await.inspect_err(|failure| running.tally.failed(failure))?;
            running.source = stream.source.clone();
            running.streams.push(stream);
        }
        Ok(Answers::new(running))
    }
}
