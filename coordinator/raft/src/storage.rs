//! The two databases of a replica.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use pomona_common::durable;
use redb::Database;

use crate::file_identity::FileIdentity;
use crate::log_store::LogStore;
use crate::tables::DbResult;

/// Memory for redb's page cache: the whole state is a few hundred kilobytes.
const CACHE_BYTES: usize = 4 * 1024 * 1024;

pub(crate) const LOG_FILE: &str = "log.redb";
pub(crate) const STATE_FILE: &str = "state.redb";

#[derive(Clone)]
pub(crate) struct Storage {
    pub(crate) log: LogStore,
    pub(crate) machine: Arc<Database>,
}

impl Storage {
    /// Opens the databases in `folder`, and creates missing ones.
    pub(crate) fn create(folder: &Path) -> DbResult<Self> {
        // Keeps a second process from replacing what this one has just opened. Some file systems have no locks.
        let lock = File::open(folder)?;
        let _ = lock.lock();
        for name in [LOG_FILE, STATE_FILE] {
            create_if_missing(&folder.join(name))?;
        }
        Self::open(folder)
    }

    /// Opens the databases in `folder`, and fails if one is missing.
    pub(crate) fn open(folder: &Path) -> DbResult<Self> {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        let log = Arc::new(builder.open(folder.join(LOG_FILE))?);
        let machine = Arc::new(builder.open(folder.join(STATE_FILE))?);
        let home = FileIdentity::of(&folder.join(LOG_FILE))?;
        Ok(Self { log: LogStore::new(log, Some(home))?, machine })
    }
}

/// Creates it under another name: redb refuses a file whose creation was interrupted.
fn create_if_missing(path: &Path) -> DbResult<()> {
    match fs::metadata(path) {
        Ok(meta) if meta.len() > 0 => return Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    let partial = path.with_extension("partial");
    File::create(&partial)?;
    drop(Database::create(&partial)?);
    Ok(durable::publish(&partial, path)?)
}
