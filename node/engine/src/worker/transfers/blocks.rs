//! Cuts the KV of a row into blocks, and names them by their tokens.

use std::collections::VecDeque;
use std::ops::Range;

use pomona_sched::{BLOCK_TOKENS, restore_target};
use pomona_store::blocks::{BlockId, BlockStore, Chain};

use crate::kv::{Extent, KvSlabs};

/// Raise it when the bytes of a payload change their meaning. Engines of different builds exchange KV while it is equal.
const LAYOUT_VERSION: u32 = 1;
const FULL_BLOCK: u8 = 0;
const TAIL: u8 = 1;

/// Equal for engines whose payloads mean the same, given the same weights.
pub(super) fn layout(kv: &KvSlabs) -> String {
    format!("{LAYOUT_VERSION}|{BLOCK_TOKENS}|{}", kv.layout())
}

pub(super) fn full_extent(index: u32) -> Extent {
    Extent { start: index * BLOCK_TOKENS, end: (index + 1) * BLOCK_TOKENS, is_tail: false }
}

pub(super) fn tail_extent(end: u32) -> Extent {
    Extent { start: end / BLOCK_TOKENS * BLOCK_TOKENS, end, is_tail: true }
}

/// The blocks that take a row from `cached` tokens to each of these ascending ends, in the order of their import.
pub(super) fn extents(cached: u32, ends: &[u32], needs_tail: bool) -> VecDeque<Extent> {
    let last = ends.last().copied().unwrap_or(0);
    let full = (cached / BLOCK_TOKENS..last / BLOCK_TOKENS).map(full_extent);
    let tails = ends.iter().copied().map(tail_extent);
    let mut extents: Vec<Extent> =
        full.chain(tails.filter(|tail| needs_tail || tail.start < tail.end)).collect();
    extents.sort_by_key(|extent| (extent.end, extent.is_tail));
    extents.into()
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Block {
    pub(super) id: BlockId,
    pub(super) extent: Extent,
}

/// The full blocks of some tokens, with the chain before each and after the last.
pub(super) struct BlockPath<'a> {
    tokens: &'a [u32],
    pub(super) blocks: Vec<Block>,
    chains: Vec<Chain>,
}

impl<'a> BlockPath<'a> {
    pub(super) fn new(mut chain: Chain, tokens: &'a [u32]) -> Self {
        let mut blocks = Vec::new();
        let mut chains = vec![chain.clone()];
        for extent in (0..tokens.len() as u32 / BLOCK_TOKENS).map(full_extent) {
            let id = chain.push(FULL_BLOCK, &tokens[extent.start as usize..extent.end as usize]);
            blocks.push(Block { id, extent });
            chains.push(chain.clone());
        }
        Self { tokens, blocks, chains }
    }

    pub(super) fn tail(&self, end: u32) -> Block {
        let extent = tail_extent(end);
        let chain = &self.chains[(end / BLOCK_TOKENS) as usize];
        let id = chain.child(TAIL, &self.tokens[extent.start as usize..end as usize]);
        Block { id, extent }
    }

    pub(super) fn id(&self, extent: Extent) -> BlockId {
        if extent.is_tail {
            self.tail(extent.end).id
        } else {
            self.blocks[(extent.start / BLOCK_TOKENS) as usize].id
        }
    }

    /// The last position up to which the store fills a row that lacks these tokens, if that saves enough prefill.
    pub(super) fn stored_end(
        &self,
        store: &BlockStore,
        lacking: Range<u32>,
        needs_tail: bool,
    ) -> Option<u32> {
        let is_at_hand = |Block { id, extent }: &&Block| {
            extent.end <= lacking.start || (extent.end <= lacking.end && store.contains(id))
        };
        let stored = self.blocks.iter().take_while(is_at_hand).count();
        let tails = self.stored_tails(store, stored).into_iter();
        let tail = tails.filter(|end| *end <= lacking.end).max();
        restore_target(needs_tail, lacking.start, stored as u32 * BLOCK_TOKENS, tail)
    }

    pub(super) fn has_tail(&self, tail: Block) -> bool {
        tail.extent.end as usize <= self.tokens.len() && self.tail(tail.extent.end).id == tail.id
    }

    /// Positions of the stored tails that follow at most `blocks` full blocks.
    pub(super) fn stored_tails(&self, store: &BlockStore, blocks: usize) -> Vec<u32> {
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
