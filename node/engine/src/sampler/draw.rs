//! Random choice of a token: filters, then the Gumbel-max trick (Gumbel, 1954), which takes the largest of logit over
//! temperature plus noise. Compared with an inverse cumulative distribution it is two orders of magnitude less sensitive to
//! the rounding of logits, which depends on the size of a batch.
//!
//! Vocabularies have up to 256,000 tokens, so only likely ones are sorted or get a logarithm.

use std::f64::consts::LOG2_E;

use pomona_common::Sampling;

use super::{by_logit, likeliest, likeliest_tokens};

/// Tokens that `top_p` sorts at first. Eight times as many follow each time.
const INITIAL_SORT_LEN: usize = 64;

pub(super) fn draw(logits: &[f32], sampling: &Sampling, position: u32) -> u32 {
    let noise = Gumbel::new(sampling.seed, position);
    let temperature = f64::from(sampling.temperature);
    let first = likeliest(logits);
    let mut best = (f64::NEG_INFINITY, first);
    let mut consider = |token: u32| {
        let scaled = f64::from(logits[token as usize]) / temperature;
        if let Some(noise) = noise.above(token, best.0 - scaled) {
            let score = scaled + noise;
            if score > best.0 || (score == best.0 && token < best.1) {
                best = (score, token);
            }
        }
    };
    // Rules most others out.
    consider(first);
    if sampling.top_p < 1.0 || sampling.min_p > 0.0 || sampling.top_k > 0 {
        filter(logits, sampling, first).into_iter().for_each(consider);
    } else {
        (0..logits.len() as u32).for_each(consider);
    }
    best.1
}

/// The tokens that `top_k`, `min_p` and `top_p` keep, applied in this order.
fn filter(logits: &[f32], sampling: &Sampling, first: u32) -> Vec<u32> {
    let by_logit = by_logit(logits);
    let max = f64::from(logits[first as usize]);
    let weight = |token: &u32| (f64::from(logits[*token as usize]) - max).exp();
    let top_k = sampling.top_k as usize;
    let mut tokens = if (1..logits.len()).contains(&top_k) {
        likeliest_tokens(logits, top_k)
    } else {
        (0..logits.len() as u32).collect()
    };
    if sampling.min_p > 0.0 {
        tokens.retain(|token| weight(token) >= f64::from(sampling.min_p));
    }
    if sampling.top_p < 1.0 {
        let needed = f64::from(sampling.top_p) * tokens.iter().map(weight).sum::<f64>();
        let (mut mass, mut sorted, mut next) = (0.0, 0, INITIAL_SORT_LEN);
        while sorted < tokens.len() && mass < needed {
            let rest = &mut tokens[sorted..];
            let part = next.min(rest.len());
            if part < rest.len() {
                rest.select_nth_unstable_by(part - 1, by_logit);
            }
            rest[..part].sort_unstable_by(by_logit);
            for token in &rest[..part] {
                mass += weight(token);
                sorted += 1;
                if mass >= needed {
                    break;
                }
            }
            next *= 8;
        }
        tokens.truncate(sorted);
    }
    tokens
}

/// Standard Gumbel noise that depends on seed, position and token alone: rounds of SplitMix64
/// (Steele, Lea and Flood, 2014), so that neighbours are unrelated.
struct Gumbel {
    key: u64,
}

impl Gumbel {
    fn new(seed: u64, position: u32) -> Self {
        Self { key: noise_key(seed, position) }
    }

    /// The noise of a token, if it may exceed `least`. It does so with probability below exp(-least), and only if the random
    /// bits begin with as many ones.
    fn above(&self, token: u32, least: f64) -> Option<f64> {
        let bits = mix(self.key.wrapping_add(GAMMA.wrapping_mul(u64::from(token) + 1)));
        // Less than rounding could make of it.
        let ones = (least * LOG2_E - 1e-6).floor();
        if f64::from(bits.leading_ones()) < ones {
            return None;
        }
        // In (0, 1), both ends excluded.
        let unit = ((bits >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
        Some(-(-unit.ln()).ln())
    }
}

/// The golden ratio in 64 bits, SplitMix64's increment.
pub(crate) const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;
/// Shifts and factors of SplitMix64's output function, and its last shift.
pub(super) const MIX_ROUNDS: [(u32, u64); 2] = [(30, 0xbf58_476d_1ce4_e5b9), (27, 0x94d0_49bb_1331_11eb)];
pub(super) const MIX_SHIFT: u32 = 31;

pub(super) fn noise_key(seed: u64, position: u32) -> u64 {
    let keyed = mix(seed.wrapping_add(GAMMA));
    mix(keyed.wrapping_add(GAMMA.wrapping_mul(u64::from(position) + 1)))
}

pub(crate) fn mix(mut z: u64) -> u64 {
    for (shift, factor) in MIX_ROUNDS {
        z = (z ^ (z >> shift)).wrapping_mul(factor);
    }
    z ^ (z >> MIX_SHIFT)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sorts the whole vocabulary and computes the noise of every token.
    fn reference(logits: &[f32], sampling: &Sampling, position: u32) -> u32 {
        let noise = Gumbel::new(sampling.seed, position);
        let max = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
        let weights = logits.iter().map(|logit| f64::from(logit - max).exp());
        let mut order: Vec<(u32, f64)> = (0..).zip(weights).collect();
        order.sort_by(|a, b| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0)));
        if sampling.top_k > 0 {
            order.truncate(sampling.top_k as usize);
        }
        order.retain(|(_, weight)| *weight >= f64::from(sampling.min_p));
        let total: f64 = order.iter().map(|(_, weight)| weight).sum();
        let mut before = 0.0;
        order.retain(|(_, weight)| {
            let is_kept = before < f64::from(sampling.top_p) * total;
            before += weight;
            is_kept
        });
        let score = |token: u32| {
            let noise = noise.above(token, f64::NEG_INFINITY).unwrap_or_default();
            f64::from(logits[token as usize]) / f64::from(sampling.temperature) + noise
        };
        let scores = order.into_iter().map(|(token, _)| (score(token), token));
        scores.max_by(|a, b| a.0.total_cmp(&b.0)).map_or(0, |(_, token)| token)
    }

    #[test]
    fn fast_paths_do_not_change_samples() {
        let mut drawn = std::collections::BTreeSet::new();
        for (seed, temperature, top_p, top_k, min_p) in [
            (1, 1.0, 1.0, 0, 0.0),
            (2, 0.7, 0.9, 0, 0.0),
            (3, 1.5, 0.999, 0, 0.0),
            (4, 3.0, 1.0, 40, 0.0),
            (5, 1.0, 0.95, 200, 0.01),
            (6, 20.0, 1.0, 0, 0.0),
            (7, 1.0, 1.0, 5000, 0.05),
        ] {
            let sampling = Sampling { seed, temperature, top_p, top_k, min_p, ..Sampling::default() };
            for position in 0..200 {
                let random = Gumbel::new(seed + 100, position);
                let logit = |token| random.above(token, f64::NEG_INFINITY).unwrap_or_default() as f32;
                let logits: Vec<f32> = (0..3000).map(|token| 2.0 * logit(token)).collect();
                let token = draw(&logits, &sampling, position);
                assert_eq!(token, reference(&logits, &sampling, position), "{sampling:?}");
                drawn.insert(token);
            }
        }
        assert!(drawn.len() > 500, "{}", drawn.len());
    }
}
