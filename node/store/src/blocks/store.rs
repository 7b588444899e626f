//! The engine's handle of the block store.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{fmt, io, thread};

use parking_lot::{Condvar, Mutex};
use pomona_common::lasting::EndOnPanic;
use pomona_common::limits::KV_STORE_WAIT;
use pomona_common::protocol::engine::DiskCacheSettings;

use super::counters::Counters;
use super::folder::now_ms;
use super::io_thread::IoThread;
use super::name::{BlockId, Chain};
use super::seal::Miss;
use super::state::{Job, Room, Shared, State, Validator};

/// No method does I/O. Only [`open`](Self::open), [`flush`](Self::flush) and dropping wait for it.
pub struct BlockStore {
    shared: Arc<Shared>,
}

/// A read in progress.
#[derive(Debug)]
pub struct Pending(pub(crate) Receiver<Result<Vec<u8>, Miss>>);

impl Pending {
    /// Takes the result, or returns `None` if it is not ready in time.
    pub fn wait(&self, timeout: Duration) -> Option<Result<Vec<u8>, Miss>> {
        match self.0.recv_timeout(timeout) {
            Ok(result) => Some(result),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => Some(Err(Miss::Busy)),
        }
    }
}

impl BlockStore {
    /// Starts the I/O thread, and waits until it has listed the folder.
    pub fn open(settings: &DiskCacheSettings) -> io::Result<Self> {
        let shared =
            Arc::new(Shared { state: Mutex::new(State::new(settings.clone())), changed: Condvar::new() });
        let io_thread = IoThread::new(Arc::clone(&shared), settings.folder.clone().into(), settings.secret);
        let builder = thread::Builder::new().name("kv-blocks".to_owned());
        builder.spawn(move || {
            let _lasting = EndOnPanic;
            io_thread.run();
        })?;
        let store = Self { shared };
        store.flush(KV_STORE_WAIT);
        Ok(store)
    }

    /// Applies new limits and scopes. Returns false, and changes nothing, if the folder or the secret differs.
    pub fn configure(&self, settings: &DiskCacheSettings) -> bool {
        self.update(|state| {
            let is_same =
                state.settings.folder == settings.folder && state.settings.secret == settings.secret;
            if is_same {
                state.settings.clone_from(settings);
                state.needs_trim = true;
            }
            is_same
        })
    }

    /// Whether the settings let a scope use the disk.
    pub fn allows(&self, scope: u64) -> bool {
        self.shared.state.lock().allows(scope)
    }

    /// Returns the root of a model's blocks. Also starts a search for deleted ones, so that they are written again.
    pub fn chain(&self, weights: &str, layout: &str, scope: u64) -> Chain {
        let secret = self.update(|state| {
            state.push_check(scope);
            state.settings.secret
        });
        Chain::new(&secret, weights, layout, scope)
    }

    /// Whether a block is completely written.
    pub fn contains(&self, id: &BlockId) -> bool {
        self.shared.state.lock().contains(id)
    }

    /// Returns the stored children of the chain's end whose tokens are a prefix of `rest`, by kind and then length.
    pub fn matches(&self, chain: &Chain, rest: &[u32]) -> Vec<BlockId> {
        let state = self.shared.state.lock();
        let children = state.index.children(chain.scope, chain.end);
        let mut shapes: Vec<(u8, u32)> = children.map(|id| (id.kind(), id.tokens())).collect();
        drop(state);
        shapes.dedup();
        let child = |(kind, tokens): (u8, u32)| Some(chain.child(kind, rest.get(..tokens as usize)?));
        let candidates = shapes.into_iter().filter_map(child);
        candidates.filter(|id| self.contains(id)).collect()
    }

    /// Whether a block is allowed, and neither stored nor queued.
    pub fn wants(&self, id: &BlockId) -> bool {
        self.shared.state.lock().wants(id)
    }

    /// Checks a write before its payload is built. [`Room::Never`] counts as a dropped write.
    pub fn room(&self, bytes: usize) -> Room {
        self.update(|state| state.room(bytes, now_ms()))
    }

    /// Queues a write, or drops it and returns false. Parents go first.
    pub fn write(&self, id: BlockId, payload: Vec<u8>) -> bool {
        self.update(|state| state.push_write(id, payload, now_ms()))
    }

    /// Checks the bytes of a standby copy against today's limits before it is fetched. A refusal is counted.
    pub fn admits_copy(&self, bytes: u64) -> bool {
        self.update(|state| state.admits_copy(bytes, now_ms()))
    }

    /// Queues the [write](Self::write) of a block from another node, within the share of copies.
    pub fn write_copy(&self, id: BlockId, payload: Vec<u8>) -> bool {
        self.update(|state| state.push_copy(id, payload, now_ms()))
    }

    /// Queues a read ahead of all writes. A block that cannot be read is deleted.
    pub fn read(&self, id: BlockId) -> Pending {
        self.read_valid(id, Box::new(|_| true))
    }

    /// The same for a block that must also pass a test.
    pub fn read_valid(&self, id: BlockId, is_valid: Validator) -> Pending {
        let (reply, result) = sync_channel(1);
        self.update(|state| state.push_read(id, is_valid, reply));
        Pending(result)
    }

    /// Marks a block as used, which also keeps its ancestors.
    pub fn touch(&self, id: BlockId) {
        self.update(|state| state.push_change(Job::Touch(id)));
    }

    /// Deletes a block after the writes that are queued. With a full queue, it is left to eviction.
    pub fn remove(&self, id: BlockId) {
        self.update(|state| {
            if state.push_change(Job::Remove(id)) {
                state.index.remove(&id);
            }
        });
    }

    /// Deletes `old` after the writes that are queued, provided that `new` is then stored.
    pub fn supersede(&self, old: BlockId, new: BlockId) {
        self.update(|state| state.push_change(Job::Supersede { old, new }));
    }

    /// Waits for all queued work, and returns whether it is done.
    pub fn flush(&self, timeout: Duration) -> bool {
        let mut state = self.shared.state.lock();
        let is_busy = |state: &mut State| state.is_working || state.has_jobs();
        self.shared.changed.wait_while_for(&mut state, is_busy, timeout);
        !is_busy(&mut state)
    }

    pub fn counters(&self) -> Counters {
        self.shared.state.lock().totals.counters
    }

    /// Changes the state, and wakes the I/O thread if that gave it work.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.shared.state.lock();
        let result = change(&mut state);
        if state.has_jobs() {
            self.shared.changed.notify_all();
        }
        result
    }
}

impl fmt::Debug for BlockStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockStore").finish_non_exhaustive()
    }
}

/// Discards the queue. The wait is bounded, unlike a join, because a disk can hang.
impl Drop for BlockStore {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.is_closed = true;
        state.is_working = true;
        self.shared.changed.notify_all();
        let is_working = |state: &mut State| state.is_working;
        self.shared.changed.wait_while_for(&mut state, is_working, KV_STORE_WAIT);
    }
}
