//! Remembers that the clock was set back, since all that it dates meanwhile looks old after its correction.
//!
//! Whether the clock was wrong before or after stays unknown until it leaps over the time that it left. If it never
//! does, nothing is held.

/// Time for which a setback is a likely cause of other trouble.
const RECENT_S: u64 = 7 * 86_400;

/// Times are in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Setback {
    from_s: u64,
    to_s: u64,
    /// The moment of the boot by the earliest setting since.
    booted_s: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Correction {
    at_s: u64,
    by_s: u64,
}

#[derive(Debug)]
pub(crate) struct Setbacks {
    open: Option<Setback>,
    corrected: Option<Correction>,
}

impl Setbacks {
    pub(crate) const fn new() -> Self {
        Self { open: None, corrected: None }
    }

    /// A setting that was not trusted yet may have been far ahead, so it replaces no earlier `from_s`.
    pub(crate) fn note(&mut self, (from_s, to_s): (u64, u64), boot_s: u64, was_trusted: bool) {
        let booted_s = to_s as i64 - boot_s as i64;
        self.open = Some(Setback {
            from_s: self.open.filter(|_| !was_trusted).map_or(from_s, |open| open.from_s),
            to_s,
            booted_s: self.open.map_or(booted_s, |open| open.booted_s.min(booted_s)),
        });
    }

    /// Forgets a setback that ended within its hold, in which the former setting has dated everything.
    pub(crate) fn undo(&mut self, wall_s: u64) {
        self.open = self.open.filter(|open| wall_s < open.from_s);
    }

    /// Ends a setback once a trusted time has passed the one that the clock left.
    pub(crate) fn look(&mut self, settled_s: u64, boot_s: u64) {
        let Some(by_s) = self.leap_s(settled_s, boot_s) else {
            return;
        };

        self.open = None;
        if by_s > crate::TOLERANCE.as_secs() {
            let by_s = self.corrected.map_or(by_s, |earlier| earlier.by_s.max(by_s));
            self.corrected = Some(Correction { at_s: settled_s, by_s });
        }
    }

    /// How far the clock was set forward since the open setback, if `now_s` is past that.
    fn leap_s(&self, now_s: u64, boot_s: u64) -> Option<u64> {
        let open = self.open.filter(|open| now_s >= open.from_s)?;
        Some(now_s.saturating_sub(boot_s.saturating_add_signed(open.booted_s)))
    }

    /// `now_s` without a correction of the last `retention_s`.
    pub(crate) fn uncorrected_s(&self, now_s: u64, boot_s: u64, retention_s: u64) -> u64 {
        let is_held = |at_s: u64| now_s.checked_sub(at_s).is_some_and(|age_s| age_s < retention_s);
        let held = self.corrected.filter(|correction| is_held(correction.at_s));
        let by_s = held.map(|correction| correction.by_s).max(self.leap_s(now_s, boot_s));
        now_s.saturating_sub(by_s.unwrap_or(0))
    }

    /// The negative step and the age, both in seconds, of a recent setback that is still in force.
    pub(crate) fn recent(&self, wall_s: u64) -> Option<(i64, u64)> {
        let Setback { from_s, to_s, .. } = self.open?;
        let age_s = wall_s.abs_diff(to_s);
        (wall_s < from_s && age_s < RECENT_S).then_some(((to_s as i64).saturating_sub(from_s as i64), age_s))
    }

    /// Lines that begin with a word.
    pub(crate) fn record(&self) -> String {
        let open = self.open.map(|open| format!("back {} {} {}\n", open.from_s, open.to_s, open.booted_s));
        let corrected = self.corrected.map(|Correction { at_s, by_s }| format!("corrected {at_s} {by_s}\n"));
        open.into_iter().chain(corrected).collect()
    }

    /// Takes over one line of an earlier process's record. Returns `None` for any other line.
    pub(crate) fn resume(&mut self, line: &str) -> Option<()> {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["back", from_s, to_s, booted_s] => {
                let (from_s, to_s) = (from_s.parse().ok()?, to_s.parse().ok()?);
                self.open = Some(Setback { from_s, to_s, booted_s: booted_s.parse().ok()? });
            }
            ["corrected", at_s, by_s] => {
                self.corrected = Some(Correction { at_s: at_s.parse().ok()?, by_s: by_s.parse().ok()? });
            }
            _ => return None,
        }
        Some(())
    }
}
