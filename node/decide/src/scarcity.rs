//! Detects that a machine is short of memory, whatever takes it. The node decides this every second from its own
//! sensors, and starts no background or batch work then. The offload ladder acts later.

use std::time::Duration;

use pomona_common::machine::conditions::{PRESSURE_HYSTERESIS, PRESSURE_MAX};

/// Time after which failing readings hold back no more work.
const READING_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Scarcity {
    is_short: bool,
    /// When pressure was read last.
    read: Duration,
}

impl Scarcity {
    /// Whether it is short, by its memory pressure in percent if that can be read; `now` is since some fixed moment.
    pub fn look(&mut self, pressure: Option<f32>, now: Duration) -> bool {
        match pressure.filter(|percent| (0.0..=100.0).contains(percent)) {
            Some(percent) => {
                let left = if self.is_short { PRESSURE_HYSTERESIS } else { 0.0 };
                *self = Self { is_short: percent > PRESSURE_MAX - left, read: now };
            }
            None => self.is_short &= now.saturating_sub(self.read) < READING_TIMEOUT,
        }
        self.is_short
    }

    /// Whether it was short at the last look.
    pub fn is_short(&self) -> bool {
        self.is_short
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scarcity_has_hysteresis_and_outlasts_a_failed_reading() {
        let mut scarcity = Scarcity::default();
        let mut look = |second, pressure| scarcity.look(pressure, Duration::from_secs(second));
        for (second, pressure, is_short) in [
            (0, None, false),
            (1, Some(79.0), false),
            (2, Some(81.0), true),
            (3, Some(75.0), true),
            (4, None, true),
            (5, Some(f32::NAN), true),
            (6, Some(70.0), false),
            (7, Some(75.0), false),
            (8, Some(95.0), true),
            (9, Some(1_000.0), true),
            (17, None, true),
            (18, None, false),
        ] {
            assert_eq!(look(second, pressure), is_short, "at {second}");
        }
    }
}
