//! The node's part of the KV cache on disk: its folder and secret, its status, and deletion. The engine reads and
//! writes the blocks. All functions here work with or without a running node.

mod keeper;

use std::path::{Path, PathBuf};
use std::{fs, io};

use pomona_cluster_config::{Config, EngineKind};
use pomona_common::state_folder::node_entry;
use pomona_common::{MachineRole, ModelRecord};
use pomona_node_decide::disk_cache::CacheHost;
pub use pomona_node_decide::disk_cache::DiskCacheOff;
use pomona_store::blocks;
pub use pomona_store::blocks::{Counters, Usage};

use crate::cluster::keys;
use crate::{files, store};
pub(crate) use keeper::Keeper;

/// In the node's folder.
const BLOCKS: &str = node_entry::KV_CACHE;
/// Outside the blocks' folder, so that a copy of that folder is unreadable.
const SECRET: &str = "kv-cache.key";

#[derive(Debug, Clone)]
pub struct Status {
    pub off: Option<DiskCacheOff>,
    pub folder: PathBuf,
    pub usage: Usage,
    /// The configured size, or less on a small disk.
    pub limit_bytes: u64,
    pub free_disk_bytes: Option<u64>,
    pub written_today_bytes: u64,
    /// The part of them that is standby copies of other machines' turns, and its limit.
    pub copied_today_bytes: u64,
    pub daily_copy_bytes: u64,
    /// The largest block that found no room today, on the disk or within the daily limit.
    pub refused_today_bytes: u64,
    pub counters: Counters,
}

/// Reads the state of this machine's cache.
///
/// # Errors
/// The state folder cannot be read.
pub fn status(config: &Config) -> io::Result<Status> {
    let state = config.state_folder();
    let node = state.node();
    let is_in_cluster = state.has_joined() || state.has_coordinator();
    let folder = node.join(BLOCKS);
    let summary = blocks::summarize(&folder)?;
    let (usage, max_bytes) = (summary.total(), config.disk_cache.max_bytes());
    let free_disk_bytes = pomona_probe::disk_free(&folder);
    Ok(Status {
        off: host(config, is_in_cluster, keys::saved_role(&node)?).off(),
        folder,
        usage,
        limit_bytes: free_disk_bytes
            .map_or(max_bytes, |free| blocks::limit_bytes(max_bytes, usage.bytes, free)),
        free_disk_bytes,
        written_today_bytes: summary.written_today_bytes,
        copied_today_bytes: summary.copied_today_bytes,
        daily_copy_bytes: blocks::copy_limit_bytes(config.disk_cache.daily_write_bytes()),
        refused_today_bytes: summary.refused_today_bytes,
        counters: summary.counters,
    })
}

/// Deletes all blocks, and returns their size.
///
/// # Errors
/// A file cannot be deleted.
pub fn clear(config: &Config) -> io::Result<Usage> {
    blocks::clear(&config.state_folder().node().join(BLOCKS))
}

/// Deletes the blocks of models that are no longer in the store.
///
/// # Errors
/// A file cannot be deleted.
pub fn delete_removed_models(config: &Config) -> io::Result<()> {
    let state = config.state_folder();
    let folder = state.node().join(BLOCKS);
    if !folder.exists() {
        return Ok(());
    }
    retain_models(&folder, &store::scan(&state.models()))
}

/// Deletes the secret and all blocks of a node that is stopped, or whose cache is off.
pub(crate) fn erase(node_folder: &Path) -> io::Result<()> {
    // First, so that blocks that cannot be deleted are unreadable.
    files::remove(&node_folder.join(SECRET))?;
    files::remove(&node_folder.join(BLOCKS))
}

fn retain_models(folder: &Path, models: &[ModelRecord]) -> io::Result<()> {
    let weights: Vec<_> = models.iter().map(|model| model.digests.weights.as_str()).collect();
    blocks::retain_weights(folder, &weights).map(drop)
}

fn host(config: &Config, is_in_cluster: bool, role: Option<MachineRole>) -> CacheHost {
    CacheHost {
        is_configured: config.disk_cache.max_mib > 0,
        has_engine: config.engine == EngineKind::Mlx,
        is_in_cluster,
        role,
    }
}

/// Reads the secret. If it is missing or damaged, draws a new one and deletes the blocks of the old one.
fn open_secret(node_folder: &Path) -> io::Result<[u8; 32]> {
    let path = node_folder.join(SECRET);
    let stored = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    if let Ok(secret) = serde_json::from_slice(&stored) {
        return Ok(secret);
    }
    blocks::clear(&node_folder.join(BLOCKS))?;
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(|error| io::Error::other(error.to_string()))?;
    files::write_json(&path, &secret)?;
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_secret_is_private_and_lasts_until_it_is_damaged_or_erased() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let (node, path) = (folder.path(), folder.path().join(SECRET));
        let first = open_secret(node)?;
        assert_eq!(open_secret(node)?, first);
        assert_eq!(fs::metadata(&path)?.permissions().mode() & 0o777, 0o600);

        fs::write(&path, "[1,2")?;
        let second = open_secret(node)?;
        assert_ne!(second, first);

        fs::create_dir_all(node.join(BLOCKS))?;
        erase(node)?;
        assert_eq!(fs::read_dir(node)?.count(), 0);
        assert_ne!(open_secret(node)?, second);
        Ok(())
    }
}
