//! Shows on standard error what happens before an answer's text: the wait, the prefill and the reasoning.

use std::mem::discriminant;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use pomona_common::protocol::prefill::PrefillProgress;

use crate::terminal::format::{prefill, span};
use crate::terminal::progress::Progress;
use crate::terminal::tables;

const SPINNER_INTERVAL: Duration = Duration::from_millis(120);
/// Time between two lines on the same phase, where a line cannot be redrawn.
const LINE_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Phase {
    /// With the reason.
    Waiting(String),
    Prefill(PrefillProgress),
    Thinking,
}

/// One line that is redrawn on a terminal. Elsewhere it prints a line now and then.
pub(super) struct StatusLine {
    spinner: ProgressBar,
    /// The present phase, and when it began.
    phase: Option<(Phase, Instant)>,
    last_line: Instant,
}

impl StatusLine {
    pub(super) fn new() -> Self {
        Self { spinner: Progress::default().spinner(), phase: None, last_line: Instant::now() }
    }

    pub(super) fn show(&mut self, phase: Phase) {
        let now = Instant::now();
        let began = self.phase.take().filter(|(before, _)| phase.continues(before)).map(|(_, began)| began);
        let text = match &phase {
            Phase::Waiting(reason) => format!("waiting: {reason}"),
            Phase::Prefill(progress) => format!("prefill: {}", prefill(*progress)),
            Phase::Thinking => {
                format!("thinking: {}", span(began.map_or(0, |began| (now - began).as_secs())))
            }
        };

        let is_repeated = !matches!(phase, Phase::Waiting(_)) && now - self.last_line >= LINE_INTERVAL;
        if !self.spinner.is_hidden() {
            self.spinner.set_message(text);
            if began.is_none() {
                self.spinner.enable_steady_tick(SPINNER_INTERVAL);
            }
        } else if began.is_none() || is_repeated {
            self.last_line = now;
            tables::inform(&text);
        }
        self.phase = Some((phase, began.unwrap_or(now)));
    }

    /// Takes the line away for good, since the answer takes its place.
    pub(super) fn clear(&mut self) {
        if self.phase.take().is_some() {
            self.spinner.finish_and_clear();
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.clear();
    }
}

impl Phase {
    fn continues(&self, before: &Self) -> bool {
        match self {
            Phase::Waiting(_) => self == before,
            Phase::Prefill(_) | Phase::Thinking => discriminant(self) == discriminant(before),
        }
    }
}
