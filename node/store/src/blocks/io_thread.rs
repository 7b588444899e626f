//! The thread that does all I/O and encryption of an open store.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use parking_lot::MutexGuard;
use pomona_common::limits::KV_FILES;
use ring::aead::NONCE_LEN;
use ring::rand::{SecureRandom, SystemRandom};

use super::counters::Refusal;
use super::folder::{self, now_ms};
use super::index::Entry;
use super::name::BlockId;
use super::policy;
use super::seal::{Miss, SealKey, TRAILER_BYTES};
use super::state::{Job, Reply, Shared, State, Validator};

/// Time between two checks of age and free disk. Long, so that an idle laptop is rarely woken.
const TRIM_INTERVAL: Duration = Duration::from_mins(10);
/// A folder's modification time may stay the same across changes that are closer than this.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);

pub(super) struct IoThread {
    shared: Arc<Shared>,
    folder: PathBuf,
    secret: [u8; 32],
    /// Modification time of each scope's folder at its last check.
    checked: BTreeMap<u64, SystemTime>,
    /// Names of blocks whose last write was dropped. Their children would be unreachable.
    dropped: BTreeMap<u128, Refusal>,
    trimmed: SystemTime,
    /// Keeps a lasting fault from filling the log.
    has_warned: bool,
}

impl IoThread {
    pub(super) fn new(shared: Arc<Shared>, folder: PathBuf, secret: [u8; 32]) -> Self {
        Self {
            shared,
            folder,
            secret,
            checked: BTreeMap::new(),
            dropped: BTreeMap::new(),
            trimmed: SystemTime::now(),
            has_warned: false,
        }
    }

    pub(super) fn run(mut self) {
        self.load();
        while let Some(job) = self.wait_for_job() {
            match job {
                Job::Read(id, is_valid, reply) => self.read(id, is_valid, &reply),
                Job::Check(scope) => self.check(scope),
                Job::Write(id, payload) => self.write(id, payload),
                Job::Touch(id) => self.touch(id),
                Job::Remove(id) => self.delete(&[id]),
                Job::Supersede { old, new } => self.supersede(old, new),
                Job::Trim => self.trim(),
                Job::SaveTotals => self.save_totals(),
            }
        }
        self.save_totals();
        self.state().is_working = false;
        self.shared.changed.notify_all();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    /// Returns `None` once the store is closed.
    fn wait_for_job(&self) -> Option<Job> {
        let mut state = self.state();
        while !state.is_closed {
            state.needs_trim |= !self.trimmed.elapsed().is_ok_and(|age| age < TRIM_INTERVAL);
            let job = state.next_job();
            state.is_working = job.is_some();
            if job.is_some() {
                return job;
            }
            self.shared.changed.notify_all();
            self.shared.changed.wait_for(&mut state, TRIM_INTERVAL);
        }
        None
    }

    fn warn<T>(&mut self, result: io::Result<T>) -> Option<T> {
        if let Err(error) = &result
            && !std::mem::replace(&mut self.has_warned, true)
        {
            let folder = self.folder.display();
            tracing::warn!(%error, %folder, "the disk cache fails; `pomona cache` has its counters");
        }
        result.ok()
    }

    fn load(&mut self) {
        let deleted = folder::delete_leftovers(&self.folder);
        self.warn(deleted);
        let scanned = folder::scan(&self.folder);
        let index = self.warn(scanned).unwrap_or_default();
        let totals = folder::load_totals(&self.folder);
        let mut state = self.state();
        state.index = index;
        state.totals = totals;
        state.saved_totals = totals;
    }

    fn measure_disk(&self) {
        let free_bytes = folder::free_bytes(&self.folder);
        self.state().free_bytes = free_bytes;
    }

    fn save_totals(&mut self) {
        let mut state = self.state();
        let totals = state.totals;
        let is_changed = std::mem::replace(&mut state.saved_totals, totals) != totals;
        drop(state);
        if is_changed {
            let saved = folder::save_totals(&self.folder, &totals);
            self.warn(saved);
        }
    }

    fn read(&mut self, id: BlockId, is_valid: Validator, reply: &Reply) {
        let result = SealKey::new(&self.secret, id.scope).read(&id, &folder::block_path(&self.folder, &id));
        let result = result.and_then(|payload| is_valid(&payload).then_some(payload).ok_or(Miss::Damaged));
        match &result {
            Ok(payload) => {
                self.touch(id);
                let mut state = self.state();
                state.totals.counters.read += 1;
                state.totals.counters.read_bytes += payload.len() as u64;
            }
            Err(miss) => {
                self.state().totals.counters.count_miss(*miss);
                self.delete(&[id]);
                if *miss == Miss::Gone {
                    self.check(id.scope);
                }
            }
        }
        let _ = reply.try_send(result);
    }

    fn touch(&self, id: BlockId) {
        // A failure only makes the block look older after a restart.
        let _ = folder::touch(&self.folder, &id);
        self.state().index.touch(id, now_ms());
    }

    fn check(&mut self, scope: u64) {
        self.measure_disk();
        let metadata = fs::metadata(folder::scope_path(&self.folder, scope));
        let modified = metadata.and_then(|metadata| metadata.modified()).ok();
        if modified.is_some() && modified == self.checked.get(&scope).copied() {
            return;
        }
        let settled = modified.filter(|time| time.elapsed().is_ok_and(|age| age > TIMESTAMP_RESOLUTION));
        let listed = folder::block_ids(&self.folder, scope);
        if let Some(present) = self.warn(listed) {
            self.state().index.retain(scope, &present);
            self.checked.extend(settled.map(|time| (scope, time)));
        }
    }

    fn delete(&mut self, ids: &[BlockId]) {
        for id in ids {
            self.state().index.remove(id);
            let deleted = folder::delete(&self.folder, id);
            self.warn(deleted);
        }
    }

    fn supersede(&mut self, old: BlockId, new: BlockId) {
        let is_stored = self.state().contains(&new);
        if is_stored {
            self.delete(&[old]);
        }
    }

    fn trim(&mut self) {
        self.trimmed = SystemTime::now();
        self.measure_disk();
        let mut state = self.state();
        // Deleting turns cached bytes into free ones, which leaves the capacity as it is.
        let capacity = policy::capacity(&state.settings, state.disk(now_ms()));
        let cutoff_ms = folder::cutoff_ms(state.settings.max_age_s);
        let expired = state.index.unused_since(cutoff_ms);
        state.totals.counters.expired += expired.len() as u64;
        drop(state);
        self.delete(&expired);
        self.evict(capacity, None);
    }

    /// Returns whether the remaining blocks fit `capacity`.
    fn evict(&mut self, capacity: u64, new: Option<&BlockId>) -> bool {
        let Some(victims) = self.state().index.victims(capacity, new) else {
            return false;
        };
        self.state().totals.counters.evicted += victims.len() as u64;
        self.delete(&victims);
        true
    }

    fn write(&mut self, id: BlockId, mut payload: Vec<u8>) {
        let is_allowed = self.state().allows(id.scope);
        if is_allowed && let Err(refusal) = self.store(id, &mut payload) {
            if self.dropped.len() >= KV_FILES {
                self.dropped.clear();
            }
            self.dropped.insert(id.name, refusal);
            self.state().totals.count_refusal(refusal, payload.len(), now_ms());
        }
        self.state().finish_write(&id, payload.len());
    }

    fn store(&mut self, id: BlockId, payload: &mut [u8]) -> Result<(), Refusal> {
        if let Some(refusal) = self.dropped.get(&id.parent) {
            return Err(*refusal);
        }
        self.measure_disk();
        let (payload_bytes, bytes) = (payload.len() as u64, (payload.len() + TRAILER_BYTES) as u64);
        let capacity = {
            let state = self.state();
            let disk = state.disk(now_ms());
            policy::admit(&state.settings, disk, payload_bytes)?;
            policy::capacity(&state.settings, disk)
        };
        let for_others = capacity.checked_sub(bytes).ok_or(Refusal::TooLarge)?;
        if !self.evict(for_others, Some(&id)) {
            return Err(Refusal::TooLarge);
        }
        // A write that fails wears the disk too.
        self.state().totals.charge(payload_bytes, now_ms());
        let written = self.seal_and_write(&id, payload);
        self.warn(written).ok_or(Refusal::WriteError)?;
        self.dropped.remove(&id.name);
        let mut state = self.state();
        if !state.allows(id.scope) {
            // The key was revoked during the write, and the node may have deleted its folder already.
            drop(state);
            self.delete(&[id]);
            return Ok(());
        }
        let used_ms = now_ms();
        state.index.insert(id, Entry { bytes, used_ms });
        state.totals.counters.written += 1;
        state.totals.counters.written_bytes += payload_bytes;
        Ok(())
    }

    fn seal_and_write(&self, id: &BlockId, payload: &mut [u8]) -> io::Result<()> {
        // Random, because a block that is written again may differ in its last bits.
        let mut nonce = [0; NONCE_LEN];
        let filled = SystemRandom::new().fill(&mut nonce);
        filled.map_err(|_| io::Error::other("the system gives no random numbers"))?;
        let trailer = SealKey::new(&self.secret, id.scope).seal(id, nonce, payload)?;
        folder::write_block(&self.folder, id, payload, &trailer)
    }
}
