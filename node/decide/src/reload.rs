//! Decides what follows when the engine finds a model's weights spoiled.

use std::time::Duration;

/// Time without a failure after which a model starts anew. It also bounds the rate of reloads.
const MEMORY: Duration = Duration::from_hours(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    Reload,
    /// The process itself may be damaged. Its other models are loaded again too.
    RestartEngine,
    GiveUp,
}

/// The recent failures of one model.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reloads {
    failures: u32,
    last: Duration,
}

impl Reloads {
    pub fn note_failure(&mut self, now: Duration) -> Remedy {
        self.failures = if self.has_recent_failure(now) { self.failures + 1 } else { 1 };
        self.last = now;
        match self.failures {
            1 => Remedy::Reload,
            2 => Remedy::RestartEngine,
            _ => Remedy::GiveUp,
        }
    }

    /// While it has one, a model that is given up or fails its reload is not tried again.
    pub fn has_recent_failure(&self, now: Duration) -> bool {
        self.failures > 0 && now < self.last + MEMORY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_is_reloaded_twice_within_an_hour_of_its_last_failure() {
        let mut reloads = Reloads::default();
        let remedies =
            [0, 50, 100, 160, 161].map(|minutes| reloads.note_failure(Duration::from_secs(60 * minutes)));
        let [reload, restart] = [Remedy::Reload, Remedy::RestartEngine];
        assert_eq!(remedies, [reload, restart, Remedy::GiveUp, reload, restart]);
    }
}
