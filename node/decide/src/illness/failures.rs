//! Tells an engine that keeps failing from one that has failed once.

/// Fewer failures in a row are left to the restart and the retry.
const LASTING_FROM: u32 = 3;

/// The crashes and failed steps since the engine last worked.
#[derive(Debug, Default)]
pub struct Failures {
    crashes: u32,
    failed_steps: u32,
    latest_cause: String,
    /// A failure has hit a request, so an engine that only stays up proves nothing.
    needs_answer: bool,
    /// Whether a request has begun since the last failed step. A step fails all its rows, and counts once.
    has_new_attempt: bool,
}

impl Failures {
    pub fn on_crash(&mut self, cause: String, has_hit_request: bool) {
        self.crashes = self.crashes.saturating_add(1);
        self.latest_cause = cause;
        self.needs_answer |= has_hit_request;
    }

    pub fn on_attempt(&mut self) {
        self.has_new_attempt = true;
    }

    pub fn on_failed_step(&mut self) {
        let is_new = std::mem::take(&mut self.has_new_attempt);
        self.failed_steps = self.failed_steps.saturating_add(is_new.into());
        self.needs_answer = true;
    }

    /// Notes that the engine has stayed up with a loaded model.
    pub fn on_stable(&mut self) {
        if !self.needs_answer {
            self.on_answer();
        }
    }

    /// Notes a client's answer. A canary is too small to prove anything.
    pub fn on_answer(&mut self) {
        *self = Self { has_new_attempt: self.has_new_attempt, ..Self::default() };
    }

    /// Whether the engine has failed at all since it last worked.
    pub fn exist(&self) -> bool {
        self.crashes > 0 || self.failed_steps > 0
    }

    pub(super) fn are_lasting(&self) -> bool {
        self.crashes.saturating_add(self.failed_steps) >= LASTING_FROM
    }

    /// The number of crashes and the latest cause, if the engine keeps crashing.
    pub fn lasting_crashes(&self) -> Option<(u32, &str)> {
        (self.crashes >= LASTING_FROM).then_some((self.crashes, &self.latest_cause))
    }
}
