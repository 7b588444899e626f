use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, SystemTime};

use pomona_common::limits::{KV_BLOCK_BYTES, KV_QUEUE_JOBS, KV_WRITE_QUEUE_BYTES};
use pomona_common::protocol::engine::DiskCacheSettings;
use tempfile::TempDir;

use super::counters::Refusal;
use super::policy::{Disk, admit};
use super::seal::TRAILER_BYTES;
use super::state::{Job, State};
use super::{
    BlockId, BlockStore, Chain, Miss, Room, Usage, clear, delete_scope, expire, folder, limit_bytes,
    retain_scopes, retain_weights, scopes, summarize,
};

const TIMEOUT: Duration = Duration::from_mins(1);
const DAY: Duration = Duration::from_hours(24);
const GIB: u64 = 1 << 30;
const PAYLOAD_BYTES: usize = 1000;
const FILE_BYTES: u64 = (PAYLOAD_BYTES + TRAILER_BYTES) as u64;

struct Cache {
    settings: DiskCacheSettings,
    _state: TempDir,
}

impl Cache {
    fn new() -> Self {
        let state = TempDir::new().unwrap();
        let settings = DiskCacheSettings {
            folder: state.path().join("cache").display().to_string(),
            secret: [9; 32],
            max_bytes: 32 * GIB,
            min_free_bytes: 0,
            max_age_s: 7 * DAY.as_secs(),
            daily_write_bytes: 64 * GIB,
            scopes: BTreeSet::from([1, 2]),
        };
        Self { settings, _state: state }
    }

    fn open(&self) -> BlockStore {
        let store = BlockStore::open(&self.settings).unwrap();
        assert!(store.flush(TIMEOUT));
        store
    }

    fn folder(&self) -> &Path {
        Path::new(&self.settings.folder)
    }

    fn path(&self, id: BlockId) -> PathBuf {
        folder::block_path(self.folder(), &id)
    }

    fn files(&self) -> u64 {
        summarize(self.folder()).unwrap().total().files
    }

    /// Names a chain of blocks with one token each.
    fn ids<const N: usize>(&self, scope: u64, tokens: [u32; N]) -> [BlockId; N] {
        let mut chain = Chain::new(&self.settings.secret, "weights", "layout", scope);
        tokens.map(|token| chain.push(0, &[token]))
    }

    fn set_age(&self, id: BlockId, age: Duration) {
        let file = File::open(self.path(id)).unwrap();
        file.set_modified(SystemTime::now() - age).unwrap();
    }
}

fn payload(id: BlockId) -> Vec<u8> {
    id.file_name().bytes().cycle().take(PAYLOAD_BYTES).collect()
}

fn write(store: &BlockStore, ids: &[BlockId]) {
    for id in ids {
        store.write(*id, payload(*id));
    }
    assert!(store.flush(TIMEOUT));
}

fn read(store: &BlockStore, id: BlockId) -> Result<Vec<u8>, Miss> {
    store.read(id).wait(TIMEOUT).unwrap()
}

#[test]
fn blocks_are_found_and_read_after_a_restart() {
    let cache = Cache::new();
    let store = cache.open();
    let mut chain = store.chain("weights", "layout", 1);
    let root = chain.clone();
    let block = chain.push(0, &[1, 2]);
    let (tail, checkpoint) = (chain.child(0, &[3, 4]), chain.child(1, &[3]));
    write(&store, &[block, checkpoint, tail, chain.child(0, &[3, 5])]);
    drop(store);

    let store = cache.open();
    assert_eq!(store.matches(&root, &[1, 2, 3, 4]), [block]);
    assert_eq!(store.matches(&chain, &[3, 4, 6]), [tail, checkpoint]);
    assert_eq!(store.matches(&chain, &[3]), [checkpoint]);
    assert_eq!(read(&store, tail), Ok(payload(tail)));
    assert_eq!((store.counters().written, store.counters().read), (4, 1));
    assert!(!store.wants(&tail));

    store.remove(tail);
    assert!(store.wants(&tail) && store.flush(TIMEOUT));
    assert_eq!(cache.files(), 3);
}

#[test]
fn files_are_private_encrypted_and_excluded_from_backups() {
    let cache = Cache::new();
    let (store, [id]) = (cache.open(), cache.ids(1, [1]));
    assert!(!cache.folder().exists());
    write(&store, &[id]);
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(cache.folder()), mode(&cache.path(id))), (0o700, 0o600));
    let (stored, clear) = (fs::read(cache.path(id)).unwrap(), payload(id));
    assert!(!stored.windows(16).any(|window| clear.starts_with(window)));
    assert!(cache.folder().join("CACHEDIR.TAG").exists());
}

#[test]
fn other_scopes_weights_and_secrets_miss() {
    let mut cache = Cache::new();
    let ([id], [foreign]) = (cache.ids(1, [1]), cache.ids(2, [1]));
    let store = cache.open();
    write(&store, &[id, foreign]);
    assert!(store.matches(&store.chain("changed", "layout", 1), &[1]).is_empty());
    assert_eq!(store.matches(&store.chain("weights", "layout", 2), &[1]), [foreign]);
    fs::copy(cache.path(id), cache.path(foreign)).unwrap();
    assert_eq!(read(&store, foreign), Err(Miss::Damaged));

    cache.settings.secret = [8; 32];
    assert!(!store.configure(&cache.settings));
    drop(store);
    let store = cache.open();
    assert!(store.matches(&store.chain("weights", "layout", 1), &[1]).is_empty());
    assert_eq!(read(&store, id), Err(Miss::Damaged));
}

#[test]
fn a_scope_that_loses_access_neither_reads_nor_writes() {
    let mut cache = Cache::new();
    let (store, [first, second]) = (cache.open(), cache.ids(1, [1, 2]));
    write(&store, &[first]);
    cache.settings.scopes.remove(&1);
    assert!(store.configure(&cache.settings));
    assert!(!store.contains(&first) && !store.wants(&second));
    assert_eq!(read(&store, first), Err(Miss::Gone));
    assert!(!store.write(second, payload(second)));
}

#[test]
fn damaged_blocks_are_misses_and_are_deleted() {
    let cache = Cache::new();
    let (store, [id, other]) = (cache.open(), cache.ids(1, [1, 2]));
    write(&store, &[id, other]);
    let intact = fs::read(cache.path(id)).unwrap();
    let flipped = |at: usize| {
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        bytes
    };
    let damaged = [
        flipped(0),
        flipped(PAYLOAD_BYTES),
        flipped(intact.len() - 1),
        intact[..intact.len() - 1].to_vec(),
        intact[..TRAILER_BYTES - 1].to_vec(),
        Vec::new(),
        [intact.as_slice(), b"more".as_slice()].concat(),
        fs::read(cache.path(other)).unwrap(),
    ];
    for bytes in &damaged {
        fs::write(cache.path(id), bytes).unwrap();
        assert_eq!(read(&store, id), Err(Miss::Damaged));
        assert!(!cache.path(id).exists() && store.wants(&id));
        write(&store, &[id]);
        assert_eq!(read(&store, id), Ok(payload(id)));
    }
    assert_eq!(store.counters().missed_damaged, damaged.len() as u64);
}

#[test]
fn a_start_deletes_unfinished_blocks_and_survives_damaged_counters() {
    let cache = Cache::new();
    let [whole, unfinished] = cache.ids(1, [1, 2]);
    write(&cache.open(), &[whole]);
    let leftover = cache.path(unfinished).with_extension("tmp");
    fs::write(&leftover, b"half").unwrap();
    fs::write(cache.folder().join("counters.json"), b"{\"day").unwrap();
    let store = cache.open();
    assert!(!leftover.exists() && store.wants(&unfinished));
    assert_eq!(read(&store, whole), Ok(payload(whole)));
}

#[test]
fn a_disk_that_fills_during_a_write_keeps_no_file() {
    let folder = TempDir::new().unwrap();
    let written = folder::replace(&folder.path().join("block"), |file| {
        file.write_all(b"half")?;
        Err(io::ErrorKind::StorageFull.into())
    });
    assert_eq!(written.unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn a_failed_write_drops_its_descendants_and_can_be_repeated() {
    let cache = Cache::new();
    let (store, ids) = (cache.open(), cache.ids(1, [1, 2, 3]));
    fs::create_dir_all(cache.path(ids[1])).unwrap();
    write(&store, &ids);
    assert_eq!(ids.map(|id| store.contains(&id)), [true, false, false]);
    assert_eq!(store.counters().dropped_write_error, 2);
    fs::remove_dir(cache.path(ids[1])).unwrap();
    write(&store, &ids);
    assert_eq!((cache.files(), store.counters().written), (3, 3));
}

#[test]
fn a_low_disk_stops_writes_and_shows_in_the_summary() {
    let mut cache = Cache::new();
    cache.settings.min_free_bytes = u64::MAX;
    let store = cache.open();
    assert_eq!(store.room(1), Room::Never);
    write(&store, &cache.ids(1, [1]));
    let summary = summarize(cache.folder()).unwrap();
    assert_eq!((summary.total().files, summary.counters.dropped_low_disk), (0, 2));
}

#[test]
fn limits_follow_the_free_disk() {
    assert_eq!(limit_bytes(32 * GIB, 0, 500 * GIB), 32 * GIB);
    assert_eq!(limit_bytes(32 * GIB, 10 * GIB, 30 * GIB), 10 * GIB);
    let mut cache = Cache::new();
    cache.settings.min_free_bytes = 10 * GIB;
    let verdict = |free: u64, bytes: u64| {
        let disk = Disk { free, cached: 0, written_today: 0 };
        admit(&cache.settings, disk, bytes)
    };
    assert_eq!(verdict(10 * GIB + 5, 5), Ok(()));
    assert_eq!(verdict(10 * GIB + 5, 6), Err(Refusal::LowDisk));
    assert_eq!(verdict(500 * GIB, KV_BLOCK_BYTES as u64 + 1), Err(Refusal::TooLarge));
}

#[test]
fn the_daily_limit_survives_a_restart_and_a_clear() {
    let mut cache = Cache::new();
    cache.settings.daily_write_bytes = 2 * PAYLOAD_BYTES as u64;
    write(&cache.open(), &cache.ids(1, [1, 2]));
    clear(cache.folder()).unwrap();
    // The saved day replaces the clock, so that the test also passes at midnight.
    let saved = fs::read(cache.folder().join("counters.json")).unwrap();
    let saved: serde_json::Value = serde_json::from_slice(&saved).unwrap();
    let then_ms = saved["day"].as_u64().unwrap() * DAY.as_millis() as u64;
    let mut state = State::new(cache.settings.clone());
    state.totals = folder::load_totals(cache.folder());
    state.free_bytes = GIB;
    assert_eq!(state.room(PAYLOAD_BYTES + 1, then_ms), Room::Never);
    assert_eq!(state.totals.counters.dropped_daily_limit, 1);
    assert_eq!(state.room(PAYLOAD_BYTES + 1, then_ms + DAY.as_millis() as u64), Room::Free);
}

#[test]
fn copies_leave_half_of_the_daily_limit_to_own_turns() {
    let mut cache = Cache::new();
    cache.settings.daily_write_bytes = 4 * PAYLOAD_BYTES as u64;
    let day_ms = DAY.as_millis() as u64;
    let mut state = State::new(cache.settings.clone());
    state.free_bytes = GIB;
    let [first, second, third] = cache.ids(1, [1, 2, 3]);
    let queued = [first, first, second, third].map(|id| state.push_copy(id, payload(id), day_ms));
    assert_eq!(queued, [true, true, true, false]);
    let counters = state.totals.counters;
    assert_eq!((counters.copied_bytes, counters.dropped_copy_limit), (2 * PAYLOAD_BYTES as u64, 1));
    assert!(state.push_write(third, payload(third), day_ms));

    // On the next day, own turns leave less than the share.
    state.totals.charge(3 * PAYLOAD_BYTES as u64, 2 * day_ms);
    let admitted = [0, 1].map(|more| state.admits_copy(PAYLOAD_BYTES as u64 + more, 2 * day_ms));
    assert_eq!(admitted, [true, false]);
}

#[test]
fn a_full_cache_keeps_the_start_of_the_latest_chain() {
    let mut cache = Cache::new();
    cache.settings.max_bytes = 3 * FILE_BYTES;
    let (store, old, new) = (cache.open(), cache.ids(1, [1, 2]), cache.ids(2, [1, 2, 3, 4, 5]));
    write(&store, &old);
    write(&store, &new[..2]);
    assert_eq!(old.map(|id| cache.path(id).exists()), [true, false]);
    write(&store, &new);
    assert_eq!(new.map(|id| store.contains(&id)), [true, true, true, false, false]);
    let counters = store.counters();
    assert_eq!((cache.files(), counters.evicted, counters.dropped_too_large), (3, 2, 2));

    cache.settings.max_bytes = FILE_BYTES;
    assert!(store.configure(&cache.settings) && store.flush(TIMEOUT));
    assert!(cache.files() == 1 && store.contains(&new[0]));
}

#[test]
fn unused_blocks_expire_with_or_without_a_store() {
    let cache = Cache::new();
    let (store, ids) = (cache.open(), cache.ids(1, [1, 2, 3]));
    write(&store, &ids);
    for id in ids {
        cache.set_age(id, 8 * DAY);
    }
    store.touch(ids[1]);
    assert!(store.flush(TIMEOUT));
    drop(store);
    assert_eq!(cache.open().counters().expired, 1);
    assert_eq!(ids.map(|id| cache.path(id).exists()), [true, true, false]);
    let cutoff_s = folder::now_ms() / 1000 - 7 * DAY.as_secs();
    assert_eq!(expire(cache.folder(), cutoff_s).unwrap().files, 0);
    cache.set_age(ids[1], 8 * DAY);
    assert_eq!(expire(cache.folder(), cutoff_s).unwrap().files, 2);
    assert_eq!(cache.files(), 0);
}

#[test]
fn cleared_blocks_are_misses_and_are_written_again() {
    let cache = Cache::new();
    let (store, ids) = (cache.open(), cache.ids(1, [1, 2]));
    write(&store, &ids);
    let (files, bytes) = (2, 2 * FILE_BYTES);
    assert_eq!(clear(cache.folder()).unwrap(), Usage { files, bytes });
    assert_eq!(read(&store, ids[0]), Err(Miss::Gone));
    write(&store, &ids);
    assert_eq!(cache.files(), 2);

    // A conversation that stays in memory reads nothing.
    fs::remove_dir_all(cache.folder()).unwrap();
    store.chain("weights", "layout", 1);
    assert!(store.flush(TIMEOUT));
    write(&store, &ids);
    assert_eq!(cache.files(), 2);
}

#[test]
fn deleting_a_scope_or_weights_leaves_everything_else() {
    let cache = Cache::new();
    assert_eq!(clear(cache.folder()).unwrap(), Usage::default());
    let (store, [first], [second]) = (cache.open(), cache.ids(1, [1]), cache.ids(2, [1]));
    let removed = store.chain("removed", "layout", 1).child(0, &[1]);
    write(&store, &[first, second, removed]);
    fs::create_dir(cache.folder().join("1")).unwrap();
    let present = || [first, second, removed].map(|id| cache.path(id).exists());
    assert_eq!(retain_weights(cache.folder(), &["weights"]).unwrap().files, 1);
    assert_eq!(present(), [true, true, false]);
    assert_eq!(retain_scopes(cache.folder(), &[1]).unwrap().files, 1);
    assert_eq!(present(), [true, false, false]);
    assert_eq!(delete_scope(cache.folder(), 1).unwrap().bytes, FILE_BYTES);
    assert!(scopes(cache.folder()).unwrap().is_empty() && cache.folder().join("1").exists());
}

#[test]
fn the_queue_is_bounded_and_reads_pass_writes() {
    let cache = Cache::new();
    let [stored, large, small] = cache.ids(1, [1, 2, 3]);
    write(&cache.open(), &[stored]);
    let mut state = State::new(cache.settings.clone());
    state.index = folder::scan(cache.folder()).unwrap();
    state.free_bytes = 500 * GIB;
    assert_eq!(state.room(KV_WRITE_QUEUE_BYTES + 1, 0), Room::Free);
    // Zeroed pages that are never touched take no memory.
    assert!(state.push_write(large, vec![0; KV_WRITE_QUEUE_BYTES], 0));
    assert_eq!(state.room(1, 0), Room::Later);
    assert!(!state.push_write(small, vec![0], 0) && state.wants(&small) && !state.wants(&large));
    assert_eq!(state.totals.counters.dropped_queue_full, 1);

    let (reply, results) = sync_channel(1);
    for _ in 0..=KV_QUEUE_JOBS {
        state.push_read(stored, Box::new(|_| true), reply.clone());
    }
    assert_eq!(results.try_recv(), Ok(Err(Miss::Busy)));
    assert!((0..KV_QUEUE_JOBS).all(|_| matches!(state.next_job(), Some(Job::Read(..)))));
    state.finish_write(&large, KV_WRITE_QUEUE_BYTES);
    assert_eq!(state.room(1, 0), Room::Free);
}
