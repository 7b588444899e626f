//! Copies the new blocks of finished turns to the store, and deletes those that they supersede.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::ModelName;
use pomona_sched::{KvSource, SavePlan};
use pomona_store::blocks::{BlockStore, Chain, Room};

use super::export::BATCH_BYTES;
use super::{Block, BlockPath, POLL_INTERVAL};
use crate::kv::{Export, Extent, KvSlabs};
use crate::worker::{Disconnected, Worker};

/// Turns that wait to be saved; the oldest is dropped.
const MAX_QUEUED_SAVES: usize = 64;
/// Conversations whose last answer is remembered. The store's own limits delete the blocks of others.
const MAX_REMEMBERED_ANSWERS: usize = 256;
/// Longest delay of a stop by pending saves.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest time that the KV of an unloaded model keeps its memory, while loads wait: 7 GB at an eighth of an SSD's speed.
const RETIRED_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct SaveQueue {
    saves: VecDeque<Save>,
    answers: VecDeque<SavedAnswer>,
    /// KV of unloaded models that is still being saved, with its deadline.
    retired: BTreeMap<ModelName, (KvSlabs, Duration)>,
}

#[derive(Debug)]
struct Save {
    plan: SavePlan,
    chain: Chain,
    /// Blocks that were not written yet, parents first.
    blocks: VecDeque<Block>,
    /// Copy of the first of them.
    export: Option<Export>,
    /// The places of its blocks in retired KV, once the model is unloaded.
    retired: Option<Vec<(Extent, KvSource)>>,
}

/// The blocks of a turn that no lookup finds if the next one rewrites them: its answer, or at a new question its whole
/// tool loop.
#[derive(Debug)]
struct SavedAnswer {
    prompt_tail: Block,
    /// Identifies the tokens up to the last user message; it need not be stored.
    question: Block,
    /// All blocks after the question, parents first.
    blocks: Vec<Block>,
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
        // Nothing of a device in an unknown state may be saved when the engine stops.
        let mut saves = std::mem::take(&mut self.disk.saves.saves);
        let began = self.settle_rows()?;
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
        if let (Progress::Complete, Some(save)) = (&progress, saves.front()) {
            self.delete_superseded(save);
        }
        if matches!(progress, Progress::Complete | Progress::Abandoned) {
            saves.pop_front();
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

    fn queue_saves(&mut self) {
        for plan in self.scheduler.take_saves() {
            let Some(chain) = self.model_chain(&plan.model, plan.salt) else {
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
        let Some(Block { id, extent }) = save.next_block(store) else {
            return Ok(Progress::Complete);
        };
        let Some((kv, source)) = self.find_block(save, extent) else {
            // Only the last tail of the prompt, and the blocks before it, are essential.
            return Ok(match extent.end.cmp(&save.plan.prompt_end) {
                std::cmp::Ordering::Greater => Progress::Complete,
                std::cmp::Ordering::Less if extent.is_tail => {
                    save.skip_block();
                    Progress::Copied(0)
                }
                _ => Progress::Abandoned,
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

    /// Deletes the tails of earlier turns, and the blocks of their answers and tool loops that this turn does not continue.
    fn delete_superseded(&mut self, Save { plan, chain, .. }: &Save) {
        let Some(store) = &self.disk.store else {
            return;
        };
        let path = BlockPath::new(chain.clone(), &plan.tokens);
        let tails = plan.tails.iter().map(|end| path.tail(*end));
        let kept: Vec<Block> = path.blocks.iter().copied().chain(tails).collect();
        let answers = &mut self.disk.saves.answers;
        let mut stored = path.stored_tails(store, path.blocks.len());
        // The tails of a turn just before may still be in the store's queue.
        let queued = answers.iter().map(|answer| answer.prompt_tail);
        stored.extend(
            queued
                .filter(|tail| path.has_tail(*tail))
                .map(|tail| tail.extent.end),
        );
        stored.sort_unstable();
        stored.dedup();
        answers.retain(|answer| {
            let (prompt, question) = (answer.prompt_tail, answer.question);
            let shared = if question.extent.end < plan.question_end && path.has_tail(question) {
                question
            } else if path.has_tail(prompt) {
                prompt
            } else {
                return true;
            };
            let later = answer
                .blocks
                .iter()
                .filter(|block| block.extent.end > shared.extent.end);
            let unused = later.filter(|block| kept.iter().all(|other| other.id != block.id));
            unused.rev().for_each(|block| store.remove(block.id));
            false
        });
        for position in stored.into_iter().filter(|position| plan.supersedes(*position)) {
            store.remove(path.tail(position).id);
        }
        if answers.len() == MAX_REMEMBERED_ANSWERS {
            answers.pop_front();
        }
        let of_loop = kept.iter().filter(|block| block.extent.end > plan.question_end);
        answers.push_back(SavedAnswer {
            prompt_tail: path.tail(plan.prompt_end),
            question: path.tail(plan.question_end),
            blocks: of_loop.copied().collect(),
        });
    }

    /// Takes the KV from the lane of a model that is about to be unloaded, if saves still need it.
    pub(super) fn retire_kv(&mut self, model: &ModelName) -> Result<(), Disconnected> {
        self.queue_saves();
        let is_pending = |save: &Save| save.plan.model == *model && save.retired.is_none();
        if !self.disk.saves.saves.iter().any(is_pending) {
            return Ok(());
        }
        let mut saves = std::mem::take(&mut self.disk.saves.saves);
        let now = self.settle_rows()?;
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

    /// Copies pending saves without pauses, for a bounded time.
    pub(in crate::worker) fn save_before_stop(&mut self) {
        self.queue_saves();
        let deadline = self.now() + FLUSH_TIMEOUT;
        while !self.disk.saves.saves.is_empty() && self.now() < deadline {
            let Ok(wait) = self.save_part(false) else {
                return;
            };
            std::thread::sleep(wait.min(POLL_INTERVAL));
        }
        if let Some(store) = &self.disk.store {
            store.flush(FLUSH_TIMEOUT);
        }
    }
}

impl Save {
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
