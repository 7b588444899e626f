//! The lines of a job that a GPU's temporary limit refuses. Pure.
//!
//! Such lines wait, and the shortest is offered again and again as a probe, which the limit refuses before any engine
//! has it. The probe's result decides for the others.

use std::collections::BTreeMap;
use std::time::Duration;

use super::queue::Line;

/// Short, because another machine may come, or a restart may lift the limit.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// A probe whose prompt fits, and whose answer meets the limit, takes an engine's time at every attempt.
const PAUSE_AFTER_RUN: Duration = Duration::from_mins(5);

/// By the index of a model among those of the job.
#[derive(Debug, Default)]
pub(super) struct GpuWaits(BTreeMap<usize, ModelWait>);

#[derive(Debug, Default)]
struct ModelWait {
    /// By their tokens and index.
    lines: BTreeMap<(u32, u32), Line>,
    /// Index of the line that is being tried.
    probe: Option<u32>,
    next_probe: Duration,
    /// Tokens of the probe that failed after a limit's expiry.
    failed_from: Option<u32>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LineRefusal {
    pub(super) tokens: u32,
    /// False if the limit has recurred after its expiry.
    pub(super) is_first: bool,
    /// Whether an engine had the line.
    pub(super) has_run: bool,
    /// Whether the GPU failed at this very line. A smaller budget may also have cut its answer.
    pub(super) has_ended_engine: bool,
}

impl GpuWaits {
    /// Keeps a refused line, and returns true, unless its error is final.
    pub(super) fn keep(&mut self, line: Line, refusal: LineRefusal, now: Duration) -> bool {
        let wait = self.0.entry(line.model).or_default();
        let is_probe = wait.probe == Some(line.index);
        if is_probe && refusal.has_ended_engine && !refusal.is_first {
            wait.failed_from = Some(refusal.tokens);
        }
        // The waiting lines follow a probe that ends, and get their own errors from the limit.
        if !refusal.is_first && wait.failed_from.is_some_and(|tokens| tokens <= refusal.tokens) {
            return false;
        }

        if is_probe {
            wait.probe = None;
        }
        wait.lines.insert((refusal.tokens, line.index), line);
        let pause = if is_probe && refusal.has_run { PAUSE_AFTER_RUN } else { PROBE_INTERVAL };
        wait.next_probe = wait.next_probe.max(now + pause);
        true
    }

    /// Notes that a line has its result, and returns the lines that have waited for it.
    pub(super) fn on_result(&mut self, line: Line) -> Vec<Line> {
        let Some(wait) = self.0.get_mut(&line.model).filter(|wait| wait.probe == Some(line.index)) else {
            return Vec::new();
        };
        wait.probe = None;
        std::mem::take(&mut wait.lines).into_values().collect()
    }

    /// The probes whose time has come.
    pub(super) fn take_probes(&mut self, now: Duration) -> Vec<Line> {
        let due = self.0.values_mut().filter(|wait| wait.probe.is_none() && wait.next_probe <= now);
        let probes = due.filter_map(|wait| {
            let (_, shortest) = wait.lines.pop_first()?;
            wait.probe = Some(shortest.index);
            Some(shortest)
        });
        probes.collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.values().all(|wait| wait.lines.is_empty())
    }

    pub(super) fn reason(&self) -> Option<String> {
        let is_waiting = self.0.values().any(|wait| !wait.lines.is_empty() || wait.probe.is_some());
        is_waiting.then(|| {
            "its longer lines wait, because a GPU has failed: `pomona status` says for how long".to_owned()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batches::run::queue::Queue;

    const START: Duration = Duration::ZERO;
    const LENGTHS: [u32; 3] = [900, 700, 800];

    fn refusal(line: Line, is_first: bool, has_run: bool) -> LineRefusal {
        LineRefusal { tokens: LENGTHS[line.index as usize], is_first, has_run, has_ended_engine: has_run }
    }

    /// All lines have ended an engine, and the returned probe is under way.
    fn probing(is_first: bool) -> (GpuWaits, Line) {
        let (mut waits, mut queue) = (GpuWaits::default(), Queue::new((0..3).map(|index| (index, 0))));
        while let Some(line) = queue.pop(START) {
            assert!(waits.keep(line, refusal(line, is_first, true), START));
        }
        assert!(waits.take_probes(START).is_empty() && waits.reason().is_some());

        let [probe] = waits.take_probes(PROBE_INTERVAL)[..] else {
            panic!("not one probe");
        };
        assert_eq!(probe.index, 1, "the shortest");
        assert!(waits.take_probes(100 * PROBE_INTERVAL).is_empty(), "one at a time");
        (waits, probe)
    }

    #[test]
    fn no_line_fails_if_the_fault_has_passed() {
        // The job may also begin under a limit that other people's requests have made recur.
        for is_first in [true, false] {
            let (mut waits, probe) = probing(is_first);
            assert!(waits.keep(probe, refusal(probe, is_first, false), PROBE_INTERVAL), "the limit lasts");

            assert_eq!(waits.take_probes(2 * PROBE_INTERVAL), [probe]);
            assert_eq!(waits.on_result(probe).len(), 2);
            assert!(waits.is_empty() && waits.reason().is_none());
        }
    }

    #[test]
    fn a_probe_that_runs_into_a_first_limit_waits_longer_for_its_next_attempt() {
        let (mut waits, probe) = probing(true);
        assert!(waits.keep(probe, refusal(probe, true, true), PROBE_INTERVAL));

        assert!(waits.take_probes(PAUSE_AFTER_RUN).is_empty());
        assert_eq!(waits.take_probes(PROBE_INTERVAL + PAUSE_AFTER_RUN), [probe]);
    }

    #[test]
    fn a_probe_whose_answer_a_recurred_limit_cuts_fails_no_line() {
        let (mut waits, probe) = probing(true);
        let cut = LineRefusal { has_ended_engine: false, ..refusal(probe, false, true) };

        assert!(waits.keep(probe, cut, PROBE_INTERVAL));
        assert_eq!(waits.take_probes(PROBE_INTERVAL + PAUSE_AFTER_RUN), [probe]);
    }

    #[test]
    fn a_probe_that_fails_after_the_limit_fails_the_lines_that_are_as_long() {
        let (mut waits, probe) = probing(true);
        assert!(!waits.keep(probe, refusal(probe, false, true), PROBE_INTERVAL));

        let others = waits.on_result(probe);
        assert_eq!(others.len(), 2);
        for &line in &others {
            assert!(!waits.keep(line, refusal(line, false, false), PROBE_INTERVAL));
        }

        let shorter = LineRefusal { tokens: 699, ..refusal(probe, false, false) };
        assert!(waits.keep(others[0], shorter, PROBE_INTERVAL));
        assert!(
            waits.keep(others[1], refusal(others[1], true, false), PROBE_INTERVAL),
            "a later, first limit"
        );
    }
}
