//! Biases and penalties as operations of MLX. They also count tokens that the host has not read yet, so a GPU can go on
//! with the next step.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::select;
use pomona_common::Sampling;

use crate::runtime::ops;

/// The contribution of one sequence's text to each token of a vocabulary. All arrays are `[1, vocab]`.
#[derive(Debug, Clone)]
pub(crate) struct Penalties {
    repetition: f32,
    presence: f32,
    frequency: f32,
    biases: Option<Array>,
    in_prompt: Array,
    /// Occurrences in the first `counted` tokens of the answer, in f32.
    counts: Array,
    counted: usize,
}

impl Penalties {
    /// The penalties before an answer's first token.
    pub(crate) fn new(sampling: &Sampling, prompt: &[u32], vocab: u32) -> Self {
        let (mut biases, mut in_prompt) = (vec![0.0_f32; vocab as usize], vec![false; vocab as usize]);
        for (token, bias) in &sampling.logit_bias {
            if let Some(sum) = biases.get_mut(*token as usize) {
                *sum += bias;
            }
        }
        // Image ids lie beyond the vocabulary.
        for token in prompt.iter().filter(|token| **token < vocab) {
            in_prompt[*token as usize] = true;
        }

        let shape = [1, vocab as i32];
        Self {
            repetition: sampling.repetition_penalty,
            presence: sampling.presence_penalty,
            frequency: sampling.frequency_penalty,
            biases: (!sampling.logit_bias.is_empty()).then(|| Array::from_slice(&biases, &shape)),
            in_prompt: Array::from_slice(&in_prompt, &shape),
            counts: Array::from_slice(&vec![0.0_f32; vocab as usize], &shape),
            counted: 0,
        }
    }

    /// Counts the tokens that the answer has gained since the last call.
    pub(crate) fn follow(&mut self, answer: &[u32]) -> Result<(), Exception> {
        let new = &answer[self.counted..];
        // Counts that nothing reads would grow as a graph.
        if !new.is_empty() && (self.has_repetition() || self.has_presence_or_frequency()) {
            self.counts = self.counts_with(&Array::from_slice(new, &[new.len() as i32]), 1)?;
        }
        self.counted = answer.len();
        Ok(())
    }

    /// Changes logits `[positions, vocab]`: first the biases, then repetition, then presence and frequency. The last
    /// position follows the answer and all `pending` tokens, and each earlier one a token less.
    pub(crate) fn apply(&self, logits: &Array, pending: Option<&Array>) -> Result<Array, Exception> {
        self.apply_among(logits, None, pending)
    }

    /// As [`Penalties::apply`], for logits that may be those of only the tokens `ids`.
    pub(crate) fn apply_among(
        &self,
        logits: &Array,
        ids: Option<&Array>,
        pending: Option<&Array>,
    ) -> Result<Array, Exception> {
        let (number, zero) = (Array::from_f32, Array::from_f32(0.0));
        let at_ids = |by_token: &Array| match ids {
            Some(ids) => by_token.take_axis(ids, 1),
            None => Ok(by_token.clone()),
        };
        let counts = match pending {
            Some(pending) => at_ids(&self.counts_with(pending, logits.dim(0))?)?,
            None => at_ids(&self.counts)?,
        };
        let in_answer = counts.gt(&zero)?;

        let mut logits = match &self.biases {
            Some(biases) => logits.add(at_ids(biases)?)?,
            None => logits.clone(),
        };
        if self.has_repetition() {
            let is_repeated = in_answer.logical_or(at_ids(&self.in_prompt)?)?;
            let factors = select(is_repeated, number(self.repetition), number(1.0))?;
            logits = select(logits.gt(&zero)?, logits.divide(&factors)?, logits.multiply(&factors)?)?;
        }
        if self.has_presence_or_frequency() {
            let of_presence = select(in_answer, number(self.presence), &zero)?;
            logits = logits.subtract(of_presence.add(counts.multiply(number(self.frequency))?)?)?;
        }
        Ok(logits)
    }

    /// The counts `[positions, vocab]` at the last positions of a text that goes on with `tokens`.
    fn counts_with(&self, tokens: &Array, positions: i32) -> Result<Array, Exception> {
        let len = tokens.dim(0);
        let of_position = |seen: i32| (0..len).map(move |nth| f32::from(nth < seen));
        let terms: Vec<f32> = (len + 1 - positions..=len).flat_map(of_position).collect();
        let terms = Array::from_slice(&terms, &[positions, len]);
        ops::add_at_columns(&self.counts, &tokens.reshape(&[1, len])?, &terms)
    }

    fn has_repetition(&self) -> bool {
        self.repetition != 1.0
    }

    fn has_presence_or_frequency(&self) -> bool {
        self.presence != 0.0 || self.frequency != 0.0
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::vision::IMAGE_ID_BIT;

    use super::*;
    use crate::fixtures::apply_penalties;

    const LOGITS: [f32; 8] = [2.0, -1.0, 4.0, -3.0, 0.5, 1.0, 1.0, 7.0];

    fn penalized(sampling: &Sampling, prompt: &[u32], answer: &[u32]) -> Vec<f32> {
        crate::runtime::device::select_for_test();
        let mut penalties = Penalties::new(sampling, prompt, 4);
        penalties.follow(answer).unwrap();
        let logits = Array::from_slice(&[1.0_f32, -2.0, 3.0, 0.0], &[1, 4]);
        penalties.apply(&logits, None).unwrap().as_slice::<f32>().to_vec()
    }

    #[test]
    fn only_the_repetition_penalty_counts_the_prompt() {
        let plain = Sampling::default;
        for (sampling, expected) in [
            (Sampling { repetition_penalty: 2.0, ..plain() }, [1.0, -4.0, 1.5, 0.0]),
            (Sampling { presence_penalty: 1.5, ..plain() }, [1.0, -2.0, 1.5, 0.0]),
            (Sampling { frequency_penalty: 0.5, ..plain() }, [1.0, -2.0, 2.0, 0.0]),
            (Sampling { logit_bias: vec![(3, 9.0)], ..plain() }, [1.0, -2.0, 3.0, 9.0]),
        ] {
            assert_eq!(penalized(&sampling, &[1, IMAGE_ID_BIT], &[2, 2]), expected, "{sampling:?}");
        }
    }

    #[test]
    fn logits_of_some_tokens_get_the_penalties_of_their_ids() {
        crate::runtime::device::select_for_test();
        let sampling = Sampling {
            repetition_penalty: 1.25,
            presence_penalty: 1.5,
            frequency_penalty: 0.25,
            logit_bias: vec![(1, 3.0), (6, -2.0)],
            ..Sampling::default()
        };
        let mut penalties = Penalties::new(&sampling, &[0, 5], 8);
        penalties.follow(&[2, 3, 3]).unwrap();
        let mut want = LOGITS;
        apply_penalties(&mut want, &sampling, &[0, 5], &[2, 3, 3, 7]);

        let ids = [3_u32, 4, 5, 6, 7];
        let logits = Array::from_slice(&LOGITS[3..], &[1, 5]);
        let pending = Array::from_slice(&[7_u32], &[1]);
        let got =
            penalties.apply_among(&logits, Some(&Array::from_slice(&ids, &[5])), Some(&pending)).unwrap();

        let is_near = |(got, want): (&f32, &f32)| (got - want).abs() < 1e-6;
        assert!(got.as_slice::<f32>().iter().zip(&want[3..]).all(is_near), "{got}");
    }

    #[test]
    fn each_position_counts_the_pending_tokens_before_it() {
        crate::runtime::device::select_for_test();
        let sampling = Sampling {
            repetition_penalty: 1.25,
            presence_penalty: 1.5,
            frequency_penalty: 0.25,
            logit_bias: vec![(1, 3.0), (6, -2.0), (99, 1.0)],
            ..Sampling::default()
        };
        let (prompt, text) = ([0, 1, 0], [2, 3, 2, 4, 3, 4, 7]);
        let mut penalties = Penalties::new(&sampling, &prompt, 8);
        for known in [1, 3] {
            penalties.follow(&text[..known]).unwrap();
        }

        // A step that checks four drafts, and the draw of a fifth.
        for positions in [5, 1] {
            let logits = Array::from_slice(&LOGITS.repeat(positions), &[positions as i32, 8]);
            let got = penalties.apply(&logits, Some(&Array::from_slice(&text[3..], &[4]))).unwrap();
            for (got, seen) in got.as_slice::<f32>().chunks(8).zip(text.len() + 1 - positions..) {
                let mut want = LOGITS;
                apply_penalties(&mut want, &sampling, &prompt, &text[..seen]);
                assert!(got.iter().zip(want).all(|(got, want)| (got - want).abs() < 1e-6), "{seen}: {got:?}");
            }
        }
    }
}
