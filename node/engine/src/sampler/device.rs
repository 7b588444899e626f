//! The draw of `draw.rs` as operations of MLX, so that a GPU can start the next step without waiting for the host. It
//! gives the same tokens, but for ties within the rounding of f32.

use mlx_rs::error::Exception;
use mlx_rs::ops::indexing::argmax_axis;
use mlx_rs::ops::{argsort_axis, minimum, select};
use mlx_rs::{Array, Dtype};
use pomona_common::Sampling;

use super::draw::{GAMMA, MIX_ROUNDS, MIX_SHIFT, noise_key};
use crate::runtime::ops;
use crate::runtime::running_sum::{Terms, running_sum};

/// Parameters of one row's draw.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Draw {
    temperature: f32,
    /// Number of candidates; 1 is greedy.
    top_k: u32,
    top_p: f32,
    min_p: f32,
    key: u64,
}

impl Draw {
    /// The draw at a position of an answer, from logits that have their biases and penalties.
    pub(crate) fn new(sampling: &Sampling, position: u32) -> Self {
        let (temperature, top_k) = match sampling.top_k {
            _ if sampling.temperature == 0.0 => (1.0, 1),
            0 => (sampling.temperature, u32::MAX),
            top_k => (sampling.temperature, top_k),
        };
        Self {
            temperature,
            top_k,
            top_p: sampling.top_p,
            min_p: sampling.min_p,
            key: noise_key(sampling.seed, position),
        }
    }

    fn filters(&self) -> bool {
        self.top_k < u32::MAX || self.top_p < 1.0 || self.min_p > 0.0
    }
}

/// The token of each row of `[rows, vocab]` logits in f32, as `[rows]`.
pub(crate) fn sample(logits: &Array, draws: &[Draw]) -> Result<Array, Exception> {
    if draws.iter().all(|draw| draw.top_k == 1) {
        return argmax_axis(logits, -1, false);
    }
    let (rows, vocab) = (logits.dim(0), logits.dim(1));
    let column = |of: fn(&Draw) -> f32| Array::from_iter(draws.iter().map(of), &[rows, 1]);
    let temperatures = column(|draw| draw.temperature);
    let keys = Array::from_iter(draws.iter().map(|draw| draw.key.wrapping_add(GAMMA)), &[rows, 1]);
    let ranks = |count: i32| Array::arange::<_, u32>(0, count, None);
    if !draws.iter().any(Draw::filters) {
        let scaled = logits.subtract(logits.max_axis(-1, true)?)?.divide(temperatures)?;
        return argmax_axis(scaled.add(gumbel(&keys, &ranks(vocab)?)?)?, -1, false);
    }
    let most = draws.iter().map(|draw| draw.top_k).fold(1, u32::max).min(vocab as u32) as i32;
    let tokens = ops::slice(&argsort_axis(logits.negative()?, -1)?, &[0, 0], &[rows, most])?;
    let sorted = logits.take_along_axis(&tokens, -1)?;
    let sorted = sorted.subtract(ops::slice(&sorted, &[0, 0], &[rows, 1])?)?;
    let weights = sorted.exp()?;
    let top_k = Array::from_iter(draws.iter().map(|draw| draw.top_k), &[rows, 1]);
    let is_candidate = (ranks(most)?.lt(top_k)?).logical_and(weights.ge(column(|draw| draw.min_p))?)?;
    let weights = weights.multiply(&is_candidate)?;
    // Rounding must not cut the tail where `top_p` is off.
    let top_p = column(|draw| if draw.top_p < 1.0 { draw.top_p } else { 2.0 });
    let needed = top_p.multiply(weights.sum_axis(-1, true)?)?;
    let is_kept = is_candidate.logical_and(running_sum(&weights, -1, Terms::Earlier)?.lt(needed)?)?;
    let scores = sorted.divide(temperatures)?.add(gumbel(&keys, &tokens)?)?;
    let scores = select(is_kept, scores, Array::from_f32(f32::NEG_INFINITY))?;
    tokens.take_along_axis(argmax_axis(scores, -1, true)?, -1)?.reshape(&[rows])
}

/// Gumbel noise of tokens, for `[rows, 1]` keys to which `GAMMA` is added already.
fn gumbel(keys: &Array, tokens: &Array) -> Result<Array, Exception> {
    let number = |number: u64| Array::from_slice(&[number], &[1]);
    let fold =
        |bits: &Array, shift: u32| ops::bitwise_xor(bits, &ops::right_shift(bits, &number(shift.into()))?);
    let mut bits = tokens.as_dtype(Dtype::Uint64)?.multiply(number(GAMMA))?.add(keys)?;
    for (shift, factor) in MIX_ROUNDS {
        bits = fold(&bits, shift)?.multiply(number(factor))?;
    }
    // One minus the uniform number: f32 resolves it where the noise is large.
    let inverted = ops::bitwise_xor(&fold(&bits, MIX_SHIFT)?, &number(u64::MAX))?;
    let rest = inverted.as_dtype(Dtype::Float32)?.multiply(Array::from_f32(0.5f32.powi(64)))?;
    let rest = minimum(rest, Array::from_f32(1.0 - f32::EPSILON))?;
    rest.negative()?.log1p()?.negative()?.log()?.negative()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_sampling_matches_host() {
        crate::runtime::device::select_for_test();
        let settings = [
            (0.0, 1.0, 0, 0.0),
            (1.0, 1.0, 0, 0.0),
            (0.7, 0.8, 20, 0.0),
            (1.5, 0.95, 0, 0.0),
            (3.0, 1.0, 5000, 0.05),
            (1.0, 0.0, 0, 0.0),
            (1e-30, 1.0, 0, 0.0),
        ];
        let mut drawn = std::collections::BTreeSet::new();
        for position in 0..210u32 {
            // Alone, and beside a row with other settings. Logits repeat, as they do in bf16.
            let rows = [position % 7, position / 7 % 7];
            let rows = &rows[..1 + position as usize % 2];
            let (mut all, mut draws, mut expected) = (Vec::new(), Vec::new(), Vec::new());
            for row in rows {
                let (temperature, top_p, top_k, min_p) = settings[*row as usize];
                let sampling =
                    Sampling { seed: (*row).into(), temperature, top_p, top_k, min_p, ..Sampling::default() };
                let logit = |token: u32| ((token * token + 31 * position + row) % 499) as f32 / 60.0;
                let mut logits: Vec<f32> = (0..700).map(logit).collect();
                if temperature < 1e-6 {
                    logits[position as usize] = 9.0;
                }
                expected.push(crate::sampler::sample(&logits, &sampling, position).0);
                draws.push(Draw::new(&sampling, position));
                all.extend(logits);
            }
            let tokens = sample(&Array::from_slice(&all, &[rows.len() as i32, 700]), &draws).unwrap();
            assert_eq!(tokens.as_slice::<u32>(), expected, "{rows:?} at {position}");
            drawn.extend(expected);
        }
        assert!(drawn.len() > 100, "{}", drawn.len());
    }
}
