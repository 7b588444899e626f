//! The speed of this node's interactive answers, for the gates.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use pomona_common::machine::gate_counters::FirstToken;
use pomona_common::{Accounting, Class, Request, Slo, limits};

use crate::supervisor::view::EngineView;

#[derive(Default)]
pub(super) struct AnswerStats {
    /// Interactive answers that have ended.
    ended: u64,
    /// The latest of them, the newest last.
    first_tokens: VecDeque<FirstToken>,
    /// Best prefill times of the answers in `first_tokens`, by answer number.
    best_prefill_ms: BTreeMap<u64, u32>,
    /// Answers whose speed could be compared with their service level.
    measured: u64,
    slow: u64,
}

impl AnswerStats {
    /// Counts a finished answer. Interactive ones are compared with their service level.
    pub(super) fn note_answer(
        &mut self,
        request: &Request,
        accounting: &Accounting,
        slo: &Slo,
        best_prefill_ms: Option<u32>,
    ) {
        if !is_judged(request) {
            return;
        }
        // Servers of other programs may send several tokens at once.
        if request.task.text().is_none()
            && let Some(is_slow) = slo.is_slow(accounting.completion_tokens, accounting.decode_ms)
        {
            self.measured += 1;
            self.slow += u64::from(is_slow);
        }
        // The gate would take a tower's time for a slow prefill.
        if accounting.completion_tokens > 0 && !request.computes_images(accounting.cached_tokens) {
            let ttft_ms = accounting.queue_ms + accounting.prefill_ms;
            let first = FirstToken {
                model: request.model.clone(),
                uncached: accounting.prompt_tokens.saturating_sub(accounting.cached_tokens),
                ttft_ms: ttft_ms as f32,
                took_ms: (ttft_ms + accounting.decode_ms) as u32,
                given_up: false,
            };
            self.note_first_token(first, best_prefill_ms);
        }
    }

    /// Records a client that gave up before the first token, as editors do: the slowest case of all.
    pub(super) fn note_given_up(
        &mut self,
        request: &Request,
        waited: Duration,
        best_prefill_ms: Option<u32>,
    ) {
        if !is_judged(request) {
            return;
        }
        let waited_ms = waited.as_secs_f32() * 1e3;
        let first = FirstToken {
            model: request.model.clone(),
            uncached: match request.task.text() {
                Some(text) => text.prompt_tokens,
                None => u32::try_from(request.prompt.len()).unwrap_or(u32::MAX),
            },
            ttft_ms: waited_ms,
            took_ms: waited_ms as u32,
            given_up: true,
        };
        self.note_first_token(first, best_prefill_ms);
    }

    pub(super) fn describe(&self, view: &mut EngineView) {
        view.answers = self.ended;
        view.first_tokens.clone_from(&self.first_tokens);
        view.best_prefill_ms.clone_from(&self.best_prefill_ms);
        view.speeds.answers = self.measured;
        view.speeds.slow = self.slow;
    }

    fn note_first_token(&mut self, first: FirstToken, best_prefill_ms: Option<u32>) {
        self.ended += 1;
        self.first_tokens.push_back(first);
        self.best_prefill_ms.extend(best_prefill_ms.map(|best_ms| (self.ended, best_ms)));
        if self.first_tokens.len() > limits::FIRST_TOKENS {
            self.first_tokens.pop_front();
            self.best_prefill_ms.remove(&(self.ended - limits::FIRST_TOKENS as u64));
        }
    }
}

/// Whether the speed of an answer says something of this node: that of a resumed one, or of an encoding, does not.
fn is_judged(request: &Request) -> bool {
    request.class == Class::Interactive && request.resume.is_empty() && request.task.encoding().is_none()
}

#[cfg(test)]
mod tests {
    use pomona_common::SloSet;
    use pomona_common::request::PromptImage;

    use super::*;

    #[test]
    fn a_first_token_after_a_new_image_is_not_judged() {
        let mut request = Request::new("m".parse().unwrap());
        request.images.push(PromptImage { start: 0, end: 8, width: 64, height: 128, file: [0].into() });
        let (mut stats, slo) = (AnswerStats::default(), SloSet::in_force(None, Class::Interactive));
        for (cached_tokens, judged) in [(0, 0), (8, 1)] {
            let accounting = Accounting {
                prompt_tokens: 20,
                cached_tokens,
                completion_tokens: 1,
                ..Accounting::default()
            };
            stats.note_answer(&request, &accounting, &slo, None);
            assert_eq!(stats.first_tokens.len(), judged);
        }
    }

    #[test]
    fn best_prefills_are_kept_by_number_for_the_reported_answers() {
        let (mut stats, request) = (AnswerStats::default(), Request::new("m".parse().unwrap()));
        let answers = limits::FIRST_TOKENS as u32 + 3;
        for number in 1..=answers {
            stats.note_given_up(&request, Duration::ZERO, Some(10 * number));
        }

        let expected = (4..=answers).map(|number| (u64::from(number), 10 * number));
        assert_eq!(stats.best_prefill_ms, expected.collect());
    }
}
