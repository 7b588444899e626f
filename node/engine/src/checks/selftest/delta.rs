//! The gated delta rule, in plain operations and as our kernel.

#[cfg(test)]
pub(super) mod tests;

use std::rc::Rc;

use mlx_rs::Dtype;
use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_store::config::DeltaConfig;

use super::numbers::{Random, Tensor, add_scaled, dot, sigmoid, worst_row};
use super::{Case, Size};
use crate::layers::delta::{Recurrence, fused};
use crate::runtime::backend::Backend;
use crate::runtime::kernel::Launcher;

/// Heads of a recurrent layer.
#[derive(Debug, Clone, Copy)]
struct Shape {
    key_heads: usize,
    heads: usize,
    key_dim: usize,
    value_dim: usize,
}

/// What one call computes.
#[derive(Debug, Clone, Copy)]
struct Run {
    shape: Shape,
    rows: usize,
    len: usize,
    has_equal_keys: bool,
}

const SHAPE: Shape = Shape { key_heads: 2, heads: 4, key_dim: 128, value_dim: 32 };

/// Names, tokens, and whether their keys are equal. Equal keys make the chunked form cancel large terms, which shows
/// products that keep too few bits (TF32).
const RUNS: [(&str, usize, bool, Size); 3] = [
    ("decode", 1, false, Size::Short),
    ("prefill", 70, false, Size::Medium),
    ("prefill with equal keys", 37, true, Size::Short),
];

pub(super) fn cases(backend: &Backend) -> Vec<Case> {
    let mut cases = Vec::new();
    for (name, len, has_equal_keys, size) in RUNS {
        let run = Run { shape: SHAPE, rows: 2, len, has_equal_keys };
        let plain = move |backend: &Backend| measure(run, None, backend);
        cases.push(Case::new(format!("delta rule/plain, {name}"), size, &[], plain));
        if backend.uses(FastPath::DeltaKernel) {
            let kernel = move |backend: &Backend| {
                let kernel = backend
                    .uses(FastPath::DeltaKernel)
                    .then(|| crate::runtime::kernel::open(fused::SOURCE, backend));
                measure(run, kernel.transpose()?, backend)
            };
            cases.push(Case::new(
                format!("delta rule/kernel, {name}"),
                size,
                &[FastPath::DeltaKernel],
                kernel,
            ));
        }
    }
    cases
}

fn measure(run: Run, kernel: Option<Rc<dyn Launcher>>, backend: &Backend) -> Result<f64, Exception> {
    let Run { shape, rows, len, .. } = run;
    let Shape { key_heads, heads, key_dim, value_dim } = shape;
    let config = DeltaConfig {
        has_sigmoid_gate: false,
        key_heads: key_heads as u32,
        value_heads: heads as u32,
        key_dim: key_dim as u32,
        value_dim: value_dim as u32,
        kernel: 4,
    };
    // Width of a token's queries, and of its keys.
    let (keys, channels) = (key_heads * key_dim, config.channels() as usize);
    let mut random = Random::default();
    let mut mixed = random.tensor(&[rows, len, channels]);
    let mut rates = random.tensor(&[rows, len, 2 * heads]);
    let mut state = random.tensor(&[rows, heads, value_dim, key_dim]);
    let decay = Tensor::from_fn(&[heads], |head| -((1 + (head % 5).pow(2)) as f64) / 128.0);
    let mut bias = random.tensor(&[heads]);
    if !run.has_equal_keys {
        // Its exponential overflows f32.
        bias.numbers[1] = 90.0;
    }
    for token in (0..rows * len).filter(|_| run.has_equal_keys) {
        mixed.numbers.copy_within(keys..2 * keys, token * channels + keys);
        // A learning rate of 0.9.
        rates.row_mut(token)[..heads].fill(2.25);
    }
    let mut recurrence = Recurrence::new(config, decay.array(Dtype::Float32)?, bias.array(Dtype::Float32)?);
    if let Some(kernel) = kernel {
        recurrence = recurrence.with_unchecked_kernel(kernel);
    }
    let (output, after) = recurrence.apply(
        &mixed.array(backend.dtype)?,
        &rates.array(backend.dtype)?,
        &state.array(Dtype::Float32)?,
        backend,
    )?;

    let mut expected = Vec::new();
    for (token, (mixed, rates)) in mixed.rows().zip(rates.rows()).enumerate() {
        for head in 0..heads {
            let first = head / (heads / key_heads) * key_dim;
            let [query, key] = [first, keys + first].map(|first| normalised(&mixed[first..][..key_dim]));
            let softplus = (rates[heads + head] + bias.numbers[head]).exp().ln_1p();
            let decay_factor = (decay.numbers[head] * softplus).exp();
            let values = &mixed[2 * keys + head * value_dim..][..value_dim];
            for (nth, value) in values.iter().enumerate() {
                let memory = state.row_mut((token / len * heads + head) * value_dim + nth);
                memory.iter_mut().for_each(|number| *number *= decay_factor);
                let change = sigmoid(rates[head]) * (value - dot(memory, &key));
                add_scaled(memory, change, &key);
                expected.push(dot(memory, &query) / (key_dim as f64).sqrt());
            }
        }
    }
    let of_output = worst_row(&output, &[rows, len, heads, value_dim], &expected)?;
    Ok(of_output.max(worst_row(&after, &state.shape, &state.numbers)?))
}

fn normalised(vector: &[f64]) -> Vec<f64> {
    let length = (dot(vector, vector) + 1e-6).sqrt();
    vector.iter().map(|number| number / length).collect()
}
