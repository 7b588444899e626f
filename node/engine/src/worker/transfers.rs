//! KV on disk and between engines: saves finished turns, serves other engines and restores prompts, a bounded piece
//! between two steps. The scheduler decides what is saved, and other threads do the I/O. Any failure is a cache miss.

mod pace;
mod fetch;
mod restore;
mod save;
mod serve;
mod supersede;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::protocol::engine::DiskCacheSettings;
use pomona_sched::{BLOCK_TOKENS, SequenceId, Tuning, restore_target};
use pomona_store::blocks::{BlockId, BlockStore, Chain};

use crate::kv::{Extent, KvSlabs};
use crate::worker::{Disconnected, Worker};
use restore::Restore;
use save::SaveQueue;
use serve::Serve;

/// Raise it when the bytes of a payload change their meaning. Engines of different builds exchange KV while it is equal.
const LAYOUT_VERSION: u32 = 1;
const FULL_BLOCK: u8 = 0;
const TAIL: u8 = 1;
/// Sleep while another thread reads or writes.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(crate) struct DiskCache {
    store: Option<BlockStore>,
    /// The salts that may use the disk.
    scopes: BTreeSet<u64>,
    /// Digest of each model's weights, from its last request.
    weights: BTreeMap<ModelName, String>,
    restores: BTreeMap<SequenceId, Restore>,
    /// Sockets on which sequences can fetch KV, until they are used.
    sockets: BTreeMap<SequenceId, String>,
    /// Time before which interactive steps are not interrupted again for the restore of another class.
    restores_paused_until: Duration,
    /// Time before which no block is read, after one took too long.
    stalled_until: Duration,
    /// Time before which steps are not interrupted again for a save or another engine.
    exports_paused_until: Duration,
    saves: SaveQueue,
    serves: VecDeque<Serve>,
}

/// Equal for engines whose payloads mean the same, given the same weights.
fn layout(kv: &KvSlabs) -> String {
    format!("{LAYOUT_VERSION}|{BLOCK_TOKENS}|{}", kv.layout())
}

fn full_extent(index: u32) -> Extent {
    Extent {
        start: index * BLOCK_TOKENS,
        end: (index + 1) * BLOCK_TOKENS,
        is_tail: false,
    }
}

fn tail_extent(end: u32) -> Extent {
    Extent {
        start: end / BLOCK_TOKENS * BLOCK_TOKENS,
        end,
        is_tail: true,
    }
}

/// The blocks that take a row from `cached` tokens to each of these ascending ends, in the order of their import.
fn extents(cached: u32, ends: &[u32], needs_tail: bool) -> VecDeque<Extent> {
    let last = ends.last().copied().unwrap_or(0);
    let full = (cached / BLOCK_TOKENS..last / BLOCK_TOKENS).map(full_extent);
    let tails = ends.iter().copied().map(tail_extent);
    let mut extents: Vec<Extent> = full
        .chain(tails.filter(|tail| needs_tail || tail.start < tail.end))
        .collect();
    extents.sort_by_key(|extent| (extent.end, extent.is_tail));
    extents.into()
}

#[derive(Debug, Clone, Copy)]
struct Block {
    id: BlockId,
    extent: Extent,
}

/// The full blocks of some tokens, with the chain before each and after the last.
struct BlockPath<'a> {
    tokens: &'a [u32],
    blocks: Vec<Block>,
    chains: Vec<Chain>,
}

impl<'a> BlockPath<'a> {
    fn new(mut chain: Chain, tokens: &'a [u32]) -> Self {
        let (mut blocks, mut chains) = (Vec::new(), vec![chain.clone()]);
        for extent in (0..tokens.len() as u32 / BLOCK_TOKENS).map(full_extent) {
            let id = chain.push(FULL_BLOCK, &tokens[extent.start as usize..extent.end as usize]);
            blocks.push(Block { id, extent });
            chains.push(chain.clone());
        }
        Self {
            tokens,
            blocks,
            chains,
        }
    }

    fn tail(&self, end: u32) -> Block {
        let (extent, chain) = (tail_extent(end), &self.chains[(end / BLOCK_TOKENS) as usize]);
        let id = chain.child(TAIL, &self.tokens[extent.start as usize..end as usize]);
        Block { id, extent }
    }

    fn id(&self, extent: Extent) -> BlockId {
        match extent.is_tail {
            true => self.tail(extent.end).id,
            false => self.blocks[(extent.start / BLOCK_TOKENS) as usize].id,
        }
    }

    /// The last position up to which the store fills a row that lacks these tokens, if that saves enough prefill.
    fn stored_end(&self, store: &BlockStore, lacking: Range<u32>, needs_tail: bool) -> Option<u32> {
        let is_at_hand = |Block { id, extent }: &&Block| {
            extent.end <= lacking.start || (extent.end <= lacking.end && store.contains(id))
        };
        let stored = self.blocks.iter().take_while(is_at_hand).count();
        let tails = self.stored_tails(store, stored).into_iter();
        let tail = tails.filter(|end| *end <= lacking.end).max();
        restore_target(needs_tail, lacking.start, stored as u32 * BLOCK_TOKENS, tail)
    }

    fn has_tail(&self, tail: Block) -> bool {
        tail.extent.end as usize <= self.tokens.len() && self.tail(tail.extent.end).id == tail.id
    }

    /// Positions of the stored tails that follow at most `blocks` full blocks.
    fn stored_tails(&self, store: &BlockStore, blocks: usize) -> Vec<u32> {
        let mut positions = Vec::new();
        for (index, chain) in self.chains.iter().enumerate().take(blocks + 1) {
            let start = index as u32 * BLOCK_TOKENS;
            let children = store.matches(chain, &self.tokens[start as usize..]);
            let tails = children.iter().filter(|id| id.kind() == TAIL);
            positions.extend(tails.map(|id| start + id.tokens()));
        }
        positions
    }
}

impl Worker {
    pub(super) fn set_disk_cache(&mut self, settings: DiskCacheSettings) {
        if let Some(store) = &self.disk.store {
            store.configure(&settings);
        } else if !settings.scopes.is_empty() {
            match BlockStore::open(&settings) {
                Ok(store) => {
                    self.disk.store = Some(store);
                    self.scheduler.enable_saves();
                }
                Err(error) => tracing::warn!(%error, "disk cache could not be opened"),
            }
        }
        self.disk.scopes = settings.scopes;
    }

    /// Start of the names of blocks; `None` if this salt may not use the disk.
    fn chain(&self, model: &ModelName, weights: &str, layout: &str, salt: u64) -> Option<Chain> {
        let store = self
            .disk
            .store
            .as_ref()
            .filter(|_| self.disk.scopes.contains(&salt))?;
        // KV from a fast path that was found wrong since must not be read.
        let (build, disabled) = (&self.build.build, &self.backend.disabled);
        let wrong = self
            .tuner
            .tuning(model)
            .map(Tuning::wrong_defaults)
            .unwrap_or_default();
        Some(store.chain(
            weights,
            &format!("{layout}|{build}|{:?}", disabled | &wrong),
            salt,
        ))
    }

    /// The same for a loaded model.
    fn model_chain(&self, model: &ModelName, salt: u64) -> Option<Chain> {
        self.chain(
            model,
            self.disk.weights.get(model)?,
            &layout(&self.lanes.get(model)?.kv),
            salt,
        )
    }

    /// Moves a piece of KV from or to the disk and other engines. Takes and returns how long the worker may wait for
    /// commands.
    pub(super) fn transfer_kv(&mut self, wait: Duration) -> Result<Duration, Disconnected> {
        let has_steps = wait.is_zero();
        let wait = wait.min(self.restore_part()?);
        let wait = wait.min(self.serve_part(has_steps)?);
        Ok(wait.min(self.save_part(has_steps)?))
    }

    /// Sets the KV of a model that is about to be unloaded aside, if some of it is not saved yet.
    pub(super) fn save_before_unload(&mut self, model: &ModelName) -> Result<(), Disconnected> {
        let retired = self.retire_kv(model);
        // Other weights may get this name.
        self.disk.weights.remove(model);
        self.disk
            .serves
            .iter_mut()
            .for_each(|serve| serve.forget_rows(model));
        retired
    }
}
