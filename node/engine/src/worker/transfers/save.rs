//! Copies the new blocks of finished turns to the store, with those of their tails that are due.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::ModelName;
use pomona_sched::{KvSource, SavePlan, Scheduler};
use pomona_store::blocks::{BlockStore, Chain, Room};

use super::blocks::{Block, BlockPath};
use super::disk::DiskCache;
use super::pace::BATCH_BYTES;
use super::parts::Parts;
use super::supersede::SavedTurns;
use crate::kv::{Export, Extent, KvSlabs};
use crate::worker::models::Models;

/// Turns that wait to be saved; the oldest is dropped.
const MAX_QUEUED_SAVES: usize = 64;
/// Longest time that the KV of an unloaded model keeps its memory, while loads wait: 7 GB at an eighth of an SSD's speed.
const RETIRED_LIFETIME: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(crate) struct Saves {
    queue: VecDeque<Save>,
    pub(super) turns: SavedTurns,
    /// Set when the device has failed: nothing of it may be saved when the engine stops.
    is_halted: bool,
    /// KV of unloaded models that is still being saved, with its deadline.
    retired: BTreeMap<ModelName, (KvSlabs, Duration)>,
}

#[derive(Debug)]
struct Save {
    plan: SavePlan,
    chain: Chain,
    /// Steps of the model up to its turn. Nothing is written until a canary has followed them.
    steps: u64,
    /// Blocks that were not written yet, parents first.
    blocks: VecDeque<Block>,
    /// Whether it leaves tails for later; `None` until its turn comes, when earlier saves have stored theirs.
    defers_tails: Option<bool>,
    /// Copy of the first of the blocks.
    export: Option<Export>,
    /// The places of its blocks in retired KV, once the model is unloaded.
    retired: Option<Vec<(Extent, KvSource)>>,
}

/// Result of a piece of a save.
pub(crate) struct Copied {
    pub(crate) bytes: usize,
    /// Whether the store's queue is full.
    pub(crate) is_blocked: bool,
}

enum Progress {
    /// With the number of bytes.
    Copied(usize),
    /// The store's queue is full.
    Blocked,
    Complete,
    /// The row was evicted, or the disk takes no more.
    Abandoned,
}

impl Saves {
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn halt(&mut self) {
        self.is_halted = true;
    }

    pub(crate) fn is_halted(&self) -> bool {
        self.is_halted
    }

    pub(super) fn take_plans(&mut self, parts: Parts<'_>, scheduler: &mut Scheduler) {
        // A block that was begun before a failure must not be completed from new rows.
        let dropped = scheduler.take_dropped_models();
        self.queue.retain(|save| save.retired.is_some() || !dropped.contains(&save.plan.model));
        for plan in scheduler.take_saves() {
            let Some(chain) = parts.model_chain(&plan.model, plan.scope) else {
                scheduler.cancel_deferred_save(&plan);
                continue;
            };
            let path = BlockPath::new(chain.clone(), &plan.tokens);
            let tails = plan.tails.iter().map(|end| path.tail(*end));
            let mut blocks: Vec<Block> = path.blocks.iter().copied().chain(tails).collect();
            // The prompt is complete on disk before the answer, which the next turn may overwrite meanwhile.
            blocks.sort_by_key(|block| (block.extent.end, block.extent.is_tail));
            if self.queue.len() == MAX_QUEUED_SAVES {
                self.queue.pop_front();
            }
            self.queue.push_back(Save {
                steps: parts.models.steps(&plan.model),
                plan,
                chain,
                blocks: blocks.into(),
                defers_tails: None,
                export: None,
                retired: None,
            });
        }
        self.queue.retain(|save| parts.disk.allows(save.plan.scope));
    }

    /// The model whose canary the oldest save waits for.
    pub(crate) fn unverified(&self, models: &Models) -> Option<ModelName> {
        let save = self.queue.front().filter(|save| save.retired.is_none())?;
        models.unverified(&save.plan.model, save.steps)
    }

    /// Copies a piece of the oldest save while no step is queued, or a whole batch if something waits for it.
    pub(crate) fn copy(
        &mut self,
        is_awaited: bool,
        disk: &DiskCache,
        models: &Models,
        scheduler: &mut Scheduler,
    ) -> Copied {
        let mut copied = Copied { bytes: 0, is_blocked: false };
        let Some(mut save) = self.queue.pop_front() else {
            return copied;
        };
        let progress = loop {
            match self.advance(&mut save, disk, models, scheduler) {
                Ok(Progress::Copied(bytes)) => copied.bytes += bytes,
                Ok(progress) => break progress,
                Err(error) => {
                    tracing::warn!(error = %error.what(), "KV could not be copied for the disk cache");
                    break Progress::Abandoned;
                }
            }
            if !is_awaited || copied.bytes >= BATCH_BYTES {
                break Progress::Copied(copied.bytes);
            }
        };
        copied.is_blocked = matches!(progress, Progress::Blocked);
        match progress {
            Progress::Copied(_) | Progress::Blocked => self.queue.push_front(save),
            Progress::Complete => self.complete(&save, disk, scheduler),
            Progress::Abandoned => scheduler.cancel_deferred_save(&save.plan),
        }
        copied
    }

    fn complete(&mut self, save: &Save, disk: &DiskCache, scheduler: &mut Scheduler) {
        if let Some(store) = disk.store() {
            let path = BlockPath::new(save.chain.clone(), &save.plan.tokens);
            self.turns.delete_superseded(store, &save.plan, &path);
        }
        if save.defers_tails == Some(false) {
            scheduler.cancel_deferred_save(&save.plan);
            scheduler.note_on_disk(&save.plan);
        }
    }

    /// Finds a block of a save in the model's rows, or in its retired KV.
    fn find_block<'a>(
        &'a self,
        save: &Save,
        extent: Extent,
        models: &'a Models,
        scheduler: &Scheduler,
    ) -> Option<(&'a KvSlabs, KvSource)> {
        let model = &save.plan.model;
        let Some(sources) = &save.retired else {
            return Some((&models.lane(model)?.kv, find_in_rows(&save.plan, extent, scheduler)?));
        };
        let (_, source) = sources.iter().find(|(other, _)| *other == extent)?;
        Some((&self.retired.get(model)?.0, *source))
    }

    /// Copies a piece of the first block that the store lacks, and hands the block over when it is complete.
    fn advance(
        &self,
        save: &mut Save,
        disk: &DiskCache,
        models: &Models,
        scheduler: &Scheduler,
    ) -> Result<Progress, Exception> {
        let Some(store) = disk.store() else {
            return Ok(Progress::Abandoned);
        };
        // The store's thread first has to notice a cache that was cleared since the turn.
        if save.defers_tails.is_none() && save.plan.is_final && !store.flush(Duration::ZERO) {
            return Ok(Progress::Blocked);
        }
        if save.defers_tails.is_none() && !save.begin(store, &self.turns) {
            return Ok(Progress::Abandoned);
        }
        let Some(Block { id, extent }) = save.next_block(store) else {
            return Ok(Progress::Complete);
        };
        let Some((kv, source)) = self.find_block(save, extent, models, scheduler) else {
            // Without a tail's checkpoint, an older tail stays in use.
            if extent.is_tail {
                save.skip_block();
                return Ok(Progress::Copied(0));
            }
            if extent.end > save.plan.prompt_end {
                return Ok(Progress::Complete);
            }
            return Ok(Progress::Abandoned);
        };
        let bytes = kv.payload_bytes(extent);
        match store.room(bytes) {
            Room::Free => {}
            Room::Later => return Ok(Progress::Blocked),
            Room::Never => return Ok(Progress::Abandoned),
        }
        let export = save.export.get_or_insert_with(|| Export::new(bytes));
        let before = export.payload.len();
        if !kv.export(extent, source, export)? {
            return Ok(Progress::Copied(export.payload.len() - before));
        }
        if !store.write(id, std::mem::take(&mut export.payload)) {
            return Ok(Progress::Abandoned);
        }
        save.skip_block();
        Ok(Progress::Copied(bytes - before))
    }

    /// Whether a save still reads the rows of a model.
    pub(crate) fn need_rows_of(&self, model: &ModelName) -> bool {
        self.queue.iter().any(|save| save.reads_rows_of(model))
    }

    /// Takes the KV from the lane of a model that is about to be unloaded, while no step is queued.
    pub(crate) fn retire_kv(
        &mut self,
        model: &ModelName,
        now: Duration,
        models: &mut Models,
        scheduler: &Scheduler,
    ) {
        for save in self.queue.iter_mut().filter(|save| save.reads_rows_of(model)) {
            let mut sources = Vec::new();
            for block in &save.blocks {
                if let Some(source) = find_in_rows(&save.plan, block.extent, scheduler) {
                    sources.push((block.extent, source));
                }
            }
            save.retired = Some(sources);
        }
        if let Some(lane) = models.lane_mut(model) {
            self.retired.insert(model.clone(), (lane.take_kv(), now + RETIRED_LIFETIME));
        }
    }

    /// Drops retired KV that is saved or too old. Returns whether there was any.
    pub(crate) fn free_retired_kv(&mut self, now: Duration) -> bool {
        let count = self.retired.len();
        self.retired.retain(|model, (_, deadline)| {
            now < *deadline && self.queue.iter().any(|save| save.plan.model == *model)
        });
        if self.retired.len() == count {
            return false;
        }
        self.queue.retain(|save| save.retired.is_none() || self.retired.contains_key(&save.plan.model));
        true
    }

    /// Whether KV of an unloaded model is still being saved. Loads wait for its memory.
    pub(crate) fn has_retired_kv(&self) -> bool {
        !self.retired.is_empty()
    }

    pub(crate) fn retired_kv_bytes(&self) -> u64 {
        self.retired.values().map(|(kv, _)| kv.allocated_bytes()).sum()
    }
}

fn find_in_rows(plan: &SavePlan, extent: Extent, scheduler: &Scheduler) -> Option<KvSource> {
    let tokens = &plan.tokens[..extent.end as usize];
    scheduler.kv_source(&plan.model, plan.scope, tokens, extent.is_tail)
}

impl Save {
    fn reads_rows_of(&self, model: &ModelName) -> bool {
        self.plan.model == *model && self.retired.is_none()
    }

    /// Drops the blocks that are not due. Returns false for deferred tails whose blocks are not stored, as after
    /// `pomona cache clear`.
    fn begin(&mut self, store: &BlockStore, turns: &SavedTurns) -> bool {
        let plan = &self.plan;
        let path = BlockPath::new(self.chain.clone(), &plan.tokens);
        let due = plan.due_tails(&turns.tails(store, &path));
        let last = due.iter().copied().fold(plan.prompt_end, u32::max);
        self.defers_tails = Some(due.len() < plan.tails.len());
        self.blocks.retain(|block| {
            if block.extent.is_tail { due.contains(&block.extent.end) } else { block.extent.end <= last }
        });
        let is_missing = |block: &Block| block.extent.end <= plan.prompt_end && store.wants(&block.id);
        !plan.is_final || !path.blocks.iter().any(is_missing)
    }

    /// Skips the blocks that the store has, and returns the first that it lacks.
    fn next_block(&mut self, store: &BlockStore) -> Option<Block> {
        loop {
            let block = *self.blocks.front()?;
            if store.wants(&block.id) {
                return Some(block);
            }
            if block.extent.is_tail {
                store.touch(block.id);
            }
            self.skip_block();
        }
    }

    fn skip_block(&mut self) {
        self.blocks.pop_front();
        self.export = None;
    }
}
