//! Detects from a laptop's own sensors that it stays over its power budget. The ladder waits a minute, because batch
//! work pauses meanwhile; unmarked requests do not pause.

use std::time::Duration;

use pomona_common::Watts;
use pomona_common::machine::report::MachineReport;

use super::UNMARKED_SLOTS;

/// Time over the budget after which a laptop counts as overloaded. One short answer does not get there.
const ONSET_DELAY: Duration = Duration::from_secs(3);
/// Time below [`CLEAR_SHARE`] of the budget after which it no longer does. It outlasts most tool calls of an agent.
const RECOVERY_DELAY: Duration = Duration::from_secs(20);
const CLEAR_SHARE: f32 = 0.95;
/// Time over the budget after which a conversation counts as the cause.
const BLAME_DELAY: Duration = Duration::from_secs(5);
/// Added for each token of its context, which another node has to prefill: 50 s for 100,000 tokens.
const BLAME_DELAY_PER_TOKEN: Duration = Duration::from_micros(500);
/// Longest time that one reading stands for.
const MAX_READING_GAP: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PowerReading {
    pub watts: Option<Watts>,
    /// `None` without a limit, as on an unattended machine.
    pub budget: Option<Watts>,
    pub is_building: bool,
}

impl PowerReading {
    pub fn of(machine: &MachineReport, budget: Option<Watts>) -> Self {
        let activity = &machine.conditions.activity;
        Self {
            watts: machine.power.value(),
            budget: budget.filter(|_| !activity.is_unattended()),
            is_building: activity.indexing.value() == Some(true),
        }
    }

    fn exceeds(self, share: f32) -> bool {
        let known = self.watts.zip(self.budget);
        known.is_some_and(|(watts, budget)| watts.get() > share * budget.get())
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Overload {
    is_active: bool,
    over_since: Option<Duration>,
    last_warm: Duration,
    last_reading: Duration,
    /// Whether the last reading is over the budget while unmarked requests run, and neither a build nor their number explains it.
    is_unexplained: bool,
    /// Sum of such time during this overload.
    unexplained_for: Duration,
}

impl Overload {
    /// Takes in a reading, during which so many `unmarked` requests ran here.
    pub(super) fn observe(&mut self, reading: PowerReading, unmarked: usize, now: Duration) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.last_reading, now));
        let is_over = reading.exceeds(1.0);
        self.over_since = is_over.then(|| self.over_since.unwrap_or(now));
        if reading.exceeds(CLEAR_SHARE) {
            self.last_warm = now;
        }
        let begins = self.over_since.is_some_and(|since| now.saturating_sub(since) >= ONSET_DELAY);
        let lasts = reading.budget.is_some() && now.saturating_sub(self.last_warm) < RECOVERY_DELAY;
        self.is_active = begins || (self.is_active && lasts);

        let was_unexplained = self.is_unexplained;
        let are_too_many = unmarked > UNMARKED_SLOTS;
        self.is_unexplained = is_over && !reading.is_building && unmarked > 0 && !are_too_many;
        if are_too_many || !(is_over || self.is_active) {
            self.unexplained_for = Duration::ZERO;
        } else if was_unexplained && self.is_unexplained {
            self.unexplained_for += elapsed.min(MAX_READING_GAP);
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Whether a running conversation of this length has kept the laptop over its budget for long enough to move.
    pub(super) fn blames(&self, tokens: u32) -> bool {
        self.is_unexplained && self.unexplained_for >= BLAME_DELAY + BLAME_DELAY_PER_TOKEN * tokens
    }
}
