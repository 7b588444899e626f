//! Turns the times of answers into the intervals that rates are computed over.

use super::client::Answer;

/// Least share of all tokens that must arrive while every stream is running.
const MIN_OVERLAP: f64 = 0.25;

/// Tokens that were computed between two moments of a run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Interval {
    pub(super) from_s: f64,
    pub(super) to_s: f64,
    pub(super) tokens: f64,
}

impl Interval {
    pub(super) fn seconds(self) -> f64 {
        self.to_s - self.from_s
    }

    pub(super) fn tok_s(self) -> f64 {
        self.tokens / self.seconds()
    }
}

/// From the request to its first token, with the tokens that no cache had.
pub(super) fn prefill(answer: &Answer) -> Result<Interval, &'static str> {
    let computed = answer.prompt_tokens.saturating_sub(answer.cached_tokens.unwrap_or(0));
    if computed <= answer.prompt_tokens / 2 {
        return Err("most of the prompt came from a cache");
    }
    let first_s = answer.arrivals_s.first().filter(|first_s| **first_s > answer.sent_s);
    Ok(Interval { from_s: answer.sent_s, to_s: *first_s.ok_or("no token arrived")?, tokens: computed as f64 })
}

/// The time in which all answers were running, so that it holds no prefill.
pub(super) fn decode(answers: &[Answer]) -> Result<Interval, &'static str> {
    let (mut from_s, mut to_s) = (f64::MIN, f64::MAX);
    for answer in answers {
        let [first_s, _, .., last_s] = answer.arrivals_s[..] else {
            return Err("an answer came in too few pieces to be timed");
        };
        (from_s, to_s) = (from_s.max(first_s), to_s.min(last_s));
    }
    let (mut tokens, mut all) = (0.0, 0.0);
    for answer in answers {
        // An event may hold several tokens, and only their sum is reported.
        let (later, later_tokens) = (&answer.arrivals_s[1..], answer.tokens.saturating_sub(1) as f64);
        let inside = later.iter().filter(|at_s| **at_s > from_s && **at_s <= to_s).count();
        tokens += later_tokens * inside as f64 / later.len() as f64;
        all += later_tokens;
    }
    if tokens > MIN_OVERLAP * all {
        Ok(Interval { from_s, to_s, tokens })
    } else {
        Err("the server did not run all streams at once")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An answer with one event in each of these seconds.
    fn answer(seconds: std::ops::RangeInclusive<u32>, tokens: u64) -> Answer {
        Answer {
            arrivals_s: seconds.map(f64::from).collect(),
            prompt_tokens: 1000,
            tokens,
            ..Answer::default()
        }
    }

    #[test]
    fn cached_tokens_never_count_as_prefill() {
        let rate = |cached_tokens| {
            let answer = Answer { cached_tokens, ..answer(10..=20, 11) };
            prefill(&answer).map(Interval::tok_s)
        };
        assert_eq!((rate(None), rate(Some(100))), (Ok(100.0), Ok(90.0)));
        assert!(rate(Some(999)).is_err());
    }

    #[test]
    fn decode_counts_reported_tokens_after_the_first() {
        assert_eq!(decode(&[answer(10..=20, 11)]).map(Interval::tok_s), Ok(1.0));
        assert_eq!(decode(&[answer(10..=20, 31)]).map(Interval::tok_s), Ok(3.0));
        assert!(decode(&[answer(10..=11, 256)]).is_err());
    }

    #[test]
    fn streams_are_timed_only_while_all_run() {
        let both = decode(&[answer(1..=11, 11), answer(5..=15, 11)]).unwrap();
        assert_eq!((both.from_s, both.to_s, both.tok_s()), (5.0, 11.0, 2.0));
        assert!(decode(&[answer(1..=11, 11), answer(12..=22, 11)]).is_err());
        assert!(decode(&[answer(1..=11, 11), answer(10..=20, 11)]).is_err());
    }
}
