//! Swap baseline: what was in use when a node's batch work began, as far as one coordinator has seen. It does not count.

use std::collections::VecDeque;

/// Seconds until a report is written, sent, looked at and acted on.
pub(super) const REACTION_DELAY_S: usize = 5;

/// Seconds after the end of batch work until its baseline expires.
const BASELINE_EXPIRY_S: usize = 600;
/// Sightings, one a second, after which batch work was surely reported.
const SIGHTINGS: usize = 4;

/// Swap that is ignored, in MB.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Level {
    Unknown,
    /// All that is in use: no batch work is to blame.
    All,
    /// Between a lower and an upper bound.
    Within(f64, f64),
}

/// State of a node at the end of a second.
pub(super) struct Observation {
    /// Whether the coordinator hears it.
    pub(super) is_heard: bool,
    /// Whether it has batch work.
    pub(super) batch: bool,
    /// Whether it had some within the second, which a report may have caught.
    pub(super) had_batch: bool,
    /// Swap in use, in MB.
    pub(super) used: f64,
    /// Whether its swap gate has acted.
    pub(super) is_open: bool,
}

/// The level of one node, second by second.
#[derive(Debug, Default)]
pub(super) struct Levels {
    was_heard: bool,
    /// Seconds since the coordinator heard it.
    unreported: usize,
    /// Swap in use in the last seconds.
    recent: VecDeque<f64>,
    /// Seconds since batch work was surely seen, and since it may have been.
    quiet: usize,
    still: usize,
    /// Whether it may have begun, and how often it was seen since.
    may_have_begun: bool,
    sightings: usize,
    within: (f64, f64),
    /// The gate had acted before this coordinator began to observe: its baseline is unknown.
    is_blind: bool,
    /// The node was not heard for a while, so the coordinator may still use an older baseline.
    may_be_older: bool,
}

impl Levels {
    pub(super) fn next(&mut self, seen: &Observation) -> Level {
        if !seen.is_heard {
            self.unreported += 1;
            self.quiet += 1;
            self.still += 1;
            return Level::Unknown;
        }
        self.recent.push_back(seen.used);
        if self.recent.len() > REACTION_DELAY_S {
            self.recent.pop_front();
        }
        let recent = self.recent.iter().copied();
        let (least, most) = (recent.clone().fold(f64::MAX, f64::min), recent.fold(0.0, f64::max));
        if !self.was_heard {
            self.begins(seen.is_open);
        } else if std::mem::take(&mut self.unreported) > 0 {
            // The coordinator may have forgotten it, and it may have come back with batch work for a moment.
            self.is_blind |= seen.is_open;
            self.may_be_older |= seen.is_open;
            if self.is_blind {
                (self.quiet, self.still) = (0, 0);
            }
            self.within = (self.within.0.min(least), self.within.1.max(most));
            self.sightings = self.sightings.min(1);
        }
        if self.is_blind && !seen.is_open {
            let may_be_older = self.may_be_older;
            self.begins(false);
            self.may_be_older = may_be_older;
        }
        self.quiet += 1;
        self.still = if seen.had_batch { 0 } else { self.still + 1 };
        self.may_have_begun |= seen.had_batch;
        if self.still > BASELINE_EXPIRY_S + REACTION_DELAY_S {
            self.may_have_begun = false;
            self.sightings = 0;
            self.is_blind = false;
            self.may_be_older = false;
        }
        if seen.batch {
            self.quiet = 0;
            self.sightings += 1;
        }
        match self.sightings {
            0 if !self.may_have_begun => self.within = (least, most),
            0..=SIGHTINGS => self.within = (self.within.0.min(least), self.within.1.max(most)),
            // The baseline follows the swap in use down.
            _ => self.within = (self.within.0.min(seen.used), self.within.1.min(most)),
        }
        match self.sightings {
            _ if self.is_blind || self.quiet + REACTION_DELAY_S > BASELINE_EXPIRY_S && self.sightings > 0 => {
                Level::Unknown
            }
            0 if !self.may_have_begun && !self.may_be_older => Level::All,
            0..=SIGHTINGS => Level::Unknown,
            _ if self.may_be_older => Level::Within(0.0, self.within.1),
            _ => Level::Within(self.within.0, self.within.1),
        }
    }

    fn begins(&mut self, is_open: bool) {
        *self = Self {
            was_heard: true,
            is_blind: is_open,
            recent: std::mem::take(&mut self.recent),
            ..Self::default()
        };
    }
}
