//! The spans of a sequence in the log: `request`, and within it `queue`, `prefill` and `decode`.

use std::time::Instant;

use pomona_common::Request;
use tracing::Span;
use tracing::span::Entered;

use crate::runtime::timeline;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Until the first admission.
    Queue,
    /// Until the first token, or the vectors.
    Prefill,
    Decode,
}

impl Phase {
    fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Prefill => "prefill",
            Self::Decode => "decode",
        }
    }

    fn span(self) -> Span {
        match self {
            Self::Queue => tracing::debug_span!("queue"),
            Self::Prefill => tracing::debug_span!("prefill"),
            Self::Decode => tracing::debug_span!("decode"),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Phases {
    request_span: Span,
    current: Phase,
    current_span: Span,
    current_began: Instant,
}

impl Phases {
    /// Begins with the queue.
    pub(crate) fn new(request: &Request) -> Self {
        // The error level keeps the span on at every log level.
        let request_span = tracing::error_span!("request", id = %request.id, task = request.task.name());
        Self {
            current: Phase::Queue,
            current_span: request_span.in_scope(|| Phase::Queue.span()),
            current_began: timeline::now(),
            request_span,
        }
    }

    pub(crate) fn current(&self) -> Phase {
        self.current
    }

    /// Puts log lines into the request's span while the guard lives.
    pub(crate) fn enter(&self) -> Entered<'_> {
        self.request_span.enter()
    }

    pub(crate) fn begin(&mut self, phase: Phase) {
        self.current = phase;
        self.current_span = self.request_span.in_scope(|| phase.span());
        self.current_began = timeline::now();
    }

    /// Logs the end of the current phase, which had so many tokens.
    pub(crate) fn log_end(&self, tokens: usize) {
        let _in_request = self.enter();
        let _in_phase = self.current_span.enter();
        let ms = (timeline::now() - self.current_began).as_millis() as u64;
        tracing::debug!(ms, tokens, "{} ended", self.current.name());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pomona_common::Sampling;

    use crate::worker::harness::{Engine, letters, request, with_long_context};

    #[test]
    fn each_phase_ends_with_one_line_in_the_span_of_its_request() {
        let mut engine = Engine::new(with_long_context("plain").path(), false, false);
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::DEBUG)
            .with_ansi(false)
            .with_writer(Arc::new(file.reopen().unwrap()))
            .finish();
        let request = request(&letters(9), Sampling::greedy());
        let span = format!("request{{id={} task=\"generate\"}}", request.id);
        tracing::subscriber::with_default(subscriber, || engine.run(vec![request]));

        let log = std::fs::read_to_string(file.path()).unwrap();
        let lines: Vec<&str> = log.lines().filter(|line| line.contains(" ended ms=")).collect();
        assert_eq!(lines.len(), 3, "{log}");
        for (line, (phase, tokens)) in lines.iter().zip([("queue", 9), ("prefill", 9), ("decode", 32)]) {
            assert!(line.contains(&format!("{span}:{phase}:")), "{line}");
            assert!(line.contains(&format!("{phase} ended")), "{line}");
            assert!(line.ends_with(&format!("tokens={tokens}")), "{line}");
        }
    }
}
