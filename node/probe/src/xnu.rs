//! Memory as XNU accounts for it (`doc/vm/memorystatus_notify.md` in xnu-11417), in the units of a report.
//!
//! XNU warns when the compressor holds more than half of the memory that is not wired. Wired memory alone, such as a
//! large model's, is no pressure. `kern.memorystatus_level` and sysinfo's available memory mean something else: all
//! pages that are neither wired nor compressed, also those that programs use.

use pomona_common::machine::conditions::{PRESSURE_HYSTERESIS, PRESSURE_MAX};
use pomona_common::unit::{Bytes, Percent};

/// Highest pressure at the normal level. It ends a shortage, because XNU's levels have their own hysteresis.
const NORMAL_MAX_PERCENT: f32 = PRESSURE_MAX - PRESSURE_HYSTERESIS;
const WARNING_PERCENT: f32 = PRESSURE_MAX.midpoint(CRITICAL_PERCENT);
const CRITICAL_PERCENT: f32 = 100.0;
/// The compressor's share of unwired memory above which XNU warns.
const WARNING_COMPRESSOR_SHARE: f32 = 0.5;

/// Page counts of `vm_statistics64`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Pages {
    pub(crate) page_bytes: u64,
    /// Includes the speculative pages.
    pub(crate) free: u64,
    pub(crate) speculative: u64,
    pub(crate) active: u64,
    pub(crate) inactive: u64,
    /// Includes the speculative pages too.
    pub(crate) file_backed: u64,
    pub(crate) purgeable: u64,
    /// Physical pages that the compressor occupies.
    pub(crate) compressor: u64,
    /// Written to swap since the system started.
    pub(crate) swapouts: u64,
}

impl Pages {
    /// Memory that XNU can hand out without compressing or swapping: free, file-backed and purgeable pages.
    pub(crate) fn available(&self) -> Bytes {
        self.bytes(self.free.saturating_sub(self.speculative) + self.file_backed + self.purgeable)
    }

    pub(crate) fn compressed(&self) -> Bytes {
        self.bytes(self.compressor)
    }

    pub(crate) fn swapped_out(&self) -> Bytes {
        self.bytes(self.swapouts)
    }

    fn bytes(&self, pages: u64) -> Bytes {
        Bytes(pages.saturating_mul(self.page_bytes))
    }

    fn compressor_share(&self) -> f32 {
        let unwired = self.active + self.inactive + self.free + self.compressor;
        self.compressor as f32 / unwired.max(1) as f32
    }
}

/// Pressure at a value of `kern.memorystatus_vm_pressure_level`, which is one of libdispatch's flags: 1 normal,
/// 2 warning, 4 critical. The level decides; at the normal one, the pages show how near a warning is.
pub(crate) fn pressure(level: u32, pages: Option<Pages>) -> Option<Percent> {
    let percent = match level {
        1 => NORMAL_MAX_PERCENT * (pages?.compressor_share() / WARNING_COMPRESSOR_SHARE).min(1.0),
        2 => WARNING_PERCENT,
        4 => CRITICAL_PERCENT,
        _ => return None,
    };
    Some(Percent(percent))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGES_PER_GIB: u64 = 1 << 16;

    /// Unwired memory in GiB, with pages of 16 KiB; the rest of the machine is wired.
    fn gib(anonymous: u64, file_backed: u64, free: u64, compressor: u64) -> Pages {
        let pageable = (anonymous + file_backed) * PAGES_PER_GIB;
        Pages {
            page_bytes: 1 << 14,
            free: free * PAGES_PER_GIB,
            active: pageable / 2,
            inactive: pageable / 2,
            file_backed: file_backed * PAGES_PER_GIB,
            compressor: compressor * PAGES_PER_GIB,
            ..Pages::default()
        }
    }

    #[test]
    fn a_large_wired_model_with_a_full_kv_cache_is_no_pressure() {
        // 54 of 64 GiB are wired; with the compressor, 87 % are not pageable.
        let percent = pressure(1, Some(gib(5, 2, 1, 2))).map(Percent::get);
        assert!(percent.is_some_and(|percent| (percent - 28.0).abs() < 0.01), "{percent:?}");
    }

    #[test]
    fn kernel_pressure_level_overrides_page_counts() {
        for compressor in [0, 4, 8, 60] {
            let at = |level| pressure(level, Some(gib(5, 2, 1, compressor))).map(Percent::get);
            assert!(at(1).is_some_and(|percent| percent <= PRESSURE_MAX - PRESSURE_HYSTERESIS));
            assert!(at(2).is_some_and(|percent| percent > PRESSURE_MAX));
            assert!(at(4).is_some_and(|percent| percent <= 100.0) && at(4) > at(2));
        }
        assert!(pressure(2, None).is_some_and(|percent| percent.get() > PRESSURE_MAX));
    }

    #[test]
    fn an_unknown_level_is_unavailable() {
        for level in [0, 3, 8] {
            assert!(pressure(level, Some(gib(5, 2, 1, 2))).is_none(), "{level}");
        }
        assert!(pressure(1, None).is_none());
    }

    #[test]
    fn memory_of_other_programs_is_not_available() {
        let full_laptop = gib(22, 2, 1, 3);
        assert_eq!(full_laptop.available(), Bytes(3 << 30));
        let with_purgeable = Pages { purgeable: PAGES_PER_GIB, ..full_laptop };
        assert_eq!(with_purgeable.available(), Bytes(4 << 30));
        let read_ahead = Pages { speculative: PAGES_PER_GIB, ..full_laptop };
        assert_eq!(read_ahead.available(), Bytes(2 << 30), "counted once");
    }

    #[test]
    fn the_compressor_and_swap_count_in_pages() {
        let pages = Pages { swapouts: 3, ..gib(1, 1, 1, 2) };
        assert_eq!(pages.compressed(), Bytes(2 << 30));
        assert_eq!(pages.swapped_out(), Bytes(3 << 14));
    }
}
