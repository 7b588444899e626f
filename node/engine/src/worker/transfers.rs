//! KV on disk and between engines: saves finished turns, copies those of other engines, serves them and restores
//! prompts, a bounded piece between two steps. The scheduler decides what is saved, and other threads do the I/O. Any
//! failure is a cache miss.

mod blocks;
mod copy;
mod disk;
mod download;
mod fetch;
mod join;
mod pace;
mod parts;
mod restore;
mod save;
mod serve;
mod stages;
mod supersede;
#[cfg(test)]
mod tests;

use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::machine::report::EngineBuild;
use pomona_sched::{Admission, Scheduler};

use crate::runtime::backend::Backend;
use crate::tuning::tuner::Tuner;
use crate::worker::events::{Disconnected, Events};
use crate::worker::models::Models;
use crate::worker::sequence::Sequence;
pub(crate) use copy::Copies;
use disk::DiskCache;
use pace::ExportPace;
pub(crate) use parts::Parts;
pub(crate) use restore::RestoreProgress;
use restore::Restores;
use save::Saves;
use serve::Serves;
use stages::Stages;

/// Sleep while another thread reads or writes.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) struct KvTransfers {
    pub(crate) disk: DiskCache,
    /// From rows to the disk.
    pub(crate) saves: Saves,
    /// From the disk and other engines to rows.
    pub(crate) restores: Restores,
    /// From rows and the disk to other engines.
    pub(crate) serves: Serves,
    /// From other engines to the disk.
    pub(crate) copies: Copies,
    /// The streams of the stages that run here.
    pub(crate) stages: Stages,
    /// The pace that saves and serves share.
    pub(crate) pace: ExportPace,
}

impl KvTransfers {
    pub(crate) fn new(build: &EngineBuild, backend: &Backend) -> Self {
        Self {
            disk: DiskCache::new(build, backend),
            saves: Saves::default(),
            restores: Restores::default(),
            serves: Serves::default(),
            copies: Copies::new(build.build.clone()),
            stages: Stages::default(),
            pace: ExportPace::default(),
        }
    }

    /// Whether any save, restore, serve or copy is pending, a deferred tail and the store's queue included.
    pub(crate) fn has_work(&self, scheduler: &Scheduler) -> bool {
        scheduler.has_saves()
            || !self.saves.is_empty()
            || self.saves.has_retired_kv()
            || !self.restores.is_empty()
            || !self.serves.is_empty()
            || !self.copies.is_empty()
            || !self.disk.flush(Duration::ZERO)
    }

    /// Starts the restore of a sequence that was just admitted, if the disk or a peer may have more of it than memory.
    pub(crate) fn begin_restore(
        &mut self,
        admission: Admission,
        sequence: &Sequence,
        models: &Models,
        tuner: &Tuner,
        scheduler: &mut Scheduler,
    ) {
        if !sequence.is_canary() {
            self.disk.note_weights(&sequence.request);
            let parts = Parts { disk: &self.disk, models, tuner };
            self.restores.begin(admission, sequence, parts, scheduler);
        }
    }

    /// Takes the saves that the scheduler has released.
    pub(crate) fn queue_saves(&mut self, models: &Models, tuner: &Tuner, scheduler: &mut Scheduler) {
        self.saves.take_plans(Parts { disk: &self.disk, models, tuner }, scheduler);
    }

    /// Advances the standby copies. They supersede saved turns and the reverse, since a conversation may move.
    pub(crate) fn poll_copies(&mut self, events: &Events, now: Duration) -> Result<(), Disconnected> {
        self.copies.poll(&self.disk, &mut self.saves.turns, events, now)
    }

    /// Forgets which weights a model has, since others may get its name after an unload.
    pub(crate) fn forget_weights(&mut self, model: &ModelName) {
        self.disk.forget_weights(model);
        self.serves.forget_rows(model);
    }
}
