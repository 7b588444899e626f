//! Noticing that the wall clock was set, so that nothing irreversible follows from a wrong reading.
//!
//! The wall clock minus the time since boot is the moment of the boot. Only setting the clock changes it: sleep
//! advances both. Each former value counts for [`JUMP_HOLD`] after the clock left it.

use std::time::Duration;

use crate::setback::Setbacks;

/// Time for which a new setting of the clock has to last before deletions go by it. With the slowest sweep, they
/// wait for less than 15 minutes.
pub const JUMP_HOLD: Duration = Duration::from_mins(13);
/// Smaller steps are the ordinary corrections of a time server.
const MAX_DRIFT_S: u64 = 60;
/// Both clocks are read in whole seconds.
const MAX_JITTER_S: u64 = 2;
/// Former settings that are kept, the oldest first.
const MAX_FORMER: usize = 16;

/// A setting of the clock that is too new to be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Jump {
    /// Negative if the clock was set back.
    pub by_s: i64,
    /// Time until it is trusted.
    pub left_s: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Former {
    booted_s: i64,
    /// In seconds since boot.
    until_s: u64,
    /// False if the change happened while no process looked, where a reboot explains it as well.
    is_seen: bool,
}

/// Follows the settings of the wall clock by comparing readings; reads no clock itself.
#[derive(Debug)]
pub(crate) struct JumpWatch {
    /// The last readings: seconds since 1970, and since boot.
    last: Option<(u64, u64)>,
    former: Vec<Former>,
    /// The current setting without its jitter, so that the record rarely changes.
    recorded_s: Option<i64>,
    setbacks: Setbacks,
}

impl JumpWatch {
    pub(crate) const fn new() -> Self {
        Self { last: None, former: Vec::new(), recorded_s: None, setbacks: Setbacks::new() }
    }

    pub(crate) fn look(&mut self, wall_s: u64, boot_s: u64) {
        let before = self.booted_s();
        self.last = Some((wall_s, boot_s));
        let booted_s = wall_s as i64 - boot_s as i64;
        if self.recorded_s.is_none_or(|recorded_s| recorded_s.abs_diff(booted_s) > MAX_JITTER_S) {
            self.recorded_s = Some(booted_s);
        }
        self.former.retain(|former| boot_s < former.until_s);
        if let Some(before) = before {
            self.leave(before, true);
        }
        self.setbacks.look(self.settled_s(), boot_s);
    }

    /// Records that the clock has left this setting, if it has.
    fn leave(&mut self, booted_s: i64, is_seen: bool) {
        let (Some(now), Some((wall_s, boot_s))) = (self.booted_s(), self.last) else {
            return;
        };
        let is_current = |booted_s: i64| booted_s.abs_diff(now) <= MAX_DRIFT_S;
        if let Some(index) = self.former.iter().position(|former| is_current(former.booted_s)) {
            // The clock is back, so what lay between was wrong.
            if self.former[index].is_seen {
                self.setbacks.undo(wall_s.saturating_add(MAX_DRIFT_S));
            }
            self.former.truncate(index);
        } else if !is_current(booted_s) && self.former.len() < MAX_FORMER {
            // No reboot explains a boot that is earlier than the last one.
            if booted_s.saturating_sub(now) > crate::TOLERANCE.as_secs() as i64 {
                let from_s = boot_s.saturating_add_signed(booted_s);
                self.setbacks.note((from_s, wall_s), boot_s, self.former.is_empty());
            }
            self.former.push(Former { booted_s, until_s: boot_s + JUMP_HOLD.as_secs(), is_seen });
        }
    }

    fn booted_s(&self) -> Option<i64> {
        let (wall_s, boot_s) = self.last?;
        Some(wall_s as i64 - boot_s as i64)
    }

    /// The time at the last look by the clock's setting, and by each former one that `counts`.
    fn times(&self, counts: fn(&Former) -> bool) -> impl Iterator<Item = u64> {
        let (wall_s, boot_s) = self.last.unwrap_or_default();
        let former = self.former.iter().filter(move |former| counts(former));
        let former = former.map(move |former| boot_s.saturating_add_signed(former.booted_s));
        former.chain([wall_s])
    }

    pub(crate) fn settled_s(&self) -> u64 {
        self.times(|_| true).min().unwrap_or_default()
    }

    pub(crate) fn earliest_s(&self) -> u64 {
        self.times(|former| former.is_seen).min().unwrap_or_default()
    }

    pub(crate) fn latest_s(&self) -> u64 {
        self.times(|former| former.is_seen).max().unwrap_or_default()
    }

    pub(crate) fn uncorrected_s(&self, now_s: u64, retention: Duration) -> u64 {
        let (_, boot_s) = self.last.unwrap_or_default();
        self.setbacks.uncorrected_s(now_s, boot_s, retention.as_secs())
    }

    pub(crate) fn setback(&self) -> Option<Jump> {
        let (by_s, age_s) = self.setbacks.recent(self.last?.0)?;
        Some(Jump { by_s, left_s: JUMP_HOLD.as_secs().saturating_sub(age_s) })
    }

    pub(crate) fn jump(&self) -> Option<Jump> {
        let (_, boot_s) = self.last?;
        let mut seen = self.former.iter().filter(|former| former.is_seen);
        let first = seen.next()?;
        Some(Jump {
            by_s: self.booted_s()?.saturating_sub(first.booted_s),
            left_s: seen.next_back().unwrap_or(first).until_s.saturating_sub(boot_s),
        })
    }

    /// What the next process needs: a line for each former setting, then the current one, then the setbacks.
    pub(crate) fn record(&self) -> String {
        let line = |former: &Former| format!("{} {}\n", former.booted_s, former.until_s);
        let mut text: String = self.former.iter().map(line).collect();
        text.extend(self.recorded_s.map(|booted_s| format!("{booted_s}\n")));
        text + &self.setbacks.record()
    }

    /// Takes over an earlier process's record, after the first look. Damaged lines are skipped.
    pub(crate) fn resume(&mut self, record: &str) {
        let (_, boot_s) = self.last.unwrap_or_default();
        let settings: Vec<_> = record.lines().filter(|line| self.setbacks.resume(line).is_none()).collect();

        for line in settings.into_iter().take(MAX_FORMER + 1) {
            let mut words = line.split(' ');
            match (words.next().map(str::parse), words.next().map(str::parse::<u64>)) {
                (Some(Ok(booted_s)), None) => self.leave(booted_s, false),
                (Some(Ok(booted_s)), Some(Ok(until_s))) if boot_s < until_s => self.former.push(Former {
                    booted_s,
                    // After a reboot it is from another count.
                    until_s: until_s.min(boot_s + JUMP_HOLD.as_secs()),
                    is_seen: false,
                }),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOTED_S: u64 = 1_800_000_000;
    const DAY_S: i64 = 86_400;
    const HOLD_S: u64 = JUMP_HOLD.as_secs();
    const RETENTION: Duration = Duration::from_hours(720);

    /// Looks at `boot_s` with a clock that is `ahead_s` ahead, and returns how far deletions are ahead.
    fn look(watch: &mut JumpWatch, boot_s: u64, ahead_s: i64) -> i64 {
        watch.look((BOOTED_S + boot_s).saturating_add_signed(ahead_s), boot_s);
        watch.settled_s() as i64 - (BOOTED_S + boot_s) as i64
    }

    fn started(boot_s: u64, ahead_s: i64, record: &str) -> JumpWatch {
        let mut watch = JumpWatch::new();
        look(&mut watch, boot_s, ahead_s);
        watch.resume(record);
        watch
    }

    #[test]
    fn brief_jump_in_either_direction_leaves_no_trace() {
        for ahead_s in [3 * DAY_S, 365 * DAY_S, -40 * DAY_S, 120] {
            let mut watch = started(10, 0, "");
            assert_eq!(look(&mut watch, 11, ahead_s), ahead_s.min(0));
            assert_eq!(watch.jump().map(|jump| jump.by_s), Some(ahead_s));
            assert!(watch.earliest_s() <= BOOTED_S + 11 && BOOTED_S + 11 <= watch.latest_s());
            assert_eq!((look(&mut watch, 14, 0), watch.jump()), (0, None));
            assert_eq!(look(&mut watch, 15, ahead_s), ahead_s.min(0), "a second jump");
        }
    }

    #[test]
    fn each_setting_is_trusted_once_it_has_lasted() {
        let mut watch = started(0, 0, "");
        look(&mut watch, 1, DAY_S);
        assert_eq!(look(&mut watch, HOLD_S, 9 * DAY_S), 0);
        assert_eq!(watch.jump().map(|jump| jump.left_s), Some(HOLD_S));
        assert_eq!(look(&mut watch, HOLD_S + 1, 9 * DAY_S), DAY_S);
        assert_eq!(look(&mut watch, 2 * HOLD_S, 9 * DAY_S), 9 * DAY_S);
        assert_eq!(watch.jump(), None);
    }

    #[test]
    fn sleep_and_small_corrections_are_no_jumps() {
        let mut watch = started(0, 0, "");
        for (boot_s, ahead_s) in [(300_000, 0), (300_001, 45), (300_002, 90), (300_003, 50)] {
            assert_eq!((look(&mut watch, boot_s, ahead_s), watch.jump()), (ahead_s, None));
        }
    }

    #[test]
    fn restart_neither_ends_nor_prolongs_the_hold() {
        let mut watch = started(100, DAY_S, &started(0, 0, "").record());
        assert_eq!((look(&mut watch, 101, DAY_S), watch.jump()), (0, None));
        assert_eq!(watch.earliest_s(), watch.latest_s(), "it may have been a reboot");
        let mut again = started(700, DAY_S, &watch.record());
        assert_eq!(look(&mut again, 99 + HOLD_S, DAY_S), 0);
        assert_eq!(look(&mut again, 100 + HOLD_S, DAY_S), DAY_S);
        let corrected = started(700, 0, &watch.record());
        assert_eq!(corrected.record(), started(0, 0, "").record());
    }

    /// How far the time is ahead that jobs are deleted by, at the last look.
    fn pruning_ahead_s(watch: &JumpWatch) -> i64 {
        let (_, boot_s) = watch.last.unwrap();
        watch.uncorrected_s(watch.settled_s(), RETENTION) as i64 - (BOOTED_S + boot_s) as i64
    }

    #[test]
    fn a_boot_before_the_last_one_is_a_setback_and_a_later_one_is_not() {
        let record = started(0, 0, "").record();

        let past = started(30, -9000 * DAY_S, &record);
        let restarted = started(60, -9000 * DAY_S, &past.record());
        for (watch, left_s) in [(past, HOLD_S), (restarted, HOLD_S - 30)] {
            assert_eq!(watch.setback(), Some(Jump { by_s: -9000 * DAY_S, left_s }));
            assert_eq!(watch.earliest_s(), watch.latest_s(), "the last boot may have been the wrong one");
        }
        for ahead_s in [-14 * 60, 400 * DAY_S] {
            let watch = started(30, ahead_s, &record);
            assert_eq!((watch.jump(), watch.setback()), (None, None));
        }
    }

    #[test]
    fn what_a_clock_in_the_past_has_dated_gets_its_whole_retention() {
        for (behind_s, restarts) in [(9000 * DAY_S, false), (9000 * DAY_S, true), (40 * DAY_S, true)] {
            let mut watch = started(30, -behind_s, &started(0, 0, "").record());
            look(&mut watch, 7200, -behind_s);
            assert_eq!(watch.setback(), Some(Jump { by_s: -behind_s, left_s: 0 }));

            // A reboot also moves the setting, by the time since the last one.
            if restarts {
                watch = started(7201, 500, &watch.record());
            }
            look(&mut watch, 7201, 500);
            let wall_s = BOOTED_S + 7701;
            assert_eq!(watch.uncorrected_s(wall_s, RETENTION), wall_s - 500 - behind_s as u64);
            assert_eq!(watch.setback(), None);

            let trusted_s = 7201 + HOLD_S;
            look(&mut watch, trusted_s, 500);
            let mut watch = started(trusted_s + RETENTION.as_secs() - 1, 500, &watch.record());
            assert_eq!(pruning_ahead_s(&watch), -behind_s);
            look(&mut watch, trusted_s + RETENTION.as_secs(), 500);
            assert_eq!(pruning_ahead_s(&watch), 500);
        }
    }

    #[test]
    fn a_boot_in_the_past_holds_deletions_also_if_it_is_corrected_at_once() {
        let mut watch = started(30, -400 * DAY_S, &started(0, 0, "").record());
        look(&mut watch, 90, 0);
        look(&mut watch, 2 * HOLD_S, 0);
        assert_eq!(pruning_ahead_s(&watch), -400 * DAY_S);
    }

    #[test]
    fn other_changes_of_the_clock_prolong_no_retention() {
        // The clock goes far ahead, briefly back, or back from a wrong time that it later reaches.
        let day_s = DAY_S as u64;
        for steps in [
            [(1, 40 * DAY_S), (2, 40 * DAY_S), (day_s, 40 * DAY_S)],
            [(1, -40 * DAY_S), (2, 0), (day_s, 0)],
            [(1, -3 * DAY_S), (day_s, -3 * DAY_S), (4 * day_s, -3 * DAY_S)],
        ] {
            let mut watch = started(0, 0, "");
            for (boot_s, ahead_s) in steps {
                look(&mut watch, boot_s, ahead_s);
            }
            assert_eq!((pruning_ahead_s(&watch), watch.setback()), (steps[2].1, None), "{steps:?}");
        }
    }

    #[test]
    fn no_record_holds_deletions_for_longer() {
        for record in ["5 99999999\n7\n", "x\n1 y\n", "-9223372036854775808\n", "\0\0"] {
            assert_eq!(look(&mut started(20, 0, record), 20 + HOLD_S, 0), 0, "{record}");
        }
    }
}
