//! Tells an engine that keeps crashing from one that has crashed once. Pure.

use pomona_admin::node_state::ENGINE_CRASHES;

/// Fewer crashes in a row are left to the restart.
const REPORTED_FROM: u32 = 3;

/// The crashes since the engine last worked.
#[derive(Debug, Default)]
pub(super) struct Crashes {
    count: u32,
    latest_cause: String,
    /// One came during an answer, so an engine that only stays up proves nothing.
    needs_answer: bool,
}

impl Crashes {
    pub(super) fn on_crash(&mut self, cause: String, was_answering: bool) {
        self.count = self.count.saturating_add(1);
        self.latest_cause = cause;
        self.needs_answer |= was_answering;
    }

    /// Notes that the engine has stayed up with a loaded model.
    pub(super) fn on_stable(&mut self) {
        if !self.needs_answer {
            self.on_answer();
        }
    }

    pub(super) fn on_answer(&mut self) {
        *self = Self::default();
    }

    pub(super) fn verdict(&self) -> Option<String> {
        let Self { count, latest_cause, .. } = self;
        (*count >= REPORTED_FROM)
            .then(|| format!("{ENGINE_CRASHES} ({count} times in a row, last {latest_cause})"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(were_answering: &[bool]) -> Crashes {
        let mut crashes = Crashes::default();
        for was_answering in were_answering {
            crashes.on_crash("by signal 11".into(), *was_answering);
        }
        crashes
    }

    #[test]
    fn the_third_crash_in_a_row_is_reported() {
        assert_eq!(after(&[false; 2]).verdict(), None);
        assert_eq!(
            after(&[false; 3]).verdict().as_deref(),
            Some("the engine keeps crashing (3 times in a row, last by signal 11)")
        );
    }

    #[test]
    fn only_an_answer_clears_crashes_during_answers() {
        let mut at_start = after(&[false; 3]);
        at_start.on_stable();
        assert_eq!(at_start.verdict(), None);
        let mut in_answers = after(&[true, false, false]);
        in_answers.on_stable();
        assert!(in_answers.verdict().is_some());
        in_answers.on_answer();
        assert_eq!(in_answers.verdict(), None);
    }
}
