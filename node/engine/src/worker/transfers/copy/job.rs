//! One copy: asks the source for what the disk lacks, and hands each block to the store when it has arrived whole.

use std::collections::VecDeque;
use std::task::Poll;
use std::time::Duration;

use pomona_common::limits::{KV_STORE_WAIT, KV_TRANSFER_STALL};
use pomona_common::{ModelName, Request};
use pomona_sched::{BLOCK_TOKENS, CopiedTurn, CopyPlan, CopyVerdict, StoredPrefix, plan_copy};
use pomona_store::blocks::{BlockId, BlockStore, Chain, Pending, Room};

use crate::kv::KvSlabs;
use crate::worker::lane::Lane;
use crate::worker::transfers::blocks::{Block, BlockPath, extents};
use crate::worker::transfers::download::{PeerDownload, Wanted};
use crate::worker::transfers::supersede::SavedTurns;

/// Blocks that are read at a time: one arrives while another waits for the store.
const READS_IN_FLIGHT: usize = 2;

/// The end of a copy, with the tokens that the disk restores.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Stored { tokens: u32 },
    Deferred { tokens: u32 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Problem {
    /// The source is gone, or has no such KV.
    NotOffered,
    /// A block was cut or damaged.
    Broken,
    /// Neither the source nor the disk has advanced for a long time.
    Stalled,
    NoDiskCache,
    /// A limit of the store forbids the writes, or they fail.
    NoRoom,
}

#[derive(Debug)]
pub(super) struct Job {
    request: Request,
    /// Prompt and answer.
    tokens: Vec<u32>,
    socket: Option<String>,
    chain: Chain,
    /// An empty KV cache, which tells the sizes and types of payloads.
    kv: KvSlabs,
    /// The same in the other layout that the source may have, until that is asked.
    other_kv: Option<KvSlabs>,
    arrived: Duration,
    transfer: Option<Transfer>,
}

#[derive(Debug)]
struct Transfer {
    plan: CopyPlan,
    download: PeerDownload,
    /// Blocks that have not arrived; `None` before the offer.
    blocks: Option<VecDeque<Block>>,
    /// Reads of the first of them.
    reads: VecDeque<Pending>,
    /// Blocks in the store's queue.
    queued: VecDeque<BlockId>,
    /// Bytes that had arrived at the last poll.
    received: u64,
    /// Time of the last byte or write.
    advanced: Duration,
}

impl Job {
    pub(super) fn new(
        request: Request,
        socket: Option<String>,
        chain: Chain,
        lane: &Lane,
        now: Duration,
    ) -> Self {
        Self {
            tokens: [&request.prompt[..], &request.resume[..]].concat(),
            request,
            socket,
            chain,
            kv: lane.decoder.new_slabs(),
            other_kv: lane.decoder.other_slabs(),
            arrived: now,
            transfer: None,
        }
    }

    pub(super) fn model(&self) -> &ModelName {
        &self.request.model
    }

    pub(super) fn poll(
        &mut self,
        store: &BlockStore,
        turns: &mut SavedTurns,
        now: Duration,
    ) -> Poll<Result<Ending, Problem>> {
        if !store.allows(self.request.cache_salt) {
            return Poll::Ready(Err(Problem::NoDiskCache));
        }
        let Some(transfer) = &mut self.transfer else {
            // The store's thread first has to notice a cache that was cleared.
            if now < self.arrived + KV_STORE_WAIT && !store.flush(Duration::ZERO) {
                return Poll::Pending;
            }
            return self.begin(store, now).transpose().map_or(Poll::Pending, Poll::Ready);
        };
        if !transfer.advance(store, &self.chain, &self.kv, now)? {
            return Poll::Pending;
        }
        let save = &transfer.plan.save;
        turns.delete_superseded(store, save, &BlockPath::new(self.chain.clone(), &save.tokens));
        let (in_blocks, tails) = stored_part(&BlockPath::new(self.chain.clone(), &self.tokens), store);
        let stored = StoredPrefix { in_blocks, tails: &tails };
        let tokens = stored.restorable(self.kv.cost().has_checkpoints());
        Poll::Ready(Ok(Ending::Stored { tokens }))
    }

    /// Connects to the source, or returns the end of a copy that needs no transfer.
    fn begin(&mut self, store: &BlockStore, now: Duration) -> Result<Option<Ending>, Problem> {
        let request = &self.request;
        let needs_tail = self.kv.cost().has_checkpoints();
        let path = BlockPath::new(self.chain.clone(), &self.tokens);
        let (in_blocks, tails) = stored_part(&path, store);
        let stored = StoredPrefix { in_blocks, tails: &tails };
        let turn = CopiedTurn {
            model: &request.model,
            scope: request.cache_scope(),
            tokens: &self.tokens,
            prompt_len: request.prompt.len() as u32,
            boundaries: &request.hints.boundaries,
            cost: self.kv.cost(),
            is_final: request.hints.is_final_copy,
        };
        let tokens = stored.restorable(needs_tail);
        let plan = match plan_copy(turn, stored) {
            CopyVerdict::Complete => return Ok(Some(Ending::Stored { tokens })),
            CopyVerdict::Deferred => return Ok(Some(Ending::Deferred { tokens })),
            CopyVerdict::Fetch(plan) => plan,
        };
        let lacking = extents(plan.from, &plan.ends, needs_tail).into_iter();
        let lacking = lacking.filter(|extent| store.wants(&path.id(*extent)));
        let bytes = lacking.map(|extent| self.kv.payload_bytes(extent) as u64);
        // The limit would cut it, and blocks without their tail may be of no use.
        if !store.admits_copy(bytes.sum()) {
            return Err(Problem::NoRoom);
        }
        self.transfer = Some(Transfer {
            download: self.connect(&plan).ok_or(Problem::NotOffered)?,
            plan,
            blocks: None,
            reads: VecDeque::new(),
            queued: VecDeque::new(),
            received: 0,
            advanced: now,
        });
        Ok(None)
    }

    fn connect(&mut self, plan: &CopyPlan) -> Option<PeerDownload> {
        let (end, checkpoints) = plan.ends.split_last()?;
        let wanted = Wanted {
            tokens: &self.tokens[..*end as usize],
            cached: plan.from,
            checkpoints: checkpoints.to_vec(),
        };
        PeerDownload::connect(self.socket.as_ref()?, &self.request, wanted, &self.kv, self.other_kv.take())
    }

    pub(super) fn log_end(&self, result: Result<Ending, Problem>) {
        let bytes = self.transfer.as_ref().map_or(0, |transfer| transfer.download.received());
        let (request, tokens) = (self.request.id, self.tokens.len());
        tracing::info!(%request, tokens, bytes, ?result, "a standby copy ended");
    }
}

/// The tokens of a path in stored full blocks, and the positions of the stored tails that follow them.
fn stored_part(path: &BlockPath<'_>, store: &BlockStore) -> (u32, Vec<u32>) {
    let blocks = path.blocks.iter().take_while(|block| store.contains(&block.id)).count();
    (blocks as u32 * BLOCK_TOKENS, path.stored_tails(store, blocks))
}

impl Transfer {
    /// Returns whether all offered blocks are on disk.
    fn advance(
        &mut self,
        store: &BlockStore,
        chain: &Chain,
        kv: &KvSlabs,
        now: Duration,
    ) -> Result<bool, Problem> {
        self.take_offer(store, chain, kv)?;
        self.write_arrived(store, kv)?;
        let in_flight = self.blocks.iter().flatten().take(READS_IN_FLIGHT);
        for Block { extent, .. } in in_flight.skip(self.reads.len()) {
            self.reads.push_back(self.download.read(kv, *extent));
        }
        while self.queued.front().is_some_and(|id| store.contains(id)) {
            self.queued.pop_front();
            self.advanced = now;
        }
        // The store has dropped the write, and would drop all that follow it.
        if self.queued.front().is_some_and(|id| store.wants(id)) {
            return Err(Problem::NoRoom);
        }
        let received = self.download.received();
        if received > self.received {
            self.received = received;
            self.advanced = now;
        }
        if now >= self.advanced + KV_TRANSFER_STALL {
            return Err(Problem::Stalled);
        }
        Ok(self.queued.is_empty() && self.blocks.as_ref().is_some_and(VecDeque::is_empty))
    }

    fn take_offer(&mut self, store: &BlockStore, chain: &Chain, kv: &KvSlabs) -> Result<(), Problem> {
        if self.blocks.is_some() {
            return Ok(());
        }
        let Some(offer) = self.download.take_offer() else {
            return Ok(());
        };
        if offer.ends.is_empty() {
            return Err(Problem::NotOffered);
        }
        let path = BlockPath::new(chain.clone(), &self.plan.save.tokens);
        let named = |extent| Block { id: path.id(extent), extent };
        let offered = extents(self.plan.from, &offer.ends, kv.cost().has_checkpoints());
        let mut blocks: VecDeque<Block> = offered.into_iter().map(named).collect();
        // A source that lacks the wanted end may offer only what is here already.
        while blocks.back().is_some_and(|block| store.contains(&block.id)) {
            blocks.pop_back();
        }
        self.blocks = Some(blocks);
        Ok(())
    }

    /// Hands the blocks that have arrived to the store, while its queue has room.
    fn write_arrived(&mut self, store: &BlockStore, own: &KvSlabs) -> Result<(), Problem> {
        while let Some(blocks) = &mut self.blocks
            && let Some(Block { id, extent }) = blocks.front().copied()
            && let Some(read) = self.reads.front()
        {
            let bytes = own.payload_bytes(extent);
            match store.wants(&id).then(|| store.room(bytes)) {
                None | Some(Room::Free) => {}
                Some(Room::Later) => break,
                Some(Room::Never) => return Err(Problem::NoRoom),
            }
            let Some(payload) = read.wait(Duration::ZERO) else {
                break;
            };
            let mut payload = payload.map_err(|_| Problem::Broken)?;
            // Drops the KV of the source's MTP head, or gives ours zeros, which make only its drafts worse.
            payload.resize(bytes, 0);
            if !store.write_copy(id, payload) {
                return Err(Problem::NoRoom);
            }
            blocks.pop_front();
            self.reads.pop_front();
            self.queued.push_back(id);
        }
        Ok(())
    }
}
