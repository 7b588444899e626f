//! The choice of the next token: a pure function of logits, parameters, history and position.

pub(crate) mod device;
pub(crate) mod draw;
mod noise;
pub(crate) mod penalties;
pub(crate) mod top_k;

use std::cmp::Ordering;

use pomona_common::Sampling;
use pomona_common::protocol::generation::TokenLogprob;

/// Chooses the token at `position` of the answer, from logits that have their biases and penalties.
///
/// In this order: `top_k`, `min_p` and `top_p` on the distribution, and temperature for the draw.
pub fn sample(logits: &[f32], sampling: &Sampling, position: u32) -> (u32, Option<TokenLogprob>) {
    let chosen =
        if sampling.temperature == 0.0 { likeliest(logits) } else { draw::draw(logits, sampling, position) };
    let logprob = sampling.top_logprobs.map(|top| report(logits, chosen, top));
    (chosen, logprob)
}

/// The first of the largest logits.
pub fn likeliest(logits: &[f32]) -> u32 {
    let mut best = 0;
    for (token, logit) in logits.iter().enumerate() {
        if *logit > logits[best] {
            best = token;
        }
    }
    best as u32
}

fn report(logits: &[f32], chosen: u32, top: u32) -> TokenLogprob {
    let max = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let sum: f64 = logits.iter().map(|l| f64::from(l - max).exp()).sum();
    let log_sum = sum.ln() as f32;
    let logprob = |token: usize| logits[token] - max - log_sum;
    let top = likeliest_tokens(logits, top as usize).into_iter();
    TokenLogprob {
        logprob: logprob(chosen as usize),
        top: top.map(|token| (token, logprob(token as usize))).collect(),
    }
}

/// The order of tokens from the likeliest on. Of equal logits the earlier token is first.
fn by_logit(logits: &[f32]) -> impl Fn(&u32, &u32) -> Ordering + Copy {
    |a, b| logits[*b as usize].total_cmp(&logits[*a as usize]).then(a.cmp(b))
}

/// The `count` likeliest tokens in that order, found in one pass over the vocabulary.
fn likeliest_tokens(logits: &[f32], count: usize) -> Vec<u32> {
    if count == 0 {
        return Vec::new();
    }

    let mut tokens = Vec::new();
    // The least logit of the best tokens so far, which most others do not exceed.
    let mut least = None;
    for (token, logit) in (0..).zip(logits) {
        if least.is_some_and(|least| logit.total_cmp(&least).is_le()) {
            continue;
        }
        tokens.push(token);
        if tokens.len() == 2 * count {
            tokens.select_nth_unstable_by(count - 1, by_logit(logits));
            tokens.truncate(count);
            least = Some(logits[tokens[count - 1] as usize]);
        }
    }

    tokens.sort_unstable_by(by_logit(logits));
    tokens.truncate(count);
    tokens
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn sampled(sampling: &Sampling, position: u32) -> u32 {
        sample(&[1.0, 2.0, 3.0, 0.0], sampling, position).0
    }

    #[test]
    fn greedy_picks_the_argmax() {
        assert_eq!(sampled(&Sampling::greedy(), 0), 2);
    }

    #[test]
    fn sampling_depends_only_on_seed_and_position() {
        let sampling = Sampling { seed: 9, ..Sampling::default() };
        let first: Vec<u32> = (0..50).map(|position| sampled(&sampling, position)).collect();
        let again: Vec<u32> = (0..50).map(|position| sampled(&sampling, position)).collect();
        assert_eq!(first, again);
        let other = Sampling { seed: 10, ..Sampling::default() };
        assert_ne!(first, (0..50).map(|position| sampled(&other, position)).collect::<Vec<_>>());
    }

    #[test]
    fn samples_follow_the_distribution() {
        let sampling = Sampling { seed: 1, ..Sampling::default() };
        let mut counts = [0.0; 4];
        for position in 0..20_000 {
            counts[sampled(&sampling, position) as usize] += 1.0 / 20_000.0;
        }
        let total: f64 = [1.0f64, 2.0, 3.0, 0.0].iter().map(|l| l.exp()).sum();
        for (token, logit) in [1.0f64, 2.0, 3.0, 0.0].iter().enumerate() {
            let expected = logit.exp() / total;
            assert!((counts[token] - expected).abs() < 0.01, "{token}: {} {expected}", counts[token]);
        }
    }

    #[test]
    fn sampling_filters_restrict_candidates() {
        let only =
            |sampling: &Sampling| -> BTreeSet<u32> { (0..500).map(|p| sampled(sampling, p)).collect() };
        let base = Sampling { temperature: 2.0, ..Sampling::default() };
        assert_eq!(only(&Sampling { top_k: 2, ..base.clone() }), BTreeSet::from([1, 2]));
        assert_eq!(only(&Sampling { top_p: 0.5, ..base.clone() }), BTreeSet::from([2]));
        assert_eq!(only(&Sampling { min_p: 0.3, ..base.clone() }), BTreeSet::from([1, 2]));
        assert_eq!(only(&base).len(), 4);
    }

    #[test]
    fn log_probabilities_are_normalised_and_ordered() {
        let sampling = Sampling { top_logprobs: Some(4), ..Sampling::greedy() };
        let (_, logprob) = sample(&[1.0, 2.0, 3.0, 0.0], &sampling, 0);
        let top = logprob.map_or_default(|l| l.top);
        assert_eq!(top.iter().map(|t| t.0).collect::<Vec<_>>(), [2, 1, 0, 3]);
        let mass: f32 = top.iter().map(|t| t.1.exp()).sum();
        assert!((mass - 1.0).abs() < 1e-5);
    }

    #[test]
    fn one_pass_finds_the_tokens_that_a_whole_sort_finds() {
        let with_ties: Vec<_> = (0..500).map(|token| (draw::mix(token) % 40) as f32).collect();
        let rising: Vec<_> = (0..500).map(|token| token as f32).collect();
        let mut masked = vec![f32::NEG_INFINITY; 500];
        masked[321] = 0.0;

        for logits in [with_ties, rising, masked] {
            let mut sorted: Vec<_> = (0..500).collect();
            sorted.sort_by(by_logit(&logits));
            for count in [0, 1, 20, 250, 500, 900] {
                assert_eq!(likeliest_tokens(&logits, count), sorted[..count.min(500)], "{count}");
            }
        }
    }
}
