//! The length of answers whose client names none, under a key's token limits.

use pomona_common::policy::key::KeyTerms;
use pomona_common::{ModelName, limits};

/// Lengths to try to reserve for each of `answers` answers, the longest first; `None` without a token limit.
///
/// The shorter one takes at most half of what the tightest limit leaves, so that the next request fits too.
pub fn default_answer_lengths(
    terms: &KeyTerms,
    model: &ModelName,
    prompt_tokens: u64,
    answers: u64,
) -> Option<[u32; 2]> {
    let applicable = std::iter::once(&terms.limits).chain(terms.of_models.get(model));
    let token_limits = applicable.flat_map(|limits| [limits.tokens_per_minute, limits.tokens_per_day]);
    let tightest = token_limits.flatten().min()?;
    let share = tightest.saturating_sub(prompt_tokens) / 2 / answers.max(1);
    let short = share.clamp(1, limits::SHORT_MAX_TOKENS.into()) as u32;
    Some([limits::DEFAULT_MAX_TOKENS, short])
}

/// Tokens to reserve for a line of a batch job, whose length no limit changes. `asked` is the longest that all its
/// `answers` may get together, if the line names a length.
///
/// Where that is open, or more than the limits admit in reasonable time, a short answer is reserved. The rest is charged
/// as it is generated, and later lines wait for it.
pub fn line_reservation(
    terms: &KeyTerms,
    model: &ModelName,
    prompt_tokens: u64,
    (asked, answers): (Option<u64>, u64),
) -> u64 {
    let applicable = std::iter::once(&terms.limits).chain(terms.of_models.get(model));
    let bounds = applicable.flat_map(|limits| {
        let half_minute = limits.tokens_per_minute.map(|limit| limit / 2);
        [half_minute, limits.tokens_per_day]
    });
    let bound = bounds.flatten().min().unwrap_or(u64::MAX);
    let lengths = default_answer_lengths(terms, model, prompt_tokens, answers);
    let short = lengths.map_or(0, |[_, short]| u64::from(short) * answers);
    let answer_tokens = match asked {
        Some(asked) if prompt_tokens.saturating_add(asked) <= bound => asked,
        Some(asked) => asked.min(short),
        None => short,
    };
    prompt_tokens.saturating_add(answer_tokens)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_reserves_its_length_only_where_the_limits_admit_it() {
        for (limit, prompt_tokens, asked, expected) in [
            (("tpm", 50_000), 10, Some(4000), 4010),
            (("tpm", 50_000), 10, None, 1034),
            (("tpm", 50_000), 10, Some(49_000), 1034),
            (("tpm", 50_000), 100_000, Some(500), 100_001),
            (("m:tokens_per_day", 1000), 10, Some(990), 1000),
            (("m:tokens_per_day", 1000), 10, Some(991), 505),
        ] {
            let mut terms = KeyTerms::default();
            terms.set_limit(limit.0, Some(limit.1)).unwrap();
            let reserved = line_reservation(&terms, &"m".parse().unwrap(), prompt_tokens, (asked, 1));
            assert_eq!(reserved, expected, "{limit:?} {prompt_tokens} {asked:?}");
        }
    }

    #[test]
    fn default_max_tokens_fits_the_tightest_model_limit() {
        let short = |limits: &[(&str, u64)], prompt_tokens, answers| {
            let mut terms = KeyTerms::default();
            for (name, limit) in limits {
                terms.set_limit(name, Some(*limit)).unwrap();
            }
            let lengths = default_answer_lengths(&terms, &"m".parse().unwrap(), prompt_tokens, answers);
            lengths.map(|[_, short]| short)
        };
        assert_eq!(short(&[("tpm", 1000)], 10, 1), Some(495));
        assert_eq!(short(&[("tpm", 1000)], 40, 4), Some(120));
        assert_eq!(short(&[("tpm", 1000)], 13_000, 1), Some(1));
        assert_eq!(short(&[("tpm", 200_000)], 100_000, 1), Some(1024));
        assert_eq!(short(&[("tpm", 9000), ("m:tokens_per_day", 210)], 10, 1), Some(100));
        assert_eq!(short(&[("rpm", 5), ("other:tpm", 100)], 10, 1), None);
    }
}
