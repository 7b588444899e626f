//! The two databases of a replica.

use std::path::Path;
use std::sync::Arc;

use redb::{Builder, Database, DatabaseError};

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
        Self::open_with(folder, |builder, path| builder.create(path))
    }

    /// Opens the databases in `folder`, and fails if one is missing.
    pub(crate) fn open(folder: &Path) -> DbResult<Self> {
        Self::open_with(folder, |builder, path| builder.open(path))
    }

    fn open_with(
        folder: &Path,
        open: impl Fn(&Builder, &Path) -> Result<Database, DatabaseError>,
    ) -> DbResult<Self> {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        let log = Arc::new(open(&builder, &folder.join(LOG_FILE))?);
        let machine = Arc::new(open(&builder, &folder.join(STATE_FILE))?);
        let home = FileIdentity::of(&folder.join(LOG_FILE))?;
        Ok(Self {
            log: LogStore::new(log, Some(home))?,
            machine,
        })
    }
}
