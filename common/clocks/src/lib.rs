//! The clocks of this machine, and the moment at which it wakes.
//!
//! `Instant` stands still while a machine sleeps, on macOS (`CLOCK_UPTIME_RAW`) and on Linux
//! (`CLOCK_MONOTONIC`); another clock counts that time (`CLOCK_MONOTONIC` and `CLOCK_BOOTTIME`).
//! The difference of the two is the time slept. A process that is stopped with a signal sees both go
//! on, and has stalled, not slept.
//!
//! The wall clock may be set, and wrongly. Expiry of keys and tokens goes by [`wall_s`], deletions by [`settled_s`].
//!
//! A script can move the clocks of a process, for tests: a file with the seconds that the machine
//! is to have slept, and optionally those by which its wall clock is set ahead.
#![forbid(unsafe_code)]

mod awake;
mod jumps;
mod setback;
mod sleep;
mod ticks;

use std::path::PathBuf;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub use awake::{AwakeGuard, PowerSource, enable_sleep_prevention, keep_awake, stay_awake};
use jumps::JumpWatch;
pub use jumps::{JUMP_HOLD, Jump};
pub use sleep::{SleepWatch, next_wake};
pub use ticks::{early_ticks, next_tick, tick, ticks};

/// Clocks of two machines may differ by this much.
pub const TOLERANCE: Duration = Duration::from_mins(15);
/// Readings no further apart count as one moment.
const MAX_READING_GAP: Duration = Duration::from_millis(50);
/// The file of a script, if there is one.
static SCRIPT: OnceLock<PathBuf> = OnceLock::new();
static BEGAN: OnceLock<Instant> = OnceLock::new();
static JUMPS: Mutex<JumpWatch> = Mutex::new(JumpWatch::new());

/// Both monotonic clocks at one moment; their zeros differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reading {
    /// Time that the machine was awake.
    pub awake: Duration,
    /// The same with the time that it slept.
    pub boot: Duration,
}

/// From now on the clocks of this process follow a script, whose numbers are 0 while they are missing. The first call
/// counts.
pub fn follow_script(file: PathBuf) {
    let _ = SCRIPT.set(file);
}

fn origin() -> Instant {
    *BEGAN.get_or_init(Instant::now)
}

pub fn read() -> Reading {
    let awake = || origin().elapsed();
    let both = || {
        let (before, boot) = (awake(), since_boot() + script().0);
        (before, boot, awake())
    };
    let mut reading = both();
    // A stall between the two would look like sleep: they are read again.
    for _ in 0..3 {
        if reading.2 - reading.0 < MAX_READING_GAP {
            break;
        }
        reading = both();
    }
    Reading { awake: reading.0, boot: reading.1 }
}

/// The wall clock, which may be set.
pub fn wall() -> SystemTime {
    let (slept, ahead_s) = script();
    let (now, step) = (SystemTime::now() + slept, Duration::from_secs(ahead_s.unsigned_abs()));
    if ahead_s < 0 { now - step } else { now + step }
}

/// The wall clock in seconds since 1970.
pub fn wall_s() -> u64 {
    since_1970().as_secs()
}

/// The wall clock in milliseconds since 1970.
pub fn wall_ms() -> u64 {
    since_1970().as_millis() as u64
}

/// The time that deletions go by, in seconds since 1970: the wall clock, once its setting has lasted for
/// [`JUMP_HOLD`]. After a reboot it stays far behind for that long, so nothing is dated with it.
pub fn settled_s() -> u64 {
    with_jumps(|watch| watch.settled_s())
}

/// The wall clock without a recent jump forward, to date what must not lie in the future.
pub fn earliest_s() -> u64 {
    with_jumps(|watch| watch.earliest_s())
}

/// The wall clock without a recent jump backward, to date what is deleted by its age.
pub fn latest_s() -> u64 {
    with_jumps(|watch| watch.latest_s())
}

/// A reading of the clock, to compare with the ends of what is kept for up to `retention`. After the correction of a
/// clock that was set back, the wrong time goes on for that long, since it has dated some of them.
pub fn uncorrected_s(now_s: u64, retention: Duration) -> u64 {
    with_jumps(|watch| watch.uncorrected_s(now_s, retention))
}

/// A jump backward within the last week, also one across a reboot, until it is corrected.
pub fn setback() -> Option<Jump> {
    with_jumps(|watch| watch.setback())
}

/// A recent jump of more than the [`TOLERANCE`].
pub fn jump() -> Option<Jump> {
    with_jumps(|watch| watch.jump()).filter(|jump| jump.by_s.unsigned_abs() > TOLERANCE.as_secs())
}

/// The clock's recent settings as text, for [`resume_jumps`] in the next process.
pub fn record_jumps() -> String {
    with_jumps(|watch| watch.record())
}

pub fn resume_jumps(record: &str) {
    with_jumps(|watch| watch.resume(record));
}

fn with_jumps<T>(then: impl FnOnce(&mut JumpWatch) -> T) -> T {
    let mut watch = JUMPS.lock().unwrap_or_else(PoisonError::into_inner);
    let both = || (read().boot, wall_s(), read().boot);
    let mut reading = both();
    // A stall or sleep between the two would look like a jump.
    if reading.2.abs_diff(reading.0) >= MAX_READING_GAP {
        reading = both();
    }
    watch.look(reading.1, reading.0.as_secs());
    then(&mut watch)
}

fn since_1970() -> Duration {
    wall().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The time slept, and the seconds by which the wall clock is ahead.
fn script() -> (Duration, i64) {
    let text = SCRIPT.get().and_then(|file| std::fs::read_to_string(file).ok());
    let mut words = text.iter().flat_map(|text| text.split_whitespace());
    let slept_s = words.next().and_then(|word| word.parse().ok());
    let ahead_s = words.next().and_then(|word| word.parse().ok());
    (Duration::from_secs(slept_s.unwrap_or(0)), ahead_s.unwrap_or(0))
}

fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = rustix::time::ClockId::Boottime;
    // Goes on while a Mac sleeps, see clock_gettime(3) there.
    #[cfg(not(target_os = "linux"))]
    let clock = rustix::time::ClockId::Monotonic;
    let now = rustix::time::clock_gettime(clock);
    Duration::new(now.tv_sec.try_into().unwrap_or(0), now.tv_nsec.try_into().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripted_sleep_advances_only_sleep_aware_clocks() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("slept");
        follow_script(file.clone());
        let (before, wall_before, settled_before) = (read(), wall_s(), settled_s());
        std::fs::write(&file, "7200\n")?;
        let (after, wall_after) = (read(), wall_s());
        assert!(after.boot - before.boot >= Duration::from_secs(7199));
        assert!(after.awake - before.awake < Duration::from_mins(1));
        assert!((7200..7260).contains(&(wall_after - wall_before)));
        assert!(jump().is_none() && settled_s() >= settled_before + 7200);
        let mut watch = SleepWatch::default();
        assert_eq!(watch.look(before), None);
        assert!(watch.look(after).is_some_and(|slept| slept.as_secs().abs_diff(7200) <= 1));
        Ok(())
    }
}
