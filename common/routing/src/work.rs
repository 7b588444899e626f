//! Estimates how long a machine takes for a request.

use std::time::Duration;

use pomona_common::machine::speed::ModelSpeed;
use pomona_common::{Request, Task};

/// Longest answer that is expected. Most clients allow far more tokens than they get.
const USUAL_ANSWER_TOKENS: u32 = 500;

/// The tokens that a request makes an engine compute.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Work {
    /// The prompt and the answer so far.
    pub prompt: u32,
    /// Expected rest of the answer.
    pub answer: u32,
}

impl Work {
    /// For a warm-up, that of the answer which follows it.
    pub fn of(request: &Request) -> Self {
        let count = |tokens: usize| u32::try_from(tokens).unwrap_or(u32::MAX);
        let max_tokens = match request.task {
            Task::WarmUp { max_tokens } => max_tokens,
            Task::Encode(_) => 0,
            _ => request.max_tokens,
        };
        let rest = max_tokens.saturating_sub(count(request.resume.len()));
        Self {
            prompt: count(request.prompt.len() + request.resume.len()),
            answer: rest.min(USUAL_ANSWER_TOKENS),
        }
    }

    /// Time until the last token on a machine that has `cached` tokens of the prompt, and shares its device with
    /// `running` other requests. `None` if a speed that it depends on is not measured.
    pub fn time(self, speed: &ModelSpeed, cached: u32, running: u32) -> Option<Duration> {
        let prefill =
            if cached < self.prompt { speed.prefill_time(cached..self.prompt)? } else { Duration::ZERO };
        let decode = match self.answer {
            0 => Duration::ZERO,
            tokens => speed.decode_time(tokens)?,
        };
        let alone = prefill.saturating_add(decode);
        Some(alone.saturating_mul(running.saturating_add(1)))
    }

    /// The best measured prefill and the best measured decoding among these, which stand in for unknown speeds.
    pub fn fastest(self, speeds: impl IntoIterator<Item = ModelSpeed>) -> ModelSpeed {
        let mut fastest = ModelSpeed::default();
        for speed in speeds {
            let prefill = |speed: &ModelSpeed| speed.prefill_time(0..self.prompt).unwrap_or(Duration::MAX);
            if prefill(&speed) < prefill(&fastest) {
                fastest.prefill_ns_per_token = speed.prefill_ns_per_token;
                fastest.context_unit = speed.context_unit;
            }
            let decodes = [fastest.decode_ns_per_token, speed.decode_ns_per_token];
            fastest.decode_ns_per_token = decodes.into_iter().flatten().min();
        }
        fastest
    }

    /// As [`time`](Self::time), with the [`fastest`](Self::fastest) speeds for unknown ones. A part whose speed no
    /// machine has measured counts as nothing.
    pub fn least_time(
        self,
        own: Option<ModelSpeed>,
        fastest: &ModelSpeed,
        cached: u32,
        running: u32,
    ) -> Duration {
        let own = own.unwrap_or_default();
        let prefill = own.prefill_ns_per_token.map_or(fastest, |_| &own);
        let decode = own.decode_ns_per_token.or(fastest.decode_ns_per_token);
        let speed = ModelSpeed {
            prefill_ns_per_token: prefill.prefill_ns_per_token.or(Some(0)),
            decode_ns_per_token: decode.or(Some(0)),
            ..*prefill
        };
        self.time(&speed, cached, running).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speed(prefill_ms: Option<u64>, decode_ms: Option<u64>) -> ModelSpeed {
        ModelSpeed {
            prefill_ns_per_token: prefill_ms.map(|ms| ms * 1_000_000),
            context_unit: 1000,
            decode_ns_per_token: decode_ms.map(|ms| ms * 1_000_000),
            staging: None,
        }
    }

    const WORK: Work = Work { prompt: 2000, answer: 100 };

    #[test]
    fn expected_answer_is_the_rest_up_to_a_usual_length() {
        let answer = |task, max_tokens| {
            let request =
                Request { task, max_tokens, resume: vec![7; 30], ..Request::new("m".parse().unwrap()) };
            let work = Work::of(&request);
            assert_eq!(work.prompt, 31);
            work.answer
        };
        assert_eq!(answer(Task::Generate, 100), 70);
        assert_eq!(answer(Task::Generate, 32_000), 500);
        assert_eq!(answer(Task::WarmUp { max_tokens: 100 }, 31), 70);
    }

    #[test]
    fn time_counts_the_uncached_prompt_the_answer_and_the_load() {
        let ms = |speed, cached, running| WORK.time(&speed, cached, running).map(|time| time.as_millis());
        let known = speed(Some(1), Some(10));
        assert_eq!(ms(known, 0, 0), Some(5000));
        assert_eq!(ms(known, 1000, 0), Some(3500));
        assert_eq!(ms(known, 1000, 2), Some(10_500));
        assert_eq!(ms(speed(None, Some(10)), 0, 0), None);
        assert_eq!(ms(speed(None, Some(10)), 9000, 0), Some(1000));
        assert_eq!(ms(speed(Some(1), None), 0, 0), None);
    }

    #[test]
    fn unknown_speeds_count_as_the_fastest() {
        let fastest = WORK.fastest([speed(Some(4), Some(10)), speed(Some(1), None), speed(None, Some(30))]);
        assert_eq!(fastest, speed(Some(1), Some(10)));
        let seconds = |own| WORK.least_time(own, &fastest, 0, 0).as_secs();
        let own = [None, Some(speed(None, Some(30))), Some(speed(Some(4), None))];
        assert_eq!(own.map(seconds), [5, 7, 17]);
    }

    #[test]
    fn absurd_figures_of_a_peer_saturate() {
        let absurd = ModelSpeed {
            prefill_ns_per_token: Some(u64::MAX),
            decode_ns_per_token: Some(u64::MAX),
            ..ModelSpeed::default()
        };
        assert_eq!(WORK.time(&absurd, 0, u32::MAX), Some(Duration::MAX));
    }
}
