//! Fills the row of an admitted sequence block by block: from disk, and then from another engine.
//!
//! Full blocks only add KV behind the row's prefix, and a tail is written only when all of it has arrived. So the row
//! can be continued wherever a source fails.

use std::collections::VecDeque;
use std::task::Poll;
use std::time::Duration;

use pomona_common::Class;
use pomona_common::limits::KV_READ_WAIT;
use pomona_sched::{Admission, BLOCK_TOKENS, SequenceId};
use pomona_store::blocks::{BlockId, BlockStore, Miss, Pending};

use super::pace::{BATCH_BYTES, pause};
use super::fetch::Fetch;
use super::{BlockPath, POLL_INTERVAL, extents};
use crate::kv::{Extent, Import, KvSlabs};
use crate::worker::{Disconnected, Worker};

/// Blocks of a sequence that are read at a time: one arrives while another is copied.
const READS_IN_FLIGHT: usize = 2;
/// Time without reads from disk after one took too long, so that a hung disk does not delay every request.
const STALL_BACKOFF: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Restore {
    source: Source,
    /// Blocks that have not arrived yet.
    extents: VecDeque<Extent>,
    /// Reads of the first of them, with the times at which they began.
    reads: VecDeque<(Pending, Duration)>,
    /// The block that is being written into the row.
    import: Option<Import>,
    /// Position from which the row can be continued.
    reached: u32,
}

#[derive(Debug)]
enum Source {
    /// With the names of the blocks that have not arrived.
    Disk(VecDeque<BlockId>),
    Peer(Fetch),
}

impl Restore {
    fn is_from_disk(&self) -> bool {
        matches!(self.source, Source::Disk(_))
    }

    /// Notes the result of the first read, and returns its block.
    fn take_block(
        &mut self,
        read: Result<Vec<u8>, Miss>,
        store: Option<&BlockStore>,
    ) -> Option<(Extent, Vec<u8>)> {
        self.reads.pop_front();
        if let Source::Disk(ids) = &mut self.source {
            ids.pop_front();
            // NaN spreads to all later tokens, and each restore would find only the next such block.
            if let (Err(Miss::Damaged), Some(store)) = (&read, store) {
                ids.iter().rev().for_each(|id| store.remove(*id));
            }
        }
        self.extents.pop_front().zip(read.ok())
    }

    /// Keeps reads in flight. Returns whether a block is still expected.
    fn read_ahead(&mut self, store: Option<&BlockStore>, kv: &KvSlabs, now: Duration) -> bool {
        if let Source::Peer(fetch) = &mut self.source {
            self.extents
                .extend(fetch.take_offer(kv, self.reached, now).into_iter().flatten());
            if fetch.awaits_offer() {
                return true;
            }
        }
        let in_flight = self.extents.iter().enumerate().take(READS_IN_FLIGHT);
        for (index, extent) in in_flight.skip(self.reads.len()) {
            let read = match &self.source {
                Source::Disk(ids) => {
                    let stored = store.zip(ids.get(index));
                    stored.map(|(store, id)| store.read_valid(*id, kv.validator(*extent)))
                }
                Source::Peer(fetch) => Some(fetch.read(kv, *extent)),
            };
            self.reads.extend(read.map(|read| (read, now)));
        }
        !self.reads.is_empty()
    }
}

impl Worker {
    /// Starts the restore of a sequence that was just admitted, if the disk or a peer may have more of it than memory.
    pub(in crate::worker) fn begin_restore(&mut self, Admission { id, cached }: Admission) {
        self.disk.restores.remove(&id);
        let Some(sequence) = self.sequences.get(&id).filter(|one| !one.is_canary()) else {
            return;
        };
        let generation = &sequence.generation;
        let weights = generation.digests.weights.clone();
        self.disk.weights.insert(generation.model.clone(), weights);
        let restore = self.restore_from_disk(id, cached);
        if let Some(restore) = restore.or_else(|| self.restore_from_peer(id, cached)) {
            self.disk.restores.insert(id, restore);
            self.scheduler.begin_restore(id);
        }
    }

    fn restore_from_disk(&self, id: SequenceId, cached: u32) -> Option<Restore> {
        let tokens = self.scheduler.restorable(id);
        let tokens = tokens.filter(|tokens| tokens.len() >= BLOCK_TOKENS as usize)?;
        let (store, generation) = (self.disk.store.as_ref()?, &self.sequences.get(&id)?.generation);
        let needs_tail = self.lanes.get(&generation.model)?.kv.cost().has_checkpoints();
        let path = BlockPath::new(
            self.model_chain(&generation.model, generation.cache_salt)?,
            tokens,
        );
        let end = path.stored_end(store, cached..tokens.len() as u32, needs_tail)?;
        let extents = extents(cached, &[end], needs_tail);
        Some(Restore {
            source: Source::Disk(extents.iter().map(|extent| path.id(*extent)).collect()),
            extents,
            reads: VecDeque::new(),
            import: None,
            reached: cached,
        })
    }

    /// Uses up the sequence's socket, if it has one.
    fn restore_from_peer(&mut self, id: SequenceId, cached: u32) -> Option<Restore> {
        let socket = self.disk.sockets.remove(&id)?;
        Some(Restore {
            source: Source::Peer(self.begin_fetch(id, &socket, cached)?),
            extents: VecDeque::new(),
            reads: VecDeque::new(),
            import: None,
            reached: cached,
        })
    }

    /// Advances restores by a batch each. Returns the time until there is more to do.
    pub(super) fn restore_part(&mut self) -> Result<Duration, Disconnected> {
        let (scheduler, sequences) = (&self.scheduler, &self.sequences);
        self.disk.restores.retain(|id, _| scheduler.is_restoring(*id));
        let urgency = |(id, restore): (&SequenceId, &Restore)| {
            let is_new = restore.reads.is_empty() && restore.import.is_none();
            Some((
                sequences.get(id)?.generation.class,
                is_new,
                *id,
                restore.is_from_disk(),
            ))
        };
        let mut order: Vec<_> = self.disk.restores.iter().filter_map(urgency).collect();
        if order.is_empty() {
            return Ok(Duration::MAX);
        }
        order.sort_unstable();
        let now = self.now();
        self.send_progress(now)?;
        let is_paused = self.interactive_steps > 0 && now < self.disk.restores_paused_until;
        let (mut wait, mut is_disk_busy) = (POLL_INTERVAL, false);
        for (class, _, id, is_from_disk) in order {
            // The disk serves one at a time, so that the buffers of reads stay few.
            let waits_for_disk = is_from_disk && std::mem::replace(&mut is_disk_busy, true);
            let yields = is_paused && class != Class::Interactive;
            if !waits_for_disk && !yields && self.advance_restore(id)? {
                wait = Duration::ZERO;
            }
        }
        Ok(wait)
    }

    /// Imports a batch, or goes on to the next source or to prefill. Returns false if the restore waits for a block.
    fn advance_restore(&mut self, id: SequenceId) -> Result<bool, Disconnected> {
        let Some(mut restore) = self.disk.restores.remove(&id) else {
            return Ok(false);
        };
        // Waits count too, since each is bounded: a tail on a slow link outlasts the node's watchdog.
        self.progress += 1;
        let next = match restore.import.take() {
            Some(import) => Poll::Ready(Some(import)),
            None => self.next_block(id, &mut restore),
        };
        let has_advanced = next.is_ready();
        let restore = match next {
            Poll::Pending => Some(restore),
            Poll::Ready(Some(import)) => self.import(id, import, &mut restore)?.then_some(restore),
            Poll::Ready(None) => self.restore_from_peer(id, restore.reached),
        };
        match restore {
            Some(restore) => self.disk.restores.extend([(id, restore)]),
            None => self.scheduler.end_restore(id),
        }
        Ok(has_advanced)
    }

    /// Takes the next block when it has arrived; `None` if the source has ended or failed.
    fn next_block(&mut self, id: SequenceId, restore: &mut Restore) -> Poll<Option<Import>> {
        let now = self.now();
        let is_stalled = restore.is_from_disk() && now < self.disk.stalled_until;
        let sequence = self.sequences.get(&id).filter(|_| !is_stalled);
        let lane = sequence.and_then(|one| self.lanes.get(&one.generation.model));
        let Some(lane) = lane.filter(|lane| restore.read_ahead(self.disk.store.as_ref(), &lane.kv, now))
        else {
            return Poll::Ready(None);
        };
        let Some(read) = restore
            .reads
            .front()
            .and_then(|(read, _)| read.wait(Duration::ZERO))
        else {
            return match self.keeps_waiting(id, restore) {
                true => Poll::Pending,
                false => Poll::Ready(None),
            };
        };
        let block = restore.take_block(read, self.disk.store.as_ref());
        if block.is_none() {
            let from_disk = restore.is_from_disk();
            tracing::warn!(
                from_disk,
                "a KV block is missing or damaged, so it is a cache miss"
            );
        }
        Poll::Ready(block.map(|(extent, mut payload)| {
            // Drops the KV of a peer's MTP head, or gives ours zeros, which make only its drafts worse.
            payload.resize(lane.kv.payload_bytes(extent), 0);
            Import::new(extent, payload)
        }))
    }

    fn keeps_waiting(&mut self, id: SequenceId, restore: &Restore) -> bool {
        if let Source::Peer(fetch) = &restore.source {
            let others = self.disk.restores.values().filter(|other| !other.is_from_disk());
            return self.continues_fetch(id, fetch, restore.reached, 1 + others.count() as u32);
        }
        let now = self.now();
        let is_in_time = restore
            .reads
            .front()
            .is_some_and(|(_, began)| now < *began + KV_READ_WAIT);
        if !is_in_time {
            tracing::warn!("the disk cache does not answer, so it is not read for a minute");
            self.disk.stalled_until = now + STALL_BACKOFF;
        }
        is_in_time
    }

    /// Writes a batch of a block into the row of a sequence. Returns false if the sequence has lost its row.
    fn import(
        &mut self,
        id: SequenceId,
        mut import: Import,
        restore: &mut Restore,
    ) -> Result<bool, Disconnected> {
        // The wait for a queued step is not lost time, so it does not lengthen the pause.
        let began = self.settle_rows()?;
        let (Some(sequence), Some(slot)) = (self.sequences.get_mut(&id), self.scheduler.kv_slot(id)) else {
            return Ok(false);
        };
        let model = sequence.generation.model.clone();
        let Some(lane) = self.lanes.get_mut(&model) else {
            return Ok(false);
        };
        let extent = import.extent;
        let bytes = lane.kv.payload_bytes(extent).min(BATCH_BYTES);
        if extent.is_tail {
            self.scheduler.begin_tail(id);
        }
        match lane.kv.import(&mut import, slot, BATCH_BYTES) {
            Err(error) => return self.fail_model(&model, &error).map(|()| false),
            Ok(false) => restore.import = Some(import),
            Ok(true) if extent.is_tail || !lane.kv.cost().has_checkpoints() => {
                if sequence.first_token.is_none() {
                    let uncached = sequence.generation.prompt.len() as u32 - sequence.cached;
                    let restored = (extent.end - restore.reached).min(uncached);
                    sequence.cached += restored;
                    match restore.source {
                        Source::Disk(_) => sequence.reuse.disk_tokens += restored,
                        Source::Peer(_) => sequence.reuse.peer_tokens += restored,
                    }
                }
                restore.reached = extent.end;
                self.scheduler.advance_restore(id, extent.end);
            }
            Ok(true) => {}
        }
        let now = self.now();
        self.disk.restores_paused_until = now + pause(now - began, bytes);
        Ok(true)
    }
}
