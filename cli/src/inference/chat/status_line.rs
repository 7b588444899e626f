//! Shows on standard error what happens before an answer's text: the wait, the prefill and the reasoning.

use std::io::Write;
use std::mem::discriminant;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use pomona_common::protocol::prefill::PrefillProgress;

use crate::terminal::format::{prefill, span};
use crate::terminal::progress::Progress;
use crate::terminal::{inert, tables};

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
    /// Whether the reasoning itself is printed, in place of its time.
    shows_thinking: bool,
    has_open_thoughts: bool,
}

impl StatusLine {
    pub(super) fn new(shows_thinking: bool) -> Self {
        Self {
            spinner: Progress::default().spinner(),
            phase: None,
            last_line: Instant::now(),
            shows_thinking,
            has_open_thoughts: false,
        }
    }

    /// Takes the next piece of the reasoning.
    pub(super) fn think(&mut self, piece: &str) {
        if !self.shows_thinking {
            return self.show(Phase::Thinking);
        }

        if !self.has_open_thoughts {
            self.clear();
            tables::inform("Thinking:");
            self.has_open_thoughts = true;
        }
        let _ = write!(std::io::stderr(), "{}", inert::for_stream(&std::io::stderr(), piece));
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
        if std::mem::take(&mut self.has_open_thoughts) {
            tables::inform("\nDone thinking.\n");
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
