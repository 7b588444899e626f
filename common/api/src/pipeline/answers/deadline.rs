//! The deadline of a request: the time by which one of its answers has to make progress.

use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::stall::StallDetector;
use pomona_common::{Failure, ModelName};
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct Deadline {
    /// One for each answer, until it ends.
    detectors: Vec<Option<StallDetector>>,
    /// Least limit while queued, so that the queue's own refusal comes first.
    queue_wait: Duration,
    is_queued: bool,
    /// The model whose memory the request waits for, while it does.
    behind: Option<ModelName>,
    last_progress: Instant,
}

impl Deadline {
    pub(crate) fn new(detectors: impl Iterator<Item = StallDetector>, queue_wait: Duration) -> Self {
        Self {
            detectors: detectors.map(Some).collect(),
            queue_wait,
            is_queued: true,
            behind: None,
            last_progress: Instant::now(),
        }
    }

    pub(crate) fn observe(&mut self, choice: usize, event: &GenerationEvent) {
        let detector = &mut self.detectors[choice];
        if detector.as_mut().is_some_and(|detector| detector.observe(event)) {
            self.last_progress = Instant::now();
        }
        if matches!(event, GenerationEvent::Finished { .. }) {
            *detector = None;
        }

        (self.is_queued, self.behind) = match event {
            // After a failover, the answer is in the queue of its new target.
            GenerationEvent::GrantedBy(_) | GenerationEvent::Parked { behind: None } => (true, None),
            GenerationEvent::Parked { behind } => (false, behind.clone()),
            _ => (false, None),
        };
    }

    /// The failure of a request for `model` at the deadline.
    pub(crate) fn failure(&self, model: &ModelName) -> Failure {
        let limit_s = self.limit().as_secs();
        let Some(behind) = &self.behind else {
            return Failure::TimedOut { limit_s };
        };

        let cause = format!("it waited {limit_s} s for the memory of `{behind}`, which stayed in use");
        Failure::not_loaded(model, format!("{cause}; try again later, or pull it on another machine"))
    }

    /// Time limit from the last progress. Answers of one request may wait for each other, so the longest one counts.
    pub(crate) fn limit(&self) -> Duration {
        let limits = self.detectors.iter().flatten().map(StallDetector::limit);
        let queue_wait = self.is_queued.then_some(self.queue_wait);
        limits.chain(queue_wait).max().unwrap_or_default()
    }

    pub(crate) fn at(&self) -> Instant {
        self.last_progress + self.limit()
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::timeouts::ProgressTimeouts;
    use pomona_common::{Accounting, Class, FinishReason};

    use super::*;

    fn deadline(prompts: &[u32]) -> Deadline {
        let timeouts = ProgressTimeouts { progress_s: 10, batch_progress_s: 10, min_prefill_tok_s: 100 };
        let detector = |tokens: &u32| StallDetector::new(timeouts, Class::Interactive, *tokens);
        Deadline::new(prompts.iter().map(detector), Duration::from_secs(35))
    }

    fn left_s(deadline: &Deadline) -> u64 {
        (deadline.at() - Instant::now()).as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn progress_extends_the_deadline_and_queue_wait_is_preserved() {
        let mut deadline = deadline(&[100]);
        assert_eq!(left_s(&deadline), 35);
        deadline.observe(0, &GenerationEvent::Granted);
        assert_eq!(left_s(&deadline), 11);
        for _ in 0..1000 {
            deadline.observe(0, &GenerationEvent::Progress);
            tokio::time::advance(Duration::from_secs(9)).await;
            assert_eq!(left_s(&deadline), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_prefill_deadline_survives_sibling_completions() {
        let mut deadline = deadline(&[100, 100_000]);
        deadline.observe(0, &GenerationEvent::Text("a".into()));
        let finished =
            GenerationEvent::Finished { reason: FinishReason::Stop, accounting: Accounting::default() };
        deadline.observe(0, &finished);
        assert_eq!(left_s(&deadline), 1010);
        deadline.observe(1, &GenerationEvent::Text("b".into()));
        assert_eq!(left_s(&deadline), 10);
    }
}
