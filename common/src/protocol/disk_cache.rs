//! Settings of the KV cache on disk, as a node gives them to its engine.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskCacheSettings {
    /// Created at the first write.
    pub folder: String,
    /// Root of all names and encryption keys. It is stored outside `folder`.
    pub secret: [u8; 32],
    pub max_bytes: u64,
    /// Nothing is written while the disk has less free space.
    pub min_free_bytes: u64,
    /// Time since a block's last use after which it is deleted.
    pub max_age_s: u64,
    pub daily_write_bytes: u64,
    /// The only [cache salts](crate::Request::cache_salt) whose KV may be read or written.
    pub scopes: BTreeSet<u64>,
}

impl fmt::Debug for DiskCacheSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskCacheSettings")
            .field("folder", &self.folder)
            .field("max_bytes", &self.max_bytes)
            .field("scopes", &self.scopes.len())
            .finish_non_exhaustive()
    }
}
