//! Copies the new blocks of finished turns to the store, with those of their tails that are due.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::ModelName;
use pomona_sched::{KvSource, SavePlan};
use pomona_store::blocks::{BlockStore, Chain, Room};

use super::pace::BATCH_BYTES;
use super::supersede::SavedTurns;
use super::{Block, BlockPath, POLL_INTERVAL};
use crate::kv::{Export, Extent, KvSlabs};
use crate::worker::{Disconnected, Worker};

/// Turns that wait to be saved; the oldest is dropped.
const MAX_QUEUED_SAVES: usize = 64;
/// Longest delay of a stop by pending saves.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest delay of an eviction that cannot wait in a queue: a few tails at an SSD's speed.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time that the KV of an unloaded model keeps its memory, while loads wait: 7 GB at an eighth of an SSD's speed.
const RETIRED_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct SaveQueue {
    saves: VecDeque<Save>,
    turns: SavedTurns,
    /// Set when the device has failed: nothing of it may be saved when the engine stops.
    is_halted: bool,
    /// KV of unloaded models that is still being saved, with its deadline.
    retired: BTreeMap<ModelName, (KvSlabs, Duration)>,
}

#[derive(Debug)]
struct Save {
    plan: SavePlan,
    chain: Chain,
    /// Blocks that were not written yet, parents first.
    blocks: VecDeque<Block>,
    /// Whether it leaves tails for later; `None` until its turn comes, when earlier saves have stored theirs.
    defers_tails: Option<bool>,
    /// Copy of the first of the blocks.
    export: Option<Export>,
    /// The places of its blocks in retired KV, once the model is unloaded.
    retired: Option<Vec<(Extent, KvSource)>>,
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

impl Worker {
    /// Copies a piece of the oldest save. Returns the time until there is more to do.
    pub(super) fn save_part(&mut self, has_steps: bool) -> Result<Duration, Disconnected> {
        if self.disk.saves.is_halted {
            return Err(Disconnected);
        }
        self.scheduler.release_due_saves(self.now());
        self.queue_saves();
        self.free_retired_kv();
        if self.disk.saves.saves.is_empty() {
            let may_admit = self.scheduler.note_saved();
            return Ok(if may_admit { Duration::ZERO } else { Duration::MAX });
        }
        let is_awaited = self.scheduler.are_saves_awaited() || self.has_retired_kv();
        if !is_awaited && !self.may_export(has_steps) {
            return Ok(Duration::ZERO);
        }
        let began = self.settle_for_saves()?;
        let mut saves = std::mem::take(&mut self.disk.saves.saves);
        let mut copied = 0;
        let progress = loop {
            match saves
                .front_mut()
                .map_or(Ok(Progress::Abandoned), |save| self.advance_save(save))
            {
                Ok(Progress::Copied(bytes)) => copied += bytes,
                Ok(progress) => break progress,
                Err(error) => {
                    tracing::warn!(error = %error.what(), "KV could not be copied for the disk cache");
                    break Progress::Abandoned;
                }
            }
            if !is_awaited || copied >= BATCH_BYTES {
                break Progress::Copied(copied);
            }
        };
        if matches!(progress, Progress::Complete | Progress::Abandoned)
            && let Some(save) = saves.pop_front()
        {
            self.end_save(&save, matches!(progress, Progress::Complete));
        }
        self.disk.saves.saves = saves;
        if copied > 0 {
            self.progress += 1;
            self.scheduler.note_save_progress(began);
        }
        if !is_awaited {
            self.pause_exports(self.now() - began, copied);
        } else if copied > 0 {
            // The node may have gone, and a stop has to finish the saves all the same.
            let _ = self.send_progress(began);
        }
        Ok(match progress {
            Progress::Blocked => POLL_INTERVAL,
            _ => Duration::ZERO,
        })
    }

    fn settle_for_saves(&mut self) -> Result<Duration, Disconnected> {
        let settled = self.settle_rows();
        self.disk.saves.is_halted |= settled.is_err();
        settled
    }

    fn end_save(&mut self, save: &Save, is_complete: bool) {
        if is_complete && let Some(store) = &self.disk.store {
            let path = BlockPath::new(save.chain.clone(), &save.plan.tokens);
            self.disk.saves.turns.delete_superseded(store, &save.plan, &path);
        }
        if !is_complete || save.defers_tails == Some(false) {
            self.scheduler.cancel_deferred_save(&save.plan);
        }
    }

    fn queue_saves(&mut self) {
        // A block that was begun before a failure must not be completed from new rows.
        let dropped = self.scheduler.take_dropped_models();
        let has_rows = |save: &Save| save.retired.is_some() || !dropped.contains(&save.plan.model);
        self.disk.saves.saves.retain(has_rows);
        for plan in self.scheduler.take_saves() {
            let Some(chain) = self.model_chain(&plan.model, plan.salt) else {
                self.scheduler.cancel_deferred_save(&plan);
                continue;
            };
            let path = BlockPath::new(chain.clone(), &plan.tokens);
            let tails = plan.tails.iter().map(|end| path.tail(*end));
            let mut blocks: Vec<Block> = path.blocks.iter().copied().chain(tails).collect();
            // The prompt is complete on disk before the answer, which the next turn may overwrite meanwhile.
            blocks.sort_by_key(|block| (block.extent.end, block.extent.is_tail));
            let saves = &mut self.disk.saves.saves;
            if saves.len() == MAX_QUEUED_SAVES {
                saves.pop_front();
            }
            saves.push_back(Save {
                plan,
                chain,
                blocks: blocks.into(),
                defers_tails: None,
                export: None,
                retired: None,
            });
        }
        let scopes = &self.disk.scopes;
        self.disk
            .saves
            .saves
            .retain(|save| scopes.contains(&save.plan.salt));
    }

    fn find_in_rows(&self, plan: &SavePlan, extent: Extent) -> Option<KvSource> {
        let tokens = &plan.tokens[..extent.end as usize];
        self.scheduler
            .kv_source(&plan.model, plan.salt, tokens, extent.is_tail)
    }

    /// Finds a block of a save in the model's rows, or in its retired KV.
    fn find_block(&self, save: &Save, extent: Extent) -> Option<(&KvSlabs, KvSource)> {
        let model = &save.plan.model;
        let Some(sources) = &save.retired else {
            return Some((&self.lanes.get(model)?.kv, self.find_in_rows(&save.plan, extent)?));
        };
        let (_, source) = sources.iter().find(|(other, _)| *other == extent)?;
        Some((&self.disk.saves.retired.get(model)?.0, *source))
    }

    /// Copies a piece of the first block that the store lacks, and hands the block over when it is complete.
    fn advance_save(&self, save: &mut Save) -> Result<Progress, Exception> {
        let Some(store) = &self.disk.store else {
            return Ok(Progress::Abandoned);
        };
        // The store's thread first has to notice a cache that was cleared since the turn.
        if save.defers_tails.is_none() && save.plan.is_final && !store.flush(Duration::ZERO) {
            return Ok(Progress::Blocked);
        }
        if save.defers_tails.is_none() && !save.begin(store, &self.disk.saves.turns) {
            return Ok(Progress::Abandoned);
        }
        let Some(Block { id, extent }) = save.next_block(store) else {
            return Ok(Progress::Complete);
        };
        let Some((kv, source)) = self.find_block(save, extent) else {
            // Without a tail's checkpoint, an older tail stays in use.
            if extent.is_tail {
                save.skip_block();
                return Ok(Progress::Copied(0));
            }
            return Ok(match extent.end > save.plan.prompt_end {
                true => Progress::Complete,
                false => Progress::Abandoned,
            });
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

    /// Takes the KV from the lane of a model that is about to be unloaded, if saves still need it.
    pub(super) fn retire_kv(&mut self, model: &ModelName) -> Result<(), Disconnected> {
        self.scheduler.release_saves(Some(model), self.now());
        self.queue_saves();
        let is_pending = |save: &Save| save.plan.model == *model && save.retired.is_none();
        if !self.disk.saves.saves.iter().any(is_pending) {
            return Ok(());
        }
        let now = self.settle_for_saves()?;
        let mut saves = std::mem::take(&mut self.disk.saves.saves);
        for save in saves.iter_mut().filter(|save| is_pending(save)) {
            let find = |block: &Block| Some((block.extent, self.find_in_rows(&save.plan, block.extent)?));
            save.retired = Some(save.blocks.iter().filter_map(find).collect());
        }
        self.disk.saves.saves = saves;
        if let Some(lane) = self.lanes.get_mut(model) {
            let kv = std::mem::replace(&mut lane.kv, lane.decoder.new_slabs());
            self.disk
                .saves
                .retired
                .insert(model.clone(), (kv, now + RETIRED_LIFETIME));
        }
        Ok(())
    }

    fn free_retired_kv(&mut self) {
        let now = self.now();
        let SaveQueue { saves, retired, .. } = &mut self.disk.saves;
        let count = retired.len();
        let is_needed = |model: &ModelName| saves.iter().any(|save| save.plan.model == *model);
        retired.retain(|model, (_, deadline)| now < *deadline && is_needed(model));
        if retired.len() < count {
            saves.retain(|save| save.retired.is_none() || retired.contains_key(&save.plan.model));
            self.frees = true;
            self.update_budget();
        }
    }

    /// Whether KV of an unloaded model is still being saved. Loads wait for its memory.
    pub(in crate::worker) fn has_retired_kv(&self) -> bool {
        !self.disk.saves.retired.is_empty()
    }

    pub(in crate::worker) fn retired_kv_bytes(&self) -> u64 {
        let retired = self.disk.saves.retired.values();
        retired.map(|(kv, _)| kv.allocated_bytes()).sum()
    }

    /// Whether any save, restore or serve is pending, a deferred tail and the store's queue included.
    pub(in crate::worker) fn has_disk_work(&self) -> bool {
        let disk = &self.disk;
        self.scheduler.has_saves()
            || !disk.saves.saves.is_empty()
            || self.has_retired_kv()
            || !disk.restores.is_empty()
            || !disk.serves.is_empty()
            || disk
                .store
                .as_ref()
                .is_some_and(|store| !store.flush(Duration::ZERO))
    }

    /// Copies pending saves without pauses, for a bounded time.
    fn copy_saves(&mut self, timeout: Duration) {
        self.queue_saves();
        let deadline = self.now() + timeout;
        while !self.disk.saves.saves.is_empty() && self.now() < deadline {
            let Ok(wait) = self.save_part(false) else {
                return;
            };
            std::thread::sleep(wait.min(POLL_INTERVAL));
        }
    }

    /// Saves the deferred tails that a new KV budget, in bytes, or memory pressure is about to evict.
    pub(in crate::worker) fn save_before_eviction(&mut self, budget: u64, begins_pressure: bool) {
        let now = self.now();
        if self
            .scheduler
            .release_saves_before_eviction(budget, begins_pressure, now)
        {
            self.copy_saves(EVICTION_TIMEOUT);
        }
    }

    pub(in crate::worker) fn save_before_stop(&mut self) {
        self.scheduler.release_saves(None, self.now());
        self.copy_saves(FLUSH_TIMEOUT);
        if let Some(store) = &self.disk.store {
            store.flush(FLUSH_TIMEOUT);
        }
    }
}

impl Save {
    /// Drops the blocks that are not due. Returns false for deferred tails whose blocks are not stored, as after
    /// `pomona cache clear`.
    fn begin(&mut self, store: &BlockStore, turns: &SavedTurns) -> bool {
        let plan = &self.plan;
        let path = BlockPath::new(self.chain.clone(), &plan.tokens);
        let due = plan.due_tails(&turns.tails(store, &path));
        let last = due.iter().copied().fold(plan.prompt_end, u32::max);
        self.defers_tails = Some(due.len() < plan.tails.len());
        self.blocks.retain(|block| match block.extent.is_tail {
            true => due.contains(&block.extent.end),
            false => block.extent.end <= last,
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
