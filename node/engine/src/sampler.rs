//! The choice of the next token: a pure function of logits, parameters, history and position.

pub(crate) mod device;
pub(crate) mod draw;
mod noise;
pub(crate) mod penalties;
mod top_k;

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
    let mut order: Vec<usize> = (0..logits.len()).collect();
    let top = (top as usize).min(order.len());
    if top > 0 && top < order.len() {
        order.select_nth_unstable_by(top - 1, |a, b| logits[*b].total_cmp(&logits[*a]));
    }
    order.truncate(top);
    order.sort_unstable_by(|a, b| logits[*b].total_cmp(&logits[*a]).then(a.cmp(b)));
    TokenLogprob {
        logprob: logprob(chosen as usize),
        top: order.into_iter().map(|token| (token as u32, logprob(token))).collect(),
    }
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
        let top = logprob.map(|l| l.top).unwrap_or_default();
        assert_eq!(top.iter().map(|t| t.0).collect::<Vec<_>>(), [2, 1, 0, 3]);
        let mass: f32 = top.iter().map(|t| t.1.exp()).sum();
        assert!((mass - 1.0).abs() < 1e-5);
    }
}
