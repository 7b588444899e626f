//! Stages in an engine: the product's scheduler runs them, in steps that take their layers' share of the time.

use pomona_common::{Request, RequestId};
use pomona_sched::{RowCost, SequenceId, WindowCost};

use super::Engine;
use crate::models::shape;

impl Engine {
    /// Lets the stage of a request compute up to `limit`, and returns how far it is; `None` if it has no such stage.
    pub fn feed_stage(&mut self, request: RequestId, limit: u32) -> Option<u32> {
        let id = self.stage_of(request)?;
        self.scheduler.limit_stage(id, limit);
        self.reschedule();
        Some(self.scheduler.stage_progress(id).unwrap_or(0))
    }

    fn stage_of(&self, request: RequestId) -> Option<SequenceId> {
        let mut sequences = self.sequences.iter();
        let found =
            sequences.find(|(_, one)| one.request.id == request && one.request.task.stage().is_some());
        found.map(|(id, _)| *id)
    }
}

/// Share of its model's layers that a request computes.
pub(super) fn layer_share(request: &Request) -> f64 {
    let stage = request.task.stage().zip(shape(&request.model));
    stage.map_or(1.0, |(stage, shape)| stage.layers().len() as f64 / f64::from(shape.layers))
}

/// KV cost of a share of the layers.
pub(super) fn stage_cost(whole: RowCost, share: f64) -> RowCost {
    let part = |bytes: u64| (bytes as f64 * share) as u64;
    RowCost {
        token: part(whole.token),
        state: part(whole.state),
        window: whole.window.map(|window| WindowCost { token: part(window.token), ..window }),
    }
}
