//! The GPU's latest failure since the node's start, in a file for `pomona doctor`.

use std::path::Path;
use std::{fs, io};

use pomona_common::machine::device_failure::{DeviceFailure, DeviceFault, is_out_of_memory};
use pomona_common::machine::launch_limits::LaunchLimits;
use serde::{Deserialize, Serialize};

use crate::files;

/// In the node's folder.
const FILE: &str = "gpu-failure.json";
/// A failure within so many seconds of the last one repeats it. A retry may first need a long prefill.
const REPEATS_WITHIN_S: u64 = 3600;
/// Seconds for which a failure is shown that has left no limits.
const SHOWN_FOR_S: u64 = 24 * 3600;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRecord {
    pub fault: DeviceFault,
    pub message: String,
    /// Seconds since 1970.
    pub at_s: u64,
    /// Engines in a row that this fault has ended.
    pub engines: u32,
    /// The limits that all failures so far have led to.
    pub limits: LaunchLimits,
}

impl DeviceRecord {
    /// The record after one more failure.
    pub(crate) fn after(before: Option<Self>, failure: &DeviceFailure, now_s: u64) -> Self {
        let repeated = before.as_ref().filter(|before| {
            before.fault == failure.fault && now_s.saturating_sub(before.at_s) <= REPEATS_WITHIN_S
        });
        let engines = repeated.map_or(1, |before| before.engines.saturating_add(1));

        let mut limits = before.map_or_default(|before| before.limits);
        if let Some(launch) = failure.long_launch() {
            limits.tighten(launch);
        }
        Self { fault: failure.fault, message: failure.message.clone(), at_s: now_s, engines, limits }
    }

    /// What has happened, as a clause.
    pub fn summary(&self) -> &'static str {
        if is_out_of_memory(&self.message) { "the GPU ran out of memory" } else { self.fault.summary() }
    }

    /// Reads the record in a node's folder; `None` if it is missing, damaged or no longer of interest.
    pub fn read(folder: &Path, now_s: u64) -> Option<Self> {
        let record: Self = serde_json::from_slice(&fs::read(folder.join(FILE)).ok()?).ok()?;
        let is_recent = now_s.saturating_sub(record.at_s) <= SHOWN_FOR_S;
        (is_recent || record.limits.first_keys().is_some()).then_some(record)
    }

    pub(crate) fn write(&self, folder: &Path) -> io::Result<()> {
        files::write_json_unsynced(&folder.join(FILE), self)
    }

    pub(crate) fn remove(folder: &Path) -> io::Result<()> {
        files::remove(&folder.join(FILE))
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::launch_limits::Launch;

    use super::*;

    fn failure(fault: DeviceFault) -> DeviceFailure {
        let launch = Some(Launch { sequence: 1, queries: 128, keys: 64_000 });
        DeviceFailure { fault, message: "m".into(), launch }
    }

    #[test]
    fn only_the_same_fault_soon_after_counts_as_a_repeat_and_limits_stay() {
        let first = DeviceRecord::after(None, &failure(DeviceFault::Watchdog), 0);
        let next = |fault, now_s| DeviceRecord::after(Some(first.clone()), &failure(fault), now_s);

        assert_eq!(next(DeviceFault::Watchdog, REPEATS_WITHIN_S).engines, 2);
        assert_eq!(next(DeviceFault::Watchdog, REPEATS_WITHIN_S + 1).engines, 1);
        let other = next(DeviceFault::LostCompiler, 1);
        assert_eq!((other.engines, other.limits.max_queries(64_000)), (1, Some(32)));
    }

    #[test]
    fn an_old_record_is_read_only_if_it_has_limits() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        for (fault, stays) in [(DeviceFault::Watchdog, true), (DeviceFault::LostCompiler, false)] {
            let record = DeviceRecord::after(None, &failure(fault), 0);
            record.write(folder.path())?;
            assert_eq!(DeviceRecord::read(folder.path(), SHOWN_FOR_S), Some(record));
            assert_eq!(DeviceRecord::read(folder.path(), SHOWN_FOR_S + 1).is_some(), stays);
        }

        DeviceRecord::remove(folder.path())?;
        assert_eq!(DeviceRecord::read(folder.path(), 0), None);
        Ok(())
    }
}
