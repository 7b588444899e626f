//! Decides whether an engine that still runs is unwell or slow, and when it gets a request to show its recovery.

mod failures;
mod slowness;
#[cfg(test)]
mod tests;

use std::time::Duration;

use pomona_common::machine::report::MachineReport;
use pomona_common::protocol::illness::{Illness, Symptom};

use crate::promptness::Strain;
pub use failures::Failures;
pub use slowness::Slowness;

/// The time without requests before a trial is this part of the illness so far, within the two bounds below. Each failed
/// trial delays an answer.
const TRIAL_DIVISOR: u32 = 4;
const MIN_TRIAL_INTERVAL: Duration = Duration::from_secs(30);
const MAX_TRIAL_INTERVAL: Duration = Duration::from_mins(4);

/// The most pressing symptom. `kill_in` is the watchdog's, for a silent engine.
pub fn symptom(kill_in: Option<Duration>, failures: &Failures, slowness: &Slowness) -> Option<Symptom> {
    let silent = kill_in.map(|time| Symptom::Silent { kill_in_s: time.as_secs() as u32 });
    let failing = failures.are_lasting().then_some(Symptom::Failing);
    silent.or(failing).or_else(|| slowness.percent().map(|percent| Symptom::Slow { percent }))
}

/// Whether a reading shows a cause that slows a healthy laptop: heat, a build or low-power mode.
pub fn slows_laptop(machine: &MachineReport) -> bool {
    Strain::of(machine) != Strain::default() || machine.conditions.low_power.value() == Some(true)
}

/// Spaces the trials of an ill engine, across its restarts.
#[derive(Debug, Default)]
pub struct Trials {
    ill_since: Option<Duration>,
    idle_since: Duration,
}

impl Trials {
    /// Called once a second. An engine is idle while it is up, and neither loads nor has a request.
    pub fn observe(&mut self, is_ill: bool, is_idle: bool, now: Duration) {
        self.ill_since = is_ill.then(|| self.ill_since.unwrap_or(now));
        if !is_idle {
            self.note_request(now);
        }
    }

    pub fn note_request(&mut self, now: Duration) {
        self.idle_since = now;
    }

    pub fn illness(&self, symptom: Symptom, now: Duration) -> Illness {
        let is_due = self.ill_since.is_some_and(|since| {
            let so_far = self.idle_since.saturating_sub(since);
            let interval = (so_far / TRIAL_DIVISOR).clamp(MIN_TRIAL_INTERVAL, MAX_TRIAL_INTERVAL);
            now >= self.idle_since + interval
        });
        Illness { symptom, wants_trial: is_due && !matches!(symptom, Symptom::Silent { .. }) }
    }
}
