//! Engines that hang, as their node sees them: no reports, or no progress.

use super::{Engine, EngineEvent, Requester};

/// How an engine hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wedged {
    /// Neither reports nor makes progress.
    Mute,
    /// Reports, but makes no progress.
    Reporting,
}

impl Engine {
    pub fn sends_reports(&self) -> bool {
        self.wedged.as_ref().is_none_or(|(how, _)| *how == Wedged::Reporting)
    }

    pub fn is_wedged(&self) -> bool {
        self.wedged.is_some()
    }

    pub fn wedge(&mut self, how: Wedged) {
        self.wedged.get_or_insert((how, Vec::new())).0 = how;
    }

    /// Resumes at this time, in microseconds, and takes the requests received meanwhile.
    pub fn unwedge(&mut self, now: u64) -> Vec<EngineEvent> {
        let Some((_, waiting)) = self.wedged.take() else {
            return Vec::new();
        };
        let stood = now.saturating_sub(self.now);
        if let Some(running) = &mut self.running {
            running.began += stood;
            running.ends += stood;
        }
        self.now += stood;
        self.due = self.now;
        let takes = |(asked, request)| (asked, self.take(asked, request));
        waiting.into_iter().map(takes).collect()
    }

    /// Drops matching requests received while wedged.
    pub(super) fn forget_waiting(&mut self, is_its: impl Fn((Requester, u64)) -> bool) {
        if let Some((_, waiting)) = &mut self.wedged {
            waiting.retain(|(asked, _)| !is_its(*asked));
        }
    }
}
