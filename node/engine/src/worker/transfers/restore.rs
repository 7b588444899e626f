//! Fills the row of an admitted sequence block by block: from disk, then from another engine, and then from the stages
//! of a shared prefill.
//!
//! Full blocks only add KV behind the row's prefix, and a tail is written only when all of it has arrived. So the row
//! can be continued wherever a source fails.
//!
//! Between two steps the worker asks which restores are [`due`](Restores::due), and [polls](Restores::poll) each without
//! the device. Only for a block that has arrived does it wait for the device and [import](Restores::import) a batch.

use std::collections::{BTreeMap, VecDeque};
use std::task::Poll;
use std::time::Duration;

use mlx_rs::error::Exception;
use pomona_common::limits::KV_READ_WAIT;
use pomona_common::{Class, ModelName, Request};
use pomona_sched::{Admission, BLOCK_TOKENS, Scheduler, SequenceId};
use pomona_store::blocks::{BlockId, BlockStore, Miss, Pending};

use super::blocks::{BlockPath, extents};
use super::fetch::Fetch;
use super::join::Join;
use super::pace::{BATCH_BYTES, pause};
use super::parts::{LocalPrefill, Parts};
use crate::kv::{Extent, Import, KvSlabs};
use crate::worker::events::Clock;
use crate::worker::models::Models;
use crate::worker::sequence::Sequence;
use crate::worker::sequences::Sequences;

/// Blocks of a sequence that are read at a time: one arrives while another is copied.
const READS_IN_FLIGHT: usize = 2;
/// Time without reads from disk after one took too long, so that a hung disk does not delay every request.
const STALL_BACKOFF: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(crate) struct Restores {
    running: BTreeMap<SequenceId, Restore>,
    /// Sockets on which sequences can fetch KV, until they are used.
    sockets: BTreeMap<SequenceId, String>,
    /// The same for the sockets to stages.
    stage_sockets: BTreeMap<SequenceId, Vec<String>>,
    /// Sequences that have asked their stages, until the node is told.
    awaiting_stages: Vec<SequenceId>,
    /// Time before which interactive steps are not interrupted again for the restore of another class.
    paused_until: Duration,
    /// Time before which no block is read from disk, after one took too long.
    stalled_until: Duration,
}

pub(crate) enum RestoreProgress {
    Waiting,
    /// A block is ready for [`Restores::import`].
    Arrived,
    /// The sequence goes on with the next source, or with its prefill.
    SourceEnded,
}

/// MLX could not write into a row of this model.
pub(crate) struct FailedImport {
    pub(crate) model: ModelName,
    pub(crate) error: Exception,
}

#[derive(Debug)]
struct Restore {
    source: Source,
    /// Blocks that have not arrived yet.
    extents: VecDeque<Extent>,
    /// Reads of the first of them.
    reads: VecDeque<Read>,
    /// The block that is being written into the row.
    import: Option<Import>,
    /// Position from which the row can be continued.
    reached: u32,
}

#[derive(Debug)]
struct Read {
    pending: Pending,
    began: Duration,
}

#[derive(Debug)]
enum Source {
    /// With the names of the blocks that have not arrived.
    Disk(VecDeque<BlockId>),
    Peer(Fetch),
    Stages(Join),
}

impl Source {
    /// Begins the read of a block, the one at `index` among those that have not arrived.
    fn read(
        &self,
        index: usize,
        extent: Extent,
        store: Option<&BlockStore>,
        kv: &KvSlabs,
    ) -> Option<Pending> {
        match self {
            Self::Disk(ids) => Some(store?.read_valid(*ids.get(index)?, kv.validator(extent))),
            Self::Peer(fetch) => Some(fetch.read(kv, extent)),
            Self::Stages(join) => Some(join.read(kv, extent)),
        }
    }
}

impl Restore {
    fn new(source: Source, extents: VecDeque<Extent>, cached: u32) -> Self {
        Self { source, extents, reads: VecDeque::new(), import: None, reached: cached }
    }

    /// The restore of the longest prefix on disk, if that saves enough prefill.
    fn from_disk(
        admission: Admission,
        request: &Request,
        parts: Parts<'_>,
        scheduler: &Scheduler,
    ) -> Option<Self> {
        let Admission { id, cached, .. } = admission;
        let tokens = scheduler.restorable(id)?;
        if tokens.len() < BLOCK_TOKENS as usize {
            return None;
        }
        // Windows and recurrent states are only in tails, so such a row continues only from one.
        let needs_tail = parts.models.lane(&request.model)?.kv.cost().has_checkpoints();
        let path = BlockPath::new(parts.model_chain(&request.model, request.cache_scope())?, tokens);
        let end = path.stored_end(parts.disk.store()?, cached..tokens.len() as u32, needs_tail)?;
        let extents = extents(cached, &[end], needs_tail);
        let ids = extents.iter().map(|extent| path.id(*extent)).collect();
        Some(Self::new(Source::Disk(ids), extents, cached))
    }

    /// Notes that the row can be continued from `end`, and counts the prompt tokens that this saves.
    fn reach(&mut self, end: u32, sequence: &mut Sequence) {
        // After its first token a sequence only gets back a row that it has lost, which saves no prompt tokens.
        if sequence.first_token.is_none() {
            let uncached = sequence.request.prompt.len() as u32 - sequence.cached;
            let restored = (end - self.reached).min(uncached);
            let hits = match self.source {
                Source::Disk(_) => Some(&mut sequence.reuse.disk_tokens),
                Source::Peer(_) => Some(&mut sequence.reuse.peer_tokens),
                // Stages compute these tokens for this request, so they are billed as its input.
                Source::Stages(_) => None,
            };
            if let Some(hits) = hits {
                *hits += restored;
                sequence.cached += restored;
            }
        }
        self.reached = end;
    }

    fn is_from_disk(&self) -> bool {
        matches!(self.source, Source::Disk(_))
    }

    fn has_begun(&self) -> bool {
        !self.reads.is_empty() || self.import.is_some()
    }

    /// Notes the result of the first read, and returns its block if that may be used.
    fn take_block(
        &mut self,
        read: Result<Vec<u8>, Miss>,
        store: Option<&BlockStore>,
        prefill: LocalPrefill<'_>,
        now: Duration,
    ) -> Option<(Extent, Vec<u8>)> {
        self.reads.pop_front();
        if let Source::Disk(ids) = &mut self.source {
            ids.pop_front();
            // NaN spreads to all later tokens, and each restore would find only the next such block.
            if let (Err(Miss::Damaged), Some(store)) = (&read, store) {
                ids.iter().rev().for_each(|id| store.remove(*id));
            }
        }
        let extent = self.extents.pop_front()?;
        let payload = read.ok()?;
        if let Source::Stages(join) = &mut self.source
            && !join.accept_block(extent, self.reached, prefill, now)
        {
            return None;
        }
        Some((extent, payload))
    }

    /// Keeps reads in flight. Returns whether a block is still expected.
    fn read_ahead(&mut self, store: Option<&BlockStore>, kv: &KvSlabs, now: Duration) -> bool {
        // Which blocks a peer sends is known only from its offer.
        if let Source::Peer(fetch) = &mut self.source {
            self.extents.extend(fetch.take_offer(kv, self.reached, now).into_iter().flatten());
            if fetch.awaits_offer() {
                return true;
            }
        }
        let in_flight = self.extents.iter().enumerate().take(READS_IN_FLIGHT);
        for (index, extent) in in_flight.skip(self.reads.len()) {
            if let Some(pending) = self.source.read(index, *extent, store, kv) {
                self.reads.push_back(Read { pending, began: now });
            }
        }
        !self.reads.is_empty()
    }
}

impl Restores {
    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Remembers where the sequence that starts next can fetch KV.
    pub(crate) fn expect_fetch(&mut self, id: SequenceId, socket: String, sequences: &Sequences) {
        self.sockets.retain(|id, _| sequences.contains(*id));
        self.sockets.insert(id, socket);
    }

    /// Remembers where the sequence that starts next reaches its stages, or a stage the one before it.
    pub(crate) fn expect_stages(&mut self, id: SequenceId, sockets: Vec<String>, sequences: &Sequences) {
        self.stage_sockets.retain(|id, _| sequences.contains(*id));
        self.stage_sockets.insert(id, sockets);
    }

    pub(super) fn take_stage_sockets(&mut self, id: SequenceId) -> Option<Vec<String>> {
        self.stage_sockets.remove(&id)
    }

    /// The sequences whose stages have to be started.
    pub(crate) fn take_awaiting_stages(&mut self) -> Vec<SequenceId> {
        std::mem::take(&mut self.awaiting_stages)
    }

    /// Starts with the first source that may have more of an admitted sequence than memory has.
    pub(super) fn begin(
        &mut self,
        admission: Admission,
        sequence: &Sequence,
        parts: Parts<'_>,
        scheduler: &mut Scheduler,
    ) {
        let _in_request = sequence.phases.enter();
        let Admission { id, cached, .. } = admission;
        self.running.remove(&id);
        let request = &sequence.request;
        // The time of its first admission.
        let now = sequence.arrived + admission.waited;
        let restore = Restore::from_disk(admission, request, parts, scheduler)
            .or_else(|| self.ask_others(id, cached, request, parts.models, scheduler, now));
        if let Some(restore) = restore {
            self.running.insert(id, restore);
            scheduler.begin_restore(id);
        }
    }

    /// Asks a peer if the sequence still has a socket for one, and else its stages.
    fn ask_others(
        &mut self,
        id: SequenceId,
        cached: u32,
        request: &Request,
        models: &Models,
        scheduler: &Scheduler,
        now: Duration,
    ) -> Option<Restore> {
        // The socket of a stage is for its activations.
        if request.task.stage().is_some() {
            return None;
        }
        let lane = models.lane(&request.model)?;
        if let Some(socket) = self.sockets.remove(&id)
            && let Some(fetch) = Fetch::begin(&socket, id, cached, request, lane, scheduler)
        {
            return Some(Restore::new(Source::Peer(fetch), VecDeque::new(), cached));
        }
        let sockets = self.take_stage_sockets(id)?;
        let (join, extents) = Join::begin(&sockets, id, cached, request, lane, scheduler, now)?;
        self.awaiting_stages.push(id);
        Some(Restore::new(Source::Stages(join), extents, cached))
    }

    #[cfg(test)]
    pub(super) fn is_any_offered(&self) -> bool {
        let mut sources = self.running.values().map(|restore| &restore.source);
        sources.any(|source| matches!(source, Source::Peer(fetch) if !fetch.awaits_offer()))
    }

    /// Drops the restores of sequences that have ended or lost their rows.
    pub(crate) fn drop_ended(&mut self, scheduler: &Scheduler) {
        self.running.retain(|id, _| scheduler.is_restoring(*id));
    }

    /// The sequences whose restores advance now, the most urgent first.
    pub(crate) fn due(
        &self,
        sequences: &Sequences,
        has_interactive_steps: bool,
        now: Duration,
    ) -> Vec<SequenceId> {
        // Within a class, those that have begun go first.
        let mut order = Vec::new();
        for (id, restore) in &self.running {
            if let Some(sequence) = sequences.get(*id) {
                order.push((sequence.request.class, *id, restore));
            }
        }
        order.sort_unstable_by_key(|(class, id, restore)| (*class, !restore.has_begun(), *id));
        let is_paused = has_interactive_steps && now < self.paused_until;
        let mut is_disk_busy = false;
        let mut due = Vec::new();
        for (class, id, restore) in order {
            // The disk serves one at a time, so that the buffers of reads stay few.
            let waits_for_disk = restore.is_from_disk() && is_disk_busy;
            is_disk_busy |= restore.is_from_disk();
            let yields = is_paused && class != Class::Interactive;
            if !waits_for_disk && !yields {
                due.push(id);
            }
        }
        due
    }

    /// Does what needs no device: looks for the next block, or goes on to the next source or to prefill.
    pub(crate) fn poll(
        &mut self,
        id: SequenceId,
        sequences: &Sequences,
        parts: Parts<'_>,
        scheduler: &mut Scheduler,
        now: Duration,
    ) -> RestoreProgress {
        let (Some(mut restore), Some(sequence)) = (self.running.remove(&id), sequences.get(id)) else {
            scheduler.end_restore(id);
            return RestoreProgress::SourceEnded;
        };
        let _in_request = sequence.phases.enter();
        let request = &sequence.request;
        // A large block takes several batches, so the last one may not be written yet.
        let next = match restore.import.take() {
            Some(import) => Poll::Ready(Some(import)),
            None => self.next_block(&mut restore, &request.model, parts, scheduler, now),
        };
        match next {
            Poll::Pending => {
                self.running.insert(id, restore);
                RestoreProgress::Waiting
            }
            Poll::Ready(Some(import)) => {
                restore.import = Some(import);
                self.running.insert(id, restore);
                RestoreProgress::Arrived
            }
            Poll::Ready(None) => {
                if let Source::Stages(join) = &restore.source {
                    join.log_end(restore.reached);
                }
                // The next source continues where this one has ended, and after the last one the prefill does.
                if let Some(next) =
                    self.ask_others(id, restore.reached, request, parts.models, scheduler, now)
                {
                    self.running.insert(id, next);
                } else {
                    scheduler.end_restore(id);
                }
                RestoreProgress::SourceEnded
            }
        }
    }

    /// Takes the next block when it has arrived; `None` if the source has ended or failed.
    fn next_block(
        &mut self,
        restore: &mut Restore,
        model: &ModelName,
        parts: Parts<'_>,
        scheduler: &Scheduler,
        now: Duration,
    ) -> Poll<Option<Import>> {
        if restore.is_from_disk() && now < self.stalled_until {
            return Poll::Ready(None);
        }
        let Some(lane) = parts.models.lane(model) else {
            return Poll::Ready(None);
        };
        let store = parts.disk.store();
        if !restore.read_ahead(store, &lane.kv, now) {
            return Poll::Ready(None);
        }
        let prefill = LocalPrefill { model, lane, scheduler };
        let Some(read) = restore.reads.front().and_then(|read| read.pending.wait(Duration::ZERO)) else {
            return if self.keeps_waiting(restore, prefill, now) { Poll::Pending } else { Poll::Ready(None) };
        };
        let Some((extent, mut payload)) = restore.take_block(read, store, prefill, now) else {
            let from_disk = restore.is_from_disk();
            tracing::warn!(from_disk, "a KV block is missing or damaged, so it is a cache miss");
            return Poll::Ready(None);
        };
        // Drops the KV of a peer's MTP head, or gives ours zeros, which make only its drafts worse.
        payload.resize(lane.kv.payload_bytes(extent), 0);
        Poll::Ready(Some(Import::new(extent, payload)))
    }

    /// Whether a block that has not arrived is still worth the wait.
    fn keeps_waiting(&mut self, restore: &mut Restore, prefill: LocalPrefill<'_>, now: Duration) -> bool {
        match &mut restore.source {
            Source::Disk(_) => self.waits_for_disk(restore, now),
            Source::Stages(join) => join.should_continue(prefill, now),
            Source::Peer(fetch) => {
                // This restore is not among the running ones while it is polled.
                let others = self.running.values().filter(|other| !other.is_from_disk());
                fetch.should_continue(restore.reached, 1 + others.count() as u32, prefill, now)
            }
        }
    }

    fn waits_for_disk(&mut self, restore: &Restore, now: Duration) -> bool {
        let is_in_time = restore.reads.front().is_some_and(|read| now < read.began + KV_READ_WAIT);
        if !is_in_time {
            tracing::warn!("the disk cache does not answer, so it is not read for a minute");
            self.stalled_until = now + STALL_BACKOFF;
        }
        is_in_time
    }

    /// Writes a batch of the block that has arrived into the sequence's row, while no step is queued. The restore ends if
    /// the sequence has lost its row.
    pub(crate) fn import(
        &mut self,
        id: SequenceId,
        sequences: &mut Sequences,
        models: &mut Models,
        scheduler: &mut Scheduler,
        clock: Clock,
    ) -> Result<(), Box<FailedImport>> {
        let began = clock.now();
        let (Some(mut restore), Some(sequence), Some(slot)) =
            (self.running.remove(&id), sequences.get_mut(id), scheduler.kv_slot(id))
        else {
            scheduler.end_restore(id);
            return Ok(());
        };
        let (Some(mut import), Some(lane)) =
            (restore.import.take(), models.lane_mut(&sequence.request.model))
        else {
            scheduler.end_restore(id);
            return Ok(());
        };
        let extent = import.extent;
        let has_checkpoints = lane.kv.cost().has_checkpoints();
        let end = scheduler.resumable(id, extent.end);
        if extent.is_tail && has_checkpoints && end < extent.end {
            // These states lie within an image, and would replace those that the row can be continued from.
            self.running.insert(id, restore);
            return Ok(());
        }
        let bytes = lane.kv.payload_bytes(extent).min(BATCH_BYTES);
        // A tail overwrites the states from which the row could be continued so far.
        if extent.is_tail {
            scheduler.begin_tail(id);
        }
        let is_complete = lane.kv.import(&mut import, slot, BATCH_BYTES).map_err(|error| {
            let model = sequence.request.model.clone();
            Box::new(FailedImport { model, error })
        })?;
        if !is_complete {
            restore.import = Some(import);
        } else if extent.is_tail || !has_checkpoints {
            // A row with checkpoints advances only by tails, and any other with each block.
            restore.reach(end, sequence);
            scheduler.advance_restore(id, end);
        }
        self.running.insert(id, restore);
        // Interactive steps get time before the restore of another class interrupts them again.
        let now = clock.now();
        self.paused_until = now + pause(now - began, bytes);
        Ok(())
    }
}
