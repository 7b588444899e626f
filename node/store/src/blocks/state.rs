//! The index and the queues that the engine shares with the I/O thread. No I/O happens under their lock.

use std::collections::{BTreeSet, VecDeque};
use std::sync::mpsc::SyncSender;

use parking_lot::{Condvar, Mutex};
use pomona_common::limits::{KV_QUEUE_JOBS, KV_WRITE_QUEUE_BYTES};
use pomona_common::protocol::engine::DiskCacheSettings;

use super::counters::{Refusal, Totals};
use super::index::Index;
use super::name::BlockId;
use super::policy::{self, Disk};
use super::seal::Miss;

/// Tests a payload on the thread that has read it. One that fails is [damaged](Miss::Damaged).
pub type Validator = Box<dyn FnOnce(&[u8]) -> bool + Send>;
pub(super) type Reply = SyncSender<Result<Vec<u8>, Miss>>;

/// Answer to whether a write would be accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Room {
    Free,
    /// The queue is full.
    Later,
    /// A limit forbids it: waiting for the queue does not help.
    Never,
}

pub(super) enum Job {
    Read(BlockId, Validator, Reply),
    /// Find the blocks of a scope that another process has deleted.
    Check(u64),
    Write(BlockId, Vec<u8>),
    Touch(BlockId),
    Remove(BlockId),
    /// Remove `old` if `new` is stored.
    Supersede {
        old: BlockId,
        new: BlockId,
    },
    /// Apply the limits of size and age.
    Trim,
    SaveTotals,
}

pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// Signals new work to the I/O thread, and its end to the engine.
    pub(super) changed: Condvar,
}

pub(super) struct State {
    pub(super) settings: DiskCacheSettings,
    pub(super) index: Index,
    pub(super) totals: Totals,
    pub(super) saved_totals: Totals,
    /// Result of the last measurement.
    pub(super) free_bytes: u64,
    pub(super) is_working: bool,
    pub(super) is_closed: bool,
    pub(super) needs_trim: bool,
    reads: VecDeque<(BlockId, Validator, Reply)>,
    checks: BTreeSet<u64>,
    /// Writes, touches and removals, in order.
    changes: VecDeque<Job>,
    /// Blocks that are queued or being written, and their bytes.
    writing: BTreeSet<BlockId>,
    writing_bytes: usize,
}

impl State {
    pub(super) fn new(settings: DiskCacheSettings) -> Self {
        Self {
            settings,
            index: Index::default(),
            totals: Totals::default(),
            saved_totals: Totals::default(),
            free_bytes: 0,
            // The thread begins with a scan.
            is_working: true,
            is_closed: false,
            needs_trim: true,
            reads: VecDeque::new(),
            checks: BTreeSet::new(),
            changes: VecDeque::new(),
            writing: BTreeSet::new(),
            writing_bytes: 0,
        }
    }

    pub(super) fn allows(&self, scope: u64) -> bool {
        self.settings.scopes.contains(&scope)
    }

    pub(super) fn contains(&self, id: &BlockId) -> bool {
        self.allows(id.scope) && self.index.get(id).is_some()
    }

    pub(super) fn wants(&self, id: &BlockId) -> bool {
        self.allows(id.scope) && self.index.get(id).is_none() && !self.writing.contains(id)
    }

    pub(super) fn disk(&self, now_ms: u64) -> Disk {
        Disk {
            free: self.free_bytes,
            cached: self.index.bytes(),
            written_today: self.totals.written_today(now_ms),
        }
    }

    fn admit(&self, bytes: usize, now_ms: u64) -> Result<(), Refusal> {
        policy::admit(&self.settings, self.disk(now_ms), bytes as u64)?;
        // An empty queue takes a block of any size, or large checkpoints would never be stored.
        let fits = self.writing.is_empty() || self.writing_bytes + bytes <= KV_WRITE_QUEUE_BYTES;
        if fits && self.changes.len() < KV_QUEUE_JOBS { Ok(()) } else { Err(Refusal::QueueFull) }
    }

    pub(super) fn room(&mut self, bytes: usize, now_ms: u64) -> Room {
        match self.admit(bytes, now_ms) {
            Ok(()) => Room::Free,
            Err(Refusal::QueueFull) => Room::Later,
            Err(refusal) => {
                self.totals.count_refusal(refusal, bytes, now_ms);
                Room::Never
            }
        }
    }

    pub(super) fn push_write(&mut self, id: BlockId, payload: Vec<u8>, now_ms: u64) -> bool {
        if !self.wants(&id) {
            return self.allows(id.scope);
        }
        if let Err(refusal) = self.admit(payload.len(), now_ms) {
            self.totals.count_refusal(refusal, payload.len(), now_ms);
            return false;
        }
        self.writing.insert(id);
        self.writing_bytes += payload.len();
        self.changes.push_back(Job::Write(id, payload));
        true
    }

    /// Whether so many bytes of copies fit today's limits. A refusal is counted.
    pub(super) fn admits_copy(&mut self, bytes: u64, now_ms: u64) -> bool {
        let daily = self.settings.daily_write_bytes;
        let of_share = policy::copy_limit_bytes(daily).saturating_sub(self.totals.copied_today(now_ms));
        let fits = bytes <= of_share.min(daily.saturating_sub(self.totals.written_today(now_ms)));
        self.totals.counters.dropped_copy_limit += u64::from(!fits);
        fits
    }

    /// Charges the copy at once, so that the queue cannot exceed the share.
    pub(super) fn push_copy(&mut self, id: BlockId, payload: Vec<u8>, now_ms: u64) -> bool {
        if !self.wants(&id) {
            return self.allows(id.scope);
        }
        let bytes = payload.len() as u64;
        let is_queued = self.admits_copy(bytes, now_ms) && self.push_write(id, payload, now_ms);
        if is_queued {
            self.totals.charge_copy(bytes, now_ms);
        }
        is_queued
    }

    pub(super) fn finish_write(&mut self, id: &BlockId, bytes: usize) {
        self.writing.remove(id);
        self.writing_bytes -= bytes;
    }

    /// Queues a touch or a removal, and returns whether there was room.
    pub(super) fn push_change(&mut self, job: Job) -> bool {
        let has_room = self.changes.len() < KV_QUEUE_JOBS;
        if has_room {
            self.changes.push_back(job);
        }
        has_room
    }

    pub(super) fn push_read(&mut self, id: BlockId, is_valid: Validator, reply: Reply) {
        let miss = if !self.contains(&id) {
            Miss::Gone
        } else if self.reads.len() >= KV_QUEUE_JOBS {
            Miss::Busy
        } else {
            self.reads.push_back((id, is_valid, reply));
            return;
        };
        self.totals.counters.count_miss(miss);
        let _ = reply.try_send(Err(miss));
    }

    pub(super) fn push_check(&mut self, scope: u64) {
        if self.allows(scope) {
            self.checks.insert(scope);
        }
    }

    /// Takes the most urgent job. Reads come first, because a request waits for them.
    pub(super) fn next_job(&mut self) -> Option<Job> {
        if let Some((id, is_valid, reply)) = self.reads.pop_front() {
            Some(Job::Read(id, is_valid, reply))
        } else if let Some(scope) = self.checks.pop_first() {
            Some(Job::Check(scope))
        } else if self.totals != self.saved_totals {
            Some(Job::SaveTotals)
        } else if std::mem::take(&mut self.needs_trim) {
            Some(Job::Trim)
        } else {
            self.changes.pop_front()
        }
    }

    pub(super) fn has_jobs(&self) -> bool {
        let is_empty = self.reads.is_empty() && self.checks.is_empty() && self.changes.is_empty();
        !is_empty || self.needs_trim || self.totals != self.saved_totals
    }
}
