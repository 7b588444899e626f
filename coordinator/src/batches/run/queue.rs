//! The lines of a job that have no result yet, in the order in which they start. Times are of one clock.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use pomona_common::limits;

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Short enough to notice a free slot or a new quota window soon.
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// Time for an engine to restart.
const INTERRUPTED_DELAY: Duration = Duration::from_secs(1);
/// Lines that are passed over in a row before the job backs off.
const MAX_PASSED_OVER: usize = 64;
/// An unload loses a line's prefill. The line starts first in the next pause, so only one that outlasts every pause
/// comes near this bound.
const MAX_UNLOADS: u32 = 8;
/// Further attempts of a line while no other line shows that the engines work. The restarts' back-off spreads them over a minute.
const MAX_PARDONS: u32 = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) index: u32,
    /// Index of its model among those of the job.
    pub(super) model: usize,
    /// Usable context that it is known to need, in tokens; 0 if no node was too small for it.
    pub(super) min_context: u32,
    interruptions: u32,
    unloads: u32,
    pardons: u32,
    /// The job's results when the line first lost its engine.
    results_at_loss: Option<u64>,
}

impl Line {
    /// Counts an unload of its model while it ran. `false` if it has had all its attempts.
    pub(super) fn on_unloaded(&mut self) -> bool {
        self.unloads += 1;
        self.unloads < MAX_UNLOADS
    }
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Lines by model. None of the inner queues is empty.
    models: VecDeque<VecDeque<Line>>,
    /// Interrupted lines, with the earliest time of their next attempt. They run one at a time, so that a line that
    /// crashes engines does not use up the attempts of its neighbours.
    interrupted: VecDeque<(Duration, Line)>,
    is_retry_running: bool,
    /// Lines that wait for a node with a larger context.
    set_aside: Vec<Line>,
    /// Lines passed over since the last result.
    passed_over: usize,
    results: u64,
    backoff: Duration,
    held_until: Duration,
}

impl Queue {
    /// Takes indexes of lines with their models, those of one model together.
    pub(super) fn new(lines: impl Iterator<Item = (u32, usize)>) -> Self {
        let mut queue = Self::default();
        for (index, model) in lines {
            let line = Line {
                index,
                model,
                min_context: 0,
                interruptions: 0,
                unloads: 0,
                pardons: 0,
                results_at_loss: None,
            };
            match queue.models.back_mut() {
                Some(lines) if lines[0].model == model => lines.push_back(line),
                _ => queue.models.push_back([line].into()),
            }
        }
        queue
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_runnable() && self.set_aside.is_empty()
    }

    /// Whether it has lines that are not set aside.
    pub(super) fn has_runnable(&self) -> bool {
        !self.models.is_empty() || !self.interrupted.is_empty()
    }

    /// Whether the job backs off after a refusal.
    pub(super) fn is_held(&self, now: Duration) -> bool {
        now < self.held_until
    }

    /// Ends the back-off, as when a node has joined.
    pub(super) fn resume(&mut self) {
        (self.backoff, self.held_until) = (Duration::ZERO, Duration::ZERO);
    }

    pub(super) fn peek(&self, now: Duration) -> Option<Line> {
        let retry = self.next_retry(now).map(|position| self.interrupted[position].1);
        retry.or_else(|| self.models.front().map(|lines| lines[0]))
    }

    /// Last attempts come after all other lines. So no further bad line spoils one, and Macs that crash for a while fail
    /// no line.
    fn next_retry(&self, now: Duration) -> Option<usize> {
        let mut lines = self.interrupted.iter().map(|(_, line)| line);
        let early = lines.position(|line| line.interruptions + 1 < limits::JOB_LINE_ATTEMPTS);
        let position = early.or(self.models.is_empty().then_some(0))?;
        let (due, _) = self.interrupted.get(position)?;
        (*due <= now && !self.is_retry_running).then_some(position)
    }

    pub(super) fn pop(&mut self, now: Duration) -> Option<Line> {
        let line = self.peek(now)?;
        if let Some(position) = self.next_retry(now) {
            self.interrupted.remove(position);
            self.is_retry_running = true;
        } else if let Some(lines) = self.models.front_mut().filter(|lines| lines.len() > 1) {
            lines.pop_front();
        } else {
            self.models.pop_front();
        }
        Some(line)
    }

    pub(super) fn on_done(&mut self, line: Line) {
        self.is_retry_running &= line.interruptions == 0;
        self.backoff = Duration::ZERO;
        self.passed_over = 0;
        self.results += 1;
    }

    /// Returns a line that was refused through no fault of its own, and backs off for at least `after`, within bounds.
    pub(super) fn on_refused(&mut self, line: Line, after: Duration, now: Duration) {
        self.hold(after, now);
        if line.interruptions > 0 {
            self.is_retry_running = false;
            self.interrupted.push_back((self.held_until + INTERRUPTED_DELAY, line));
        } else if let Some(lines) = self.models.iter_mut().find(|lines| lines[0].model == line.model) {
            lines.push_front(line);
        } else {
            self.models.push_front([line].into());
        }
    }

    /// Returns a line whose refusal need not apply to the others. They go first, until many are refused in a row.
    pub(super) fn on_passed_over(&mut self, line: Line, after: Duration, now: Duration) {
        self.is_retry_running &= line.interruptions == 0;
        self.push_back(line, now + MAX_BACKOFF);
        self.passed_over += 1;
        let queued: usize = self.models.iter().map(VecDeque::len).sum();
        if self.passed_over > queued.min(MAX_PASSED_OVER) {
            self.hold(after, now);
        }
    }

    /// Keeps a line out of the way until [`Queue::restore`].
    pub(super) fn set_aside(&mut self, line: Line) {
        self.is_retry_running &= line.interruptions == 0;
        self.set_aside.push(line);
    }

    pub(super) fn models_set_aside(&self) -> BTreeSet<usize> {
        self.set_aside.iter().map(|line| line.model).collect()
    }

    /// Queues the lines that were set aside, except those that still have to wait. Returns the number of those.
    pub(super) fn restore(&mut self, model: usize, must_wait: impl Fn(&Line) -> bool) -> usize {
        let mut waiting = 0;
        for line in std::mem::take(&mut self.set_aside) {
            if line.model == model && !must_wait(&line) {
                self.push_back(line, Duration::ZERO);
            } else {
                waiting += usize::from(line.model == model);
                self.set_aside.push(line);
            }
        }
        waiting
    }

    /// Queues a line that has waited elsewhere.
    pub(super) fn add(&mut self, line: Line) {
        self.push_back(line, Duration::ZERO);
    }

    /// `due` applies to a line that was interrupted.
    fn push_back(&mut self, line: Line, due: Duration) {
        if line.interruptions > 0 {
            self.interrupted.push_back((due, line));
        } else if let Some(lines) = self.models.iter_mut().find(|lines| lines[0].model == line.model) {
            lines.push_back(line);
        } else {
            self.models.push_back([line].into());
        }
    }

    fn hold(&mut self, after: Duration, now: Duration) {
        // Lines that were sent together count as one refusal.
        if !self.is_held(now) {
            self.backoff = (self.backoff * 2).clamp(INITIAL_BACKOFF, MAX_BACKOFF);
            self.held_until = now + self.backoff.max(after).min(MAX_BACKOFF);
        }
    }

    /// Lets the lines of other models go before those of one that is not loaded.
    pub(super) fn postpone(&mut self, model: usize) {
        if self.models.front().is_some_and(|lines| lines[0].model == model) {
            self.models.rotate_left(1);
        }
    }

    /// As [`Self::on_interrupted`]. If no line has ended since this one's first loss, the Macs may be the cause.
    pub(super) fn on_engine_lost(&mut self, mut line: Line, now: Duration) -> bool {
        let is_unproven = *line.results_at_loss.get_or_insert(self.results) == self.results;
        if is_unproven && line.interruptions + 1 == limits::JOB_LINE_ATTEMPTS && line.pardons < MAX_PARDONS {
            (line.pardons, line.interruptions) = (line.pardons + 1, line.interruptions - 1);
        }
        self.on_interrupted(line, now)
    }

    /// Returns a line that stalled or failed a step. `false` if it has had all its attempts.
    pub(super) fn on_interrupted(&mut self, mut line: Line, now: Duration) -> bool {
        self.is_retry_running &= line.interruptions == 0;
        line.interruptions += 1;
        let is_retried = line.interruptions < limits::JOB_LINE_ATTEMPTS;
        if is_retried {
            self.interrupted.push_back((now + INTERRUPTED_DELAY, line));
        }
        is_retried
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START: Duration = Duration::ZERO;

    fn pop_all(queue: &mut Queue, now: Duration) -> Vec<Line> {
        std::iter::from_fn(|| queue.pop(now)).collect()
    }

    #[test]
    fn refusals_double_the_backoff_once_per_round() {
        let (mut queue, mut now) = (Queue::new((0..5).map(|index| (index, 0))), START);
        for expected_ms in [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000] {
            for line in pop_all(&mut queue, now) {
                queue.on_refused(line, Duration::ZERO, now);
            }
            now += Duration::from_millis(expected_ms);
            assert!(queue.is_held(now - Duration::from_millis(1)) && !queue.is_held(now));
        }
        let lines = pop_all(&mut queue, now);
        assert_eq!(lines.len(), 5);
        queue.on_done(lines[0]);
        queue.on_refused(lines[1], Duration::from_secs(2), now);
        assert_eq!(queue.held_until, now + Duration::from_secs(2));
        queue.resume();
        assert!(!queue.is_held(now));
    }

    #[test]
    fn a_model_that_is_not_loaded_does_not_block_the_others() {
        let mut queue = Queue::new([(0, 0), (1, 0), (2, 1)].into_iter());
        for line in [queue.pop(START).unwrap(), queue.pop(START).unwrap()] {
            queue.on_refused(line, Duration::ZERO, START);
            queue.postpone(line.model);
        }
        let models: Vec<usize> = pop_all(&mut queue, START).iter().map(|line| line.model).collect();
        assert_eq!(models, [1, 0, 0]);
    }

    #[test]
    fn lines_that_are_passed_over_let_the_others_run_and_then_back_off() {
        let mut queue = Queue::new((0..30).map(|index| (index, 0)));
        let mut done = 0;
        while !queue.is_held(START) {
            let line = queue.pop(START).unwrap();
            if line.index < 20 {
                queue.on_passed_over(line, MAX_BACKOFF, START);
            } else {
                queue.on_done(line);
                done += 1;
            }
        }
        assert_eq!((done, pop_all(&mut queue, START).len()), (10, 20));
    }

    #[test]
    fn a_line_that_is_set_aside_neither_blocks_nor_ends_the_job() {
        let mut queue = Queue::new((0..3).map(|index| (index, 0)));
        let long = queue.pop(START).unwrap();
        queue.set_aside(long);
        assert_eq!(pop_all(&mut queue, START).len(), 2);
        assert!(!queue.is_held(START) && !queue.has_runnable() && !queue.is_empty());
        assert_eq!(queue.restore(0, |_| true), 1);
        assert_eq!(queue.restore(1, |_| false), 0);
        assert_eq!(queue.peek(START), None);
        assert_eq!(queue.restore(0, |_| false), 0);
        assert_eq!(pop_all(&mut queue, START), [long]);
    }

    #[test]
    fn a_line_that_crashes_engines_fails_alone() {
        let (mut queue, mut now) = (Queue::new((0..10).map(|index| (index, 0))), START);
        let (mut failed, mut crashes) = (Vec::new(), 0);
        for _ in 0..30 {
            let running = pop_all(&mut queue, now);
            let is_crash = running.iter().any(|line| line.index == 4);
            crashes += u32::from(is_crash);
            for line in running {
                if !is_crash {
                    queue.on_done(line);
                } else if !queue.on_interrupted(line, now) {
                    failed.push(line.index);
                }
            }
            now += INTERRUPTED_DELAY;
        }
        assert!(queue.is_empty());
        assert_eq!((failed, crashes), (vec![4], limits::JOB_LINE_ATTEMPTS));
    }

    #[test]
    fn no_line_has_its_last_attempt_while_another_has_more_left() {
        let (mut queue, mut now) = (Queue::new((0..10).map(|index| (index, 0))), START);
        let mut crashes = 0;
        // One line at a time, as beside Macs that all keep failing. Each retry is due at once.
        while let Some(line) = queue.pop(now)
            && queue.on_interrupted(line, now)
        {
            crashes += 1;
            now += INTERRUPTED_DELAY;
        }
        assert_eq!(crashes, 10 * (limits::JOB_LINE_ATTEMPTS - 1));
    }

    #[test]
    fn a_line_gets_further_attempts_only_while_no_other_line_ends() {
        for (has_result, expected) in
            [(true, limits::JOB_LINE_ATTEMPTS), (false, limits::JOB_LINE_ATTEMPTS + MAX_PARDONS)]
        {
            let (mut queue, mut now) = (Queue::new((0..2).map(|index| (index, 0))), START);
            let [bad, good] = [(); 2].map(|()| queue.pop(now).unwrap());
            queue.on_engine_lost(bad, now);
            if has_result {
                queue.on_done(good);
            }

            let mut attempts = 1;
            while !queue.is_empty() && attempts < 100 {
                now += INTERRUPTED_DELAY;
                let line = queue.pop(now).unwrap();
                queue.on_engine_lost(line, now);
                attempts += 1;
            }
            assert_eq!(attempts, expected);
        }
    }

    #[test]
    fn a_line_whose_model_is_unloaded_again_and_again_runs_out_of_attempts() {
        let mut queue = Queue::new([(0, 0)].into_iter());
        let mut attempts = 0;
        while attempts < 100
            && let Some(mut line) = queue.pop(START)
        {
            attempts += 1;
            if line.on_unloaded() {
                queue.on_refused(line, Duration::ZERO, START);
            }
        }
        assert_eq!(attempts, MAX_UNLOADS);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

        #[test]
        fn every_line_ends_exactly_once(events in prop::collection::vec((0..6u8, 0..6usize), 0..200)) {
            let mut queue = Queue::new((0..30).map(|index| (index, index as usize / 10)));
            let (mut running, mut ended, mut now) = (Vec::new(), Vec::new(), START);
            for (event, which) in events.into_iter().chain([(0, 0); 100]) {
                now += MAX_BACKOFF;
                for model in queue.models_set_aside() {
                    queue.restore(model, |_| false);
                }
                let room = 6 - running.len();
                running.extend(std::iter::from_fn(|| queue.pop(now)).take(room));
                let Some(at) = which.checked_rem(running.len()) else {
                    continue;
                };
                let line = running.remove(at);
                match event {
                    0 => {
                        queue.on_done(line);
                        ended.push(line.index);
                    }
                    1 => ended.extend((!queue.on_interrupted(line, now)).then_some(line.index)),
                    2 => queue.on_refused(line, Duration::ZERO, now),
                    3 => queue.on_passed_over(line, Duration::ZERO, now),
                    4 => queue.set_aside(line),
                    _ => {
                        queue.on_refused(line, Duration::ZERO, now);
                        queue.postpone(line.model);
                    }
                }
            }
            ended.sort_unstable();
            prop_assert_eq!(ended, (0..30u32).collect::<Vec<_>>());
            prop_assert!(queue.is_empty());
        }
    }
}
