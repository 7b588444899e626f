//! The worker's other parts, as transfers read them.

use std::ops::Range;
use std::time::Duration;

use pomona_common::{CacheScope, ModelName};
use pomona_sched::{Scheduler, Tuning};
use pomona_store::blocks::Chain;

use super::blocks::layout;
use super::disk::DiskCache;
use crate::tuning::tuner::Tuner;
use crate::worker::lane::Lane;
use crate::worker::models::Models;

/// The parts that no transfer changes while it looks for blocks.
#[derive(Clone, Copy)]
pub(crate) struct Parts<'a> {
    pub(crate) disk: &'a DiskCache,
    pub(crate) models: &'a Models,
    pub(crate) tuner: &'a Tuner,
}

impl Parts<'_> {
    /// Start of the names of blocks on disk; `None` if this scope may not use the disk.
    pub(super) fn chain(
        self,
        model: &ModelName,
        weights: &str,
        layout: &str,
        scope: CacheScope,
    ) -> Option<Chain> {
        // KV from a fast path that was found wrong since must not be read.
        let wrong = self.tuner.tuning(model).map_or_default(Tuning::wrong_defaults);
        self.disk.chain(weights, layout, scope, &wrong)
    }

    /// The same for a loaded model.
    pub(super) fn model_chain(self, model: &ModelName, scope: CacheScope) -> Option<Chain> {
        let weights = self.disk.weights(model)?;
        self.chain(model, weights, &layout(&self.models.lane(model)?.kv), scope)
    }
}

/// The prefill of a model on this engine, which a transfer has to beat.
#[derive(Clone, Copy)]
pub(super) struct LocalPrefill<'a> {
    pub(super) model: &'a ModelName,
    pub(super) lane: &'a Lane,
    pub(super) scheduler: &'a Scheduler,
}

impl LocalPrefill<'_> {
    pub(super) fn time(self, positions: Range<u32>) -> Duration {
        self.scheduler.prefill_time(self.model, positions, self.lane.decoder.prefill_layers())
    }
}
