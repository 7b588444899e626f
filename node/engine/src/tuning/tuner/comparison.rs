//! Checks a variant against plain operations through all layers of a model. Both get the same input in each layer, so
//! that rounding does not add up.

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};

use super::plan::{MAX_DRAFT_TOKENS, Plan};
use crate::checks::probe::Probe;
use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::pass::Pass;
use crate::runtime::timeline;

/// Least tokens whose mean error counts. Rounding selects other experts for a few, so short steps add up layers.
const MIN_SAMPLES: usize = 16;
/// Largest mean error, relative to what a layer adds. Wrong kernels are off by a fifth or more (mlx#3887, mlx#4431).
const TOLERANCE: f32 = 0.1;
/// Share of a layer's output that counts as added, since the sum is rounded to bf16.
const ROUNDING_FLOOR: f32 = 1.0 / 16.0;

#[derive(Debug)]
pub(super) struct Comparison {
    rows: [KvSlabs; 2],
    passes: [Option<Pass>; 2],
    /// Index of the running step.
    step: usize,
    /// Errors of tokens that are not judged yet.
    errors: Vec<f32>,
}

impl Comparison {
    pub(super) fn new(decoder: &Decoder, plan: &Plan) -> Result<Self, Exception> {
        let capacity = plan.checked_capacity();
        Ok(Self {
            rows: [Probe::new_row(decoder, capacity)?, Probe::new_row(decoder, capacity)?],
            passes: [None, None],
            step: 0,
            errors: Vec::new(),
        })
    }

    /// Compares one layer. Returns the result once there is one.
    pub(super) fn advance(
        &mut self,
        decoder: &mut Decoder,
        plan: &Plan,
    ) -> Result<Option<Result<(), String>>, Exception> {
        let (start, len) = (plan.checked[..self.step].iter().sum(), plan.checked[self.step]);
        let mut run = |side: usize| {
            let probe = Probe::new(decoder, &plan.backends[side]);
            let mut pass = match self.passes[side].take() {
                Some(pass) => pass,
                None => {
                    probe.begin(plan.checked_capacity(), start, len, start > 0 && len <= MAX_DRAFT_TOKENS)?
                }
            };
            let input = pass.x.clone();
            let is_last = probe.run(&mut pass, &mut self.rows[side], 1)?;
            Ok::<_, Exception>((input, pass, is_last))
        };
        let ((input, plain, is_last), (_, mut variant, _)) = (run(0)?, run(1)?);
        self.errors.extend(errors(&input, &plain.x, &variant.x)?.into_iter().take(len as usize));
        if self.errors.len() >= MIN_SAMPLES || is_last {
            let error = self.errors.iter().sum::<f32>() / self.errors.len() as f32;
            self.errors.clear();
            let place = format!("in a step of {len} tokens, layer {}", plain.layer - 1);
            if !error.is_finite() {
                return Ok(Some(Err(format!("{place} is not finite"))));
            } else if error > TOLERANCE {
                return Ok(Some(Err(format!("{place} has a relative error of {error:.2}"))));
            }
        }
        if is_last {
            self.step += 1;
        } else {
            variant.x = plain.x.clone();
            self.passes = [Some(plain), Some(variant)];
        }
        Ok((self.step == plan.checked.len()).then_some(Ok(())))
    }
}

/// The relative error of each token, from `[tokens, hidden]`. Those whose expected result is not finite have none.
fn errors(input: &Array, expected: &Array, got: &Array) -> Result<Vec<f32>, Exception> {
    let expected = expected.as_dtype(Dtype::Float32)?;
    let norms = |rows: &Array| rows.square()?.sum_axis(-1, false)?.sqrt();
    let floor = norms(&expected)?.multiply(Array::from_f32(ROUNDING_FLOOR))?;
    let added = norms(&expected.subtract(input)?)?.add(floor)?.add(Array::from_f32(f32::MIN_POSITIVE))?;
    let errors = norms(&expected.subtract(got)?)?.divide(&added)?;
    timeline::wait([&errors, &added])?;
    let tokens = errors.as_slice::<f32>().iter().zip(added.as_slice::<f32>());
    Ok(tokens.map(|(error, norm)| if norm.is_finite() { *error } else { 0.0 }).collect())
}
