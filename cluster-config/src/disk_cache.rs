//! Bounds of the KV cache on disk.

const MIB: u64 = 1 << 20;
const DAY_S: u64 = 24 * 60 * 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskCacheConfig {
    /// Zero switches the cache off.
    pub max_mib: u64,
    /// Nothing is written while the disk has less free space.
    pub min_free_mib: u64,
    pub daily_write_mib: u64,
    /// Days since its last use after which a block is deleted.
    pub max_age_days: u32,
}

impl Default for DiskCacheConfig {
    fn default() -> Self {
        Self {
            // Five conversations of 100,000 tokens with a 27B model.
            max_mib: 32 * 1024,
            // Leaves room for swap and system updates.
            min_free_mib: 10 * 1024,
            // Limits the SSD's wear to 25 TB a year.
            daily_write_mib: 64 * 1024,
            max_age_days: 7,
        }
    }
}

impl DiskCacheConfig {
    pub fn max_bytes(&self) -> u64 {
        self.max_mib.saturating_mul(MIB)
    }

    pub fn min_free_bytes(&self) -> u64 {
        self.min_free_mib.saturating_mul(MIB)
    }

    pub fn daily_write_bytes(&self) -> u64 {
        self.daily_write_mib.saturating_mul(MIB)
    }

    pub fn max_age_s(&self) -> u64 {
        u64::from(self.max_age_days) * DAY_S
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        [("daily_write_mib", self.daily_write_mib), ("max_age_days", u64::from(self.max_age_days))]
            .into_iter()
            .filter(|(_, value)| *value == 0)
            .map(|(name, _)| {
                format!("disk_cache.{name}: must be at least 1; max_mib = 0 switches the cache off")
            })
    }
}
