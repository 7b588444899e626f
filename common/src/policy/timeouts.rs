//! Progress timeouts: an answer ends when it stalls, however long it has run. They are settings of each process.

use std::time::Duration;

use crate::limits;
use crate::policy::class::Class;

const MAX_TIMEOUT_S: u32 = 24 * 3600;

/// The `[timeouts]` table of the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProgressTimeouts {
    /// Seconds without progress after which an interactive or background answer fails.
    pub progress_s: u32,
    /// The same for batch answers, which pause when their machine is needed.
    pub batch_progress_s: u32,
    /// Slowest prefill, in tokens a second, of targets that do not report it, such as adopted servers.
    pub min_prefill_tok_s: u32,
}

impl Default for ProgressTimeouts {
    fn default() -> Self {
        Self {
            progress_s: limits::MAX_WAIT.as_secs() as u32,
            batch_progress_s: limits::BATCH_MAX_WAIT.as_secs() as u32,
            min_prefill_tok_s: 25,
        }
    }
}

impl ProgressTimeouts {
    /// Longest time between two signs of progress.
    pub fn of(&self, class: Class) -> Duration {
        Duration::from_secs(match class {
            Class::Interactive | Class::Background => self.progress_s.into(),
            Class::Batch => self.batch_progress_s.into(),
        })
    }

    /// Extra time for a target that is silent while it prefills `tokens`.
    pub fn silent_prefill(&self, tokens: u32) -> Duration {
        Duration::from_secs(tokens.into()) / self.min_prefill_tok_s.max(1)
    }

    /// Settings that are out of range, by their names in the table.
    pub fn problems(&self) -> Vec<String> {
        let settings = [
            ("progress_s", self.progress_s, MAX_TIMEOUT_S),
            ("batch_progress_s", self.batch_progress_s, MAX_TIMEOUT_S),
            ("min_prefill_tok_s", self.min_prefill_tok_s, 1_000_000),
        ];
        let check = |(name, value, most): (&str, u32, u32)| {
            (!(1..=most).contains(&value)).then(|| format!("{name}: must be 1 to {most}"))
        };
        settings.into_iter().filter_map(check).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_has_its_own_timeout() {
        let limits_s = Class::ALL.map(|class| ProgressTimeouts::default().of(class).as_secs());
        assert_eq!(limits_s, [600, 600, 3600]);
    }
}
