//! Reads rows of a table from its files. A token needs dozens of scattered reads, so many threads wait for the disk at
//! once, and a prompt's next rows are read while the device computes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use parking_lot::Mutex;
use rayon::prelude::{IntoParallelRefIterator, ParallelIterator};
use rayon::{ThreadPool, ThreadPoolBuilder};

use super::NgramTable;

/// Reads that an SSD has to be given at once to reach its rate.
const THREADS: usize = 16;
/// Rows in each half of the cache: those of two of the longest chunks, in about 10 MB.
const CACHED_ROWS: usize = 1 << 16;
/// Further requests to read ahead are dropped while so many are unfinished.
const MAX_READS_AHEAD: usize = 4;

/// The threads for steps, and those that read ahead. With one pool, a keystroke would wait for a job's next chunk.
static POOLS: LazyLock<Result<[ThreadPool; 2], String>> = LazyLock::new(|| {
    let pool = || {
        let builder =
            ThreadPoolBuilder::new().num_threads(THREADS).thread_name(|_| "ngram-reader".to_owned());
        builder.build().map_err(|error| error.to_string())
    };
    Ok([pool()?, pool()?])
});

type Rows = BTreeMap<u64, Box<[u8]>>;

/// Keeps the table's files open, so that it reads the same bytes after they were renamed, replaced or deleted.
#[derive(Debug, Clone)]
pub struct NgramReader(Arc<OpenTable>);

#[derive(Debug)]
struct OpenTable {
    table: NgramTable,
    files: BTreeMap<PathBuf, OpenFile>,
    /// Rows that were read ahead. The newer half replaces the older one when it is full.
    cache: Mutex<[Rows; 2]>,
    reads_ahead: AtomicUsize,
    /// Rows that callers had to wait for.
    awaited_rows: AtomicU64,
}

#[derive(Debug)]
struct OpenFile {
    file: File,
    modified: SystemTime,
}

impl NgramReader {
    /// # Errors
    /// A file cannot be opened.
    pub fn open(table: &NgramTable) -> io::Result<Self> {
        let paths: BTreeSet<_> =
            table.shards.iter().flat_map(|shard| &shard.places).map(|(path, _)| path).collect();
        let open = |path: &PathBuf| {
            let file = File::open(path)?;
            Ok((path.clone(), OpenFile { modified: file.metadata()?.modified()?, file }))
        };
        Ok(Self(Arc::new(OpenTable {
            files: paths.into_iter().map(open).collect::<io::Result<_>>()?,
            table: table.clone(),
            cache: Mutex::default(),
            reads_ahead: AtomicUsize::new(0),
            awaited_rows: AtomicU64::new(0),
        })))
    }

    pub fn table(&self) -> &NgramTable {
        &self.0.table
    }

    /// The bytes of these rows, apart for each of the table's [parts](NgramTable::parts).
    ///
    /// # Errors
    /// A read fails, or another program has written into a file.
    pub fn read(&self, rows: &[u64]) -> io::Result<Vec<Vec<u8>>> {
        let [pool, _] = POOLS.as_ref().map_err(|error| io::Error::other(error.clone()))?;
        let (mut found, missing) = self.0.look_up(rows);
        self.0.awaited_rows.fetch_add(missing.len() as u64, Ordering::Relaxed);
        found.extend(pool.install(|| self.0.read_rows(&missing))?);
        self.0.check_unchanged()?;

        let mut start = 0;
        let columns = self.0.table.parts.iter().map(|part| {
            let bytes = start..start + part.bytes as usize;
            start = bytes.end;
            rows.iter().map(|row| &found[row][bytes.clone()]).collect::<Vec<_>>().concat()
        });
        Ok(columns.collect())
    }

    /// Starts to read rows that a later [`Self::read`] will ask for. That call meets any error again.
    pub fn read_ahead(&self, rows: Vec<u64>) {
        let Ok([_, pool]) = POOLS.as_ref() else { return };
        if self.0.reads_ahead.load(Ordering::Relaxed) >= MAX_READS_AHEAD {
            return;
        }

        self.0.reads_ahead.fetch_add(1, Ordering::Relaxed);
        let open = self.0.clone();
        pool.spawn(move || {
            let (_, missing) = open.look_up(&rows);
            open.keep(open.read_rows(&missing).unwrap_or_default());
            open.reads_ahead.fetch_sub(1, Ordering::Release);
        });
    }

    pub fn is_reading_ahead(&self) -> bool {
        self.0.reads_ahead.load(Ordering::Acquire) > 0
    }

    /// Rows that [`Self::read`] has fetched from the files itself.
    pub fn awaited_rows(&self) -> u64 {
        self.0.awaited_rows.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
impl NgramReader {
    pub(super) fn cached_rows(&self) -> usize {
        self.0.cache.lock().iter().map(Rows::len).sum()
    }
}

impl OpenTable {
    /// Divides the distinct rows into those of the cache and the missing ones.
    fn look_up(&self, rows: &[u64]) -> (Rows, Vec<u64>) {
        let (mut found, mut missing) = (Rows::new(), Vec::new());
        let distinct: BTreeSet<_> = rows.iter().copied().collect();
        let cache = self.cache.lock();
        for row in distinct {
            match cache.iter().find_map(|half| half.get(&row)) {
                Some(bytes) => drop(found.insert(row, bytes.clone())),
                None => missing.push(row),
            }
        }
        (found, missing)
    }

    fn keep(&self, mut rows: Rows) {
        let [newer, older] = &mut *self.cache.lock();
        if newer.len() + rows.len() > CACHED_ROWS {
            *older = std::mem::take(newer);
        }
        newer.append(&mut rows);
    }

    fn read_rows(&self, rows: &[u64]) -> io::Result<Rows> {
        rows.par_iter().map(|row| Ok((*row, self.read_row(*row)?))).collect()
    }

    fn read_row(&self, row: u64) -> io::Result<Box<[u8]>> {
        let NgramTable { shards, parts, .. } = &self.table;
        let shard = &shards[shards.partition_point(|shard| shard.first_row <= row) - 1];
        let mut bytes = vec![0; self.table.row_bytes() as usize].into_boxed_slice();

        let mut rest = &mut bytes[..];
        for ((path, offset), part) in shard.places.iter().zip(parts) {
            let target;
            (target, rest) = rest.split_at_mut(part.bytes as usize);
            let at = offset + (row - shard.first_row) * part.bytes;
            self.files[path].file.read_exact_at(target, at).map_err(|error| in_file(path, &error))?;
        }
        Ok(bytes)
    }

    /// An open descriptor does not keep other programs from writing.
    fn check_unchanged(&self) -> io::Result<()> {
        for (path, open) in &self.files {
            if open.file.metadata()?.modified()? != open.modified {
                return Err(in_file(path, &io::Error::other("another program has changed it")));
            }
        }
        Ok(())
    }
}

fn in_file(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.file_name().unwrap_or_default().display()))
}
