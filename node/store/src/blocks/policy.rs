//! Limits of size and of daily writes.

use pomona_common::limits::KV_BLOCK_BYTES;
use pomona_common::protocol::engine::DiskCacheSettings;

use super::counters::Refusal;

/// The cache takes at most this fraction of the space that would be free without it.
const FREE_DISK_DIVISOR: u64 = 4;
/// Standby copies get this fraction of the daily writes, so that the node still saves its own turns.
const COPY_DIVISOR: u64 = 2;

/// The state of the disk, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Disk {
    pub(super) free: u64,
    pub(super) cached: u64,
    pub(super) written_today: u64,
}

/// Bytes that all blocks may take.
pub fn limit_bytes(max_bytes: u64, used_bytes: u64, free_bytes: u64) -> u64 {
    max_bytes.min(free_bytes.saturating_add(used_bytes) / FREE_DISK_DIVISOR)
}

/// Bytes that copies of other nodes' turns may write in a day. They count against the daily limit too.
pub fn copy_limit_bytes(daily_write_bytes: u64) -> u64 {
    daily_write_bytes / COPY_DIVISOR
}

pub(super) fn capacity(settings: &DiskCacheSettings, disk: Disk) -> u64 {
    limit_bytes(settings.max_bytes, disk.cached, disk.free)
}

/// Checks that a payload of this size may be written, if necessary after evictions.
pub(super) fn admit(settings: &DiskCacheSettings, disk: Disk, bytes: u64) -> Result<(), Refusal> {
    if disk.free < settings.min_free_bytes.saturating_add(bytes) {
        Err(Refusal::LowDisk)
    } else if bytes > capacity(settings, disk).min(KV_BLOCK_BYTES as u64) {
        Err(Refusal::TooLarge)
    } else if disk.written_today.saturating_add(bytes) > settings.daily_write_bytes {
        Err(Refusal::DailyLimit)
    } else {
        Ok(())
    }
}
