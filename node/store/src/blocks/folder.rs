//! The files of the block store. The public functions may run in any process, also while an engine uses the folder.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, DirEntry, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use pomona_common::durable;
use serde::Serialize;

use super::counters::{Counters, Totals};
use super::index::{Entry, Index};
use super::name::{BlockId, weights_tag};
use crate::backups::exclude_from_backups;

const TOTALS_FILE: &str = "counters.json";
const TEMPORARY_EXTENSION: &str = "tmp";
/// An engine may add a block to a folder while that is deleted.
const DELETE_RETRIES: usize = 3;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Usage {
    pub files: u64,
    pub bytes: u64,
}

impl Usage {
    fn add_files(&mut self, files: u64, bytes: u64) {
        self.files += files;
        self.bytes += bytes;
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// The scopes that have blocks.
    pub scopes: BTreeMap<u64, Usage>,
    pub counters: Counters,
    pub written_today_bytes: u64,
    /// The part of them that is standby copies.
    pub copied_today_bytes: u64,
    /// The largest block that found no room today, on the disk or within the daily limit.
    pub refused_today_bytes: u64,
}

impl Summary {
    pub fn total(&self) -> Usage {
        let mut total = Usage::default();
        for usage in self.scopes.values() {
            total.add_files(usage.files, usage.bytes);
        }
        total
    }
}

pub fn summarize(folder: &Path) -> io::Result<Summary> {
    let totals = load_totals(folder);
    let mut summary = Summary {
        scopes: BTreeMap::new(),
        counters: totals.counters,
        written_today_bytes: totals.written_today(now_ms()),
        copied_today_bytes: totals.copied_today(now_ms()),
        refused_today_bytes: totals.refused_today(now_ms()),
    };
    for scope in scopes(folder)? {
        for (_, entry) in blocks(folder, scope)? {
            summary.scopes.entry(scope).or_default().add_files(1, entry.bytes);
        }
    }
    Ok(summary)
}

/// Lists the scopes that have a folder.
pub fn scopes(folder: &Path) -> io::Result<Vec<u64>> {
    let scope = |entry: &DirEntry| {
        let scope = u64::from_str_radix(entry.file_name().to_str()?, 16).ok()?;
        let is_scope = entry.path() == scope_path(folder, scope) && entry.file_type().ok()?.is_dir();
        is_scope.then_some(scope)
    };
    let mut scopes: Vec<u64> = list(folder)?.iter().filter_map(scope).collect();
    scopes.sort_unstable();
    Ok(scopes)
}

/// Deletes all blocks, and returns their size. The counters stay, so that the daily limit holds.
pub fn clear(folder: &Path) -> io::Result<Usage> {
    retain_scopes(folder, &[])
}

/// Deletes the blocks of all other scopes, and returns their size.
pub fn retain_scopes(folder: &Path, keep: &[u64]) -> io::Result<Usage> {
    let mut deleted = Usage::default();
    for scope in scopes(folder)?.into_iter().filter(|scope| !keep.contains(scope)) {
        let usage = delete_scope(folder, scope)?;
        deleted.add_files(usage.files, usage.bytes);
    }
    Ok(deleted)
}

/// Deletes the blocks of one scope, and returns their size.
pub fn delete_scope(folder: &Path, scope: u64) -> io::Result<Usage> {
    let mut deleted = Usage::default();
    for (_, entry) in blocks(folder, scope)? {
        deleted.add_files(1, entry.bytes);
    }
    let attempt = || ignore_missing(fs::remove_dir_all(scope_path(folder, scope)));
    if (0..DELETE_RETRIES).all(|_| attempt().is_err()) {
        attempt()?;
    }
    Ok(deleted)
}

/// Deletes the blocks of all other weights, and returns their size.
pub fn retain_weights(folder: &Path, keep: &[&str]) -> io::Result<Usage> {
    let keep: BTreeSet<u64> = keep.iter().copied().map(weights_tag).collect();
    let mut deleted = Usage::default();
    for scope in scopes(folder)? {
        for (id, entry) in blocks(folder, scope)? {
            if !keep.contains(&id.weights) {
                delete(folder, &id)?;
                deleted.add_files(1, entry.bytes);
            }
        }
    }
    Ok(deleted)
}

/// Deletes the blocks that were not used since `cutoff_s`, in seconds since 1970, and returns their size.
pub fn expire(folder: &Path, cutoff_s: u64) -> io::Result<Usage> {
    let (index, mut deleted) = (scan(folder)?, Usage::default());
    for id in index.unused_since(cutoff_s.saturating_mul(1000)) {
        delete(folder, &id)?;
        deleted.add_files(1, index.get(&id).map_or(0, |entry| entry.bytes));
    }
    Ok(deleted)
}

pub(super) fn now_ms() -> u64 {
    epoch_ms(SystemTime::now())
}

/// The time before which a block has expired.
pub(super) fn cutoff_ms(max_age_s: u64) -> u64 {
    now_ms().saturating_sub(max_age_s.saturating_mul(1000))
}

fn epoch_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

pub(super) fn scope_path(folder: &Path, scope: u64) -> PathBuf {
    folder.join(format!("{scope:016x}"))
}

pub(super) fn block_path(folder: &Path, id: &BlockId) -> PathBuf {
    scope_path(folder, id.scope).join(id.file_name())
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Lists a folder. A missing one is empty.
fn list(folder: &Path) -> io::Result<Vec<DirEntry>> {
    match fs::read_dir(folder) {
        Ok(entries) => entries.collect(),
        Err(error) => ignore_missing(Err(error)).map(|()| Vec::new()),
    }
}

fn parse(scope: u64, entry: &DirEntry) -> Option<BlockId> {
    BlockId::parse(scope, entry.file_name().to_str()?)
}

/// Lists the blocks of a scope without a system call for each.
pub(super) fn block_ids(folder: &Path, scope: u64) -> io::Result<BTreeSet<BlockId>> {
    let entries = list(&scope_path(folder, scope))?;
    Ok(entries.iter().filter_map(|entry| parse(scope, entry)).collect())
}

fn blocks(folder: &Path, scope: u64) -> io::Result<Vec<(BlockId, Entry)>> {
    let block = |entry: &DirEntry| {
        let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        let (bytes, used_ms) = (metadata.len(), epoch_ms(metadata.modified().ok()?));
        Some((parse(scope, entry)?, Entry { bytes, used_ms }))
    };
    let entries = list(&scope_path(folder, scope))?;
    Ok(entries.iter().filter_map(block).collect())
}

pub(super) fn scan(folder: &Path) -> io::Result<Index> {
    let mut index = Index::default();
    for scope in scopes(folder)? {
        for (id, entry) in blocks(folder, scope)? {
            index.insert(id, entry);
        }
    }
    Ok(index)
}

/// Deletes the unfinished blocks of a process that was killed.
pub(super) fn delete_leftovers(folder: &Path) -> io::Result<()> {
    for scope in scopes(folder)? {
        for path in list(&scope_path(folder, scope))?.iter().map(DirEntry::path) {
            if path.extension().is_some_and(|end| end == TEMPORARY_EXTENSION) {
                ignore_missing(fs::remove_file(path))?;
            }
        }
    }
    Ok(())
}

pub(super) fn delete(folder: &Path, id: &BlockId) -> io::Result<()> {
    ignore_missing(fs::remove_file(block_path(folder, id)))
}

/// Records a use in the file, for the next start.
pub(super) fn touch(folder: &Path, id: &BlockId) -> io::Result<()> {
    File::open(block_path(folder, id))?.set_modified(SystemTime::now())
}

/// Free bytes on the folder's disk; 0 if unknown.
pub(super) fn free_bytes(folder: &Path) -> u64 {
    let disk = folder.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    disk.map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
}

fn create_private(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Writes a file under another name and renames it. There is no `fsync`: a block that a power cut damages is a miss.
pub(super) fn replace(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let temporary = path.with_extension(TEMPORARY_EXTENSION);
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let written = options.open(&temporary).and_then(|mut file| write(&mut file));
    let renamed = written.and_then(|()| durable::rename_unsynced(&temporary, path));
    if renamed.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    renamed
}

pub(super) fn write_block(folder: &Path, id: &BlockId, ciphertext: &[u8], trailer: &[u8]) -> io::Result<()> {
    exclude_from_backups(folder)?;
    create_private(&scope_path(folder, id.scope))?;
    replace(&block_path(folder, id), |file| {
        file.write_all(ciphertext)?;
        file.write_all(trailer)
    })
}

/// Missing or damaged totals start at zero.
pub(super) fn load_totals(folder: &Path) -> Totals {
    let bytes = fs::read(folder.join(TOTALS_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

pub(super) fn save_totals(folder: &Path, totals: &Totals) -> io::Result<()> {
    exclude_from_backups(folder)?;
    let bytes = serde_json::to_vec(totals)?;
    replace(&folder.join(TOTALS_FILE), |file| file.write_all(&bytes))
}
