//! Whether some interactive answers begin far later than most: p95 over p50 of their TTFT.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::machine::gate_counters::FirstToken;
use pomona_common::quantile::nearest_rank;
use pomona_common::{Class, ModelName, Slo};

/// Time for which answers count.
pub(super) const ANSWER_WINDOW: Duration = Duration::from_mins(5);
/// Answers of similar length that are needed to tell their tail.
pub(super) const MIN_ANSWERS: usize = 20;
/// Limit on answers that are kept per node.
const MAX_ANSWERS: usize = 1024;
/// Uncached prompt tokens up to which prefill takes next to no time. Above, answers are of similar length when these
/// are within a factor of two.
const SHORT_PROMPT_TOKENS: u32 = 64;

/// An answer that counts.
#[derive(Debug, Clone)]
struct Answer {
    first: FirstToken,
    best_prefill_ms: Option<u32>,
    began: Duration,
}

impl Answer {
    /// Time to first token as a share of the budget that reports judge by; 0 if there is none.
    fn of_budget(&self, slo: &Slo) -> f32 {
        let budget =
            slo.measured_ttft_budget_ms(Class::Interactive, self.first.uncached, self.best_prefill_ms);
        budget.map_or(0.0, |budget_ms| self.first.ttft_ms / budget_ms as f32)
    }
}

/// The answers of one node.
#[derive(Debug, Clone, Default)]
pub(super) struct Tail {
    answers: VecDeque<Answer>,
    /// The node's counter in its last report; `None` before the first one.
    counted: Option<u64>,
    /// Earlier answers do not count: a remedy was applied then.
    anew_since: Duration,
}

impl Tail {
    /// Records the new ones among a node's latest answers, and returns them; all, in its first report.
    pub(super) fn take<'a>(
        &mut self,
        answers: u64,
        latest: &'a [FirstToken],
        best_prefill_ms: &BTreeMap<u64, u32>,
        slo: &Slo,
        now: Duration,
    ) -> &'a [FirstToken] {
        let new = match self.counted {
            Some(counted) if counted <= answers => answers - counted,
            _ => answers,
        };
        let is_first = self.counted.replace(answers).is_none();
        if is_first {
            self.anew_since = now;
        }
        let new = usize::try_from(new).unwrap_or(usize::MAX).min(latest.len());
        let new = &latest[latest.len() - new..];
        // The age of answers in the first report is unknown.
        for (first, number) in new.iter().zip(answers - new.len() as u64..answers).filter(|_| !is_first) {
            let answer = Answer {
                first: first.clone(),
                best_prefill_ms: best_prefill_ms.get(&(number + 1)).copied(),
                began: now.saturating_sub(Duration::from_millis(first.took_ms.into())),
            };
            // Answers that were given up within their budget tell nothing.
            if answer.began >= self.anew_since && !(first.given_up && answer.of_budget(slo) <= 1.0) {
                self.answers.push_back(answer);
            }
        }
        self.answers.retain(|answer| now.saturating_sub(answer.began) <= ANSWER_WINDOW);
        while self.answers.len() > MAX_ANSWERS {
            self.answers.pop_front();
        }
        new
    }

    /// Starts again after a remedy.
    pub(super) fn begin_anew(&mut self, now: Duration) {
        self.answers.clear();
        self.anew_since = now;
    }

    /// Drops the answers that began before `since`.
    pub(super) fn count_from(&mut self, since: Duration) {
        self.answers.retain(|answer| answer.began >= since);
        self.anew_since = self.anew_since.max(since);
    }

    /// Whether an answer that began after `since` was over its budget.
    pub(super) fn has_late_answer(&self, since: Duration, slo: &Slo) -> bool {
        self.answers.iter().any(|answer| answer.began > since && answer.of_budget(slo) > 1.0)
    }

    /// The largest p95 over p50 among answers of one model to prompts of similar length, if that p95 is over budget; 0
    /// when there is none. `None` while too few answers are known since the last remedy.
    pub(super) fn measure(&self, slo: &Slo, now: Duration) -> Option<f32> {
        let mut alike: BTreeMap<(&ModelName, u32), Vec<(f32, f32)>> = BTreeMap::new();
        for answer in &self.answers {
            let one = &answer.first;
            let length = (one.uncached / SHORT_PROMPT_TOKENS).checked_ilog2().map_or(0, |log| log + 1);
            let bucket = alike.entry((&one.model, length)).or_default();
            bucket.push((one.ttft_ms, answer.of_budget(slo)));
        }
        let sampled = alike.values().filter(|bucket| bucket.len() >= MIN_ANSWERS);
        let mut tails = sampled
            .map(|bucket| {
                let ttft_ms = bucket.iter().map(|(ttft_ms, _)| *ttft_ms);
                let of_budget = bucket.iter().map(|(_, of_budget)| *of_budget);
                let [p50, p95] = quantiles(ttft_ms);
                let is_late = quantiles(of_budget)[1] > 1.0;
                if is_late { p95 / p50.max(1.0) } else { 0.0 }
            })
            .peekable();
        let is_young = now.saturating_sub(self.anew_since) < ANSWER_WINDOW;
        if tails.peek().is_none() && is_young {
            return None;
        }
        Some(tails.fold(0.0, f32::max))
    }
}

/// The median and the 95th percentile, by nearest rank.
fn quantiles(values: impl Iterator<Item = f32>) -> [f32; 2] {
    let mut samples: Vec<f64> = values.map(f64::from).collect();
    [50, 95].map(|percent| nearest_rank(&mut samples, percent).unwrap_or_default() as f32)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLO: Slo = Slo::of(Class::Interactive);

    fn report_answers(tail: &mut Tail, answers: &[(u32, f32)], counted: &mut u64, now: Duration) {
        for (uncached, ttft_ms) in answers {
            *counted += 1;
            let one = FirstToken {
                model: "m".parse().unwrap_or_else(|error| panic!("{error}")),
                uncached: *uncached,
                ttft_ms: *ttft_ms,
                took_ms: 0,
                given_up: false,
            };
            tail.take(*counted, &[one], &BTreeMap::new(), &SLO, now);
        }
    }

    #[test]
    fn tail_needs_an_outlier_among_similar_prompts_over_budget() {
        let s = Duration::from_secs;
        let start = s(1000);
        let new = || {
            let mut tail = Tail::default();
            tail.take(7, &[], &BTreeMap::new(), &SLO, start);
            (tail, 7)
        };
        // Long prompts take longer, which is no tail.
        let (mut tail, mut counted) = new();
        let mixed: Vec<(u32, f32)> = (0..200)
            .map(|i| match i % 4 {
                0 => (30, 100.0),
                1 => (300, 900.0),
                2 => (1200, 3600.0),
                _ => (5000, 15_000.0),
            })
            .collect();
        report_answers(&mut tail, &mixed, &mut counted, start);
        assert_eq!(tail.measure(&SLO, start), Some(1.0), "all that are as long take as long");
        // Nor is a wide one that is within budget.
        let (mut tail, mut counted) = new();
        let quick: Vec<(u32, f32)> = (0..100).map(|i| (30, if i % 10 == 0 { 700.0 } else { 50.0 })).collect();
        report_answers(&mut tail, &quick, &mut counted, start);
        assert_eq!(tail.measure(&SLO, start), Some(0.0));
        let (mut tail, mut counted) = new();
        let slow: Vec<(u32, f32)> =
            (0..100).map(|i| (30, if i % 10 == 0 { 3000.0 } else { 300.0 })).collect();
        report_answers(&mut tail, &slow, &mut counted, start);
        assert_eq!(tail.measure(&SLO, start), Some(10.0));
        // What is late is what was promised sooner.
        let lenient = Slo { ttft_ms: 10_000, ..SLO };
        let none = Slo { ttft_ms: 0, ttft_us_per_token: 0, ..SLO };
        assert_eq!([lenient, none].map(|slo| tail.measure(&slo, start)), [Some(0.0); 2]);
        // What was before something was done does not count, and few answers say nothing at first.
        tail.begin_anew(start);
        assert_eq!(tail.measure(&SLO, start), None);
        report_answers(&mut tail, &slow[..19], &mut counted, start + s(1));
        assert_eq!(tail.measure(&SLO, start + s(1)), None);
        report_answers(&mut tail, &slow[..1], &mut counted, start + s(2));
        assert_eq!(tail.measure(&SLO, start + s(2)), Some(10.0));
        tail.take(counted, &[], &BTreeMap::new(), &SLO, start + s(400));
        assert_eq!(tail.measure(&SLO, start + s(400)), Some(0.0));
    }

    #[test]
    fn cancelled_request_counts_only_if_already_late() {
        let mut tail = Tail::default();
        let one = |ttft_ms| FirstToken {
            model: "m".parse().unwrap_or_else(|error| panic!("{error}")),
            uncached: 20,
            ttft_ms,
            took_ms: 0,
            given_up: true,
        };
        tail.take(0, &[], &BTreeMap::new(), &SLO, Duration::ZERO);
        tail.take(2, &[one(100.0), one(5000.0)], &BTreeMap::new(), &SLO, Duration::ZERO);
        assert_eq!(tail.answers.len(), 1);
    }

    #[test]
    fn samples_are_deduplicated_and_reset_on_restart() {
        let mut tail = Tail::default();
        let one = FirstToken {
            model: "m".parse().unwrap_or_else(|error| panic!("{error}")),
            uncached: 1,
            ttft_ms: 1.0,
            took_ms: 0,
            given_up: false,
        };
        let latest = vec![one; 5];
        for (answers, known) in [(5, 0), (5, 0), (7, 2), (7, 2), (100, 7), (3, 10)] {
            tail.take(answers, &latest, &BTreeMap::new(), &SLO, Duration::ZERO);
            assert_eq!(tail.answers.len(), known, "{answers}");
        }
    }

    #[test]
    fn budget_follows_the_machines_best_prefill_as_in_reports() -> Result<(), pomona_common::id::IdError> {
        let usual =
            FirstToken { model: "m".parse()?, uncached: 600, ttft_ms: 1000.0, took_ms: 0, given_up: false };
        // The same number of tokens, at the end of a long conversation.
        let deep = FirstToken { ttft_ms: 9000.0, ..usual.clone() };
        let latest = [vec![usual; 18], vec![deep; 2]].concat();

        for (deep_best_ms, expected) in [(8000, 0.0), (1000, 9.0)] {
            let best_ms = |number| (number, if number > 25 { deep_best_ms } else { 1000 });
            let mut tail = Tail::default();
            tail.take(7, &[], &BTreeMap::new(), &SLO, Duration::ZERO);
            tail.take(27, &latest, &(8..=27).map(best_ms).collect(), &SLO, Duration::ZERO);
            assert_eq!(tail.measure(&SLO, Duration::ZERO), Some(expected));
        }
        Ok(())
    }
}
