//! Biases and penalties as operations of MLX, for drafts that the host has not read yet.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::select;
use pomona_common::Sampling;

/// What a text contributes to each token of a vocabulary; all arrays are `[vocab]` in f32.
#[derive(Debug)]
pub(crate) struct Penalties<'a> {
    sampling: &'a Sampling,
    biases: Array,
    in_prompt: Array,
    in_answer: Array,
}

impl<'a> Penalties<'a> {
    pub(crate) fn new(sampling: &'a Sampling, prompt: &[u32], answer: &[u32], vocab: i32) -> Self {
        let count = |tokens: &[u32]| sums(tokens.iter().map(|token| (*token, 1.0)), vocab);
        Self {
            sampling,
            biases: sums(sampling.logit_bias.iter().map(|(token, bias)| (*token, *bias)), vocab),
            in_prompt: count(prompt),
            in_answer: count(answer),
        }
    }

    /// Changes logits `[1, vocab]` as the host does, with these tokens `[1]` after the answer.
    pub(crate) fn apply(&self, logits: &Array, drafts: &[Array]) -> Result<Array, Exception> {
        let (number, zero) = (Array::from_f32, Array::from_f32(0.0));
        let tokens = Array::arange::<_, u32>(0, logits.dim(1), None)?;
        let mut counts = self.in_answer.clone();
        for draft in drafts {
            counts = counts.add(tokens.eq(draft)?)?;
        }
        let is_repeated = counts.add(&self.in_prompt)?.gt(&zero)?;
        let factors = select(is_repeated, number(self.sampling.repetition_penalty), number(1.0))?;
        let logits = logits.add(&self.biases)?;
        let logits = select(logits.gt(&zero)?, logits.divide(&factors)?, logits.multiply(&factors)?)?;
        let presence = counts.gt(&zero)?.multiply(number(self.sampling.presence_penalty))?;
        logits.subtract(presence.add(counts.multiply(number(self.sampling.frequency_penalty))?)?)
    }
}

/// The sum of each token's terms. A draft model may lack some tokens.
fn sums(terms: impl Iterator<Item = (u32, f32)>, vocab: i32) -> Array {
    let mut sums = vec![0.0; vocab as usize];
    for (token, term) in terms {
        if let Some(sum) = sums.get_mut(token as usize) {
            *sum += term;
        }
    }
    Array::from_slice(&sums, &[vocab])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn penalties_on_the_device_match_the_host() {
        crate::runtime::device::select_for_test();
        let sampling = Sampling {
            repetition_penalty: 1.25,
            presence_penalty: 1.5,
            frequency_penalty: 0.25,
            logit_bias: [(1, 3.0), (6, -2.0), (99, 1.0)].into_iter().collect(),
            ..Sampling::default()
        };
        let mut logits = [2.0, -1.0, 4.0, -3.0, 0.5, 1.0, 1.0, 7.0];
        let drafts = [4_u32, 3].map(|token| Array::from_slice(&[token], &[1]));
        let penalties = Penalties::new(&sampling, &[0, 1, 0], &[2, 3, 2], 8);
        let got = penalties.apply(&Array::from_slice(&logits, &[1, 8]), &drafts).unwrap();
        crate::sampler::apply_penalties(&mut logits, &sampling, &[0, 1, 0], &[2, 3, 2, 4, 3]);
        let mut pairs = got.as_slice::<f32>().iter().zip(logits);
        assert!(pairs.all(|(got, want)| (got - want).abs() < 1e-6), "{got}");
    }
}
