//! Tokens drawn on the device, compared with those of the host. The error is the share of rows that differ.

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::Sampling;
use pomona_common::machine::selftest::FastPath;

use super::numbers::{Random, dims, read};
use super::{Case, Size};
use crate::runtime::backend::Backend;
use crate::sampler::{self, device};

/// Few enough that one wrong token exceeds every tolerance.
const ROWS: usize = 4;

/// Names, temperatures, `top_p`, `top_k` and `min_p`.
const SETTINGS: [(&str, f32, f32, u32, f32); 4] = [
    ("greedy", 0.0, 1.0, 0, 0.0),
    ("temperature", 1.0, 1.0, 0, 0.0),
    ("top_k and top_p", 0.7, 0.8, 20, 0.0),
    ("top_p and min_p", 1.5, 0.95, 0, 0.05),
];

pub(super) fn cases(backend: &Backend) -> Vec<Case> {
    let mut cases = Vec::new();
    for (name, temperature, top_p, top_k, min_p) in SETTINGS {
        for (vocab, size) in [(5000, Size::Short), (151_936, Size::Large)] {
            let sampling = Sampling { temperature, top_p, top_k, min_p, seed: 1, ..Sampling::default() };
            if backend.draws_on_device(&sampling) {
                let name = format!("sampling/{name}, {vocab} tokens");
                let measure = move |backend: &Backend| measure(&sampling, vocab, backend);
                let paths = &[FastPath::CompiledActivations, FastPath::DeviceSampling];
                cases.push(Case::new(name, size, paths, measure));
            }
        }
    }
    cases
}

fn measure(sampling: &Sampling, vocab: usize, backend: &Backend) -> Result<f64, Exception> {
    if !backend.draws_on_device(sampling) {
        // The fallback is the reference.
        return Ok(0.0);
    }
    let mut random = Random::default();
    // Few tokens are likely, as in a model, and those have no ties.
    let logit = |_| -(random.bits(24) as f32 + 1.0).ln();
    let logits: Vec<f32> = (0..ROWS * vocab).map(logit).collect();
    let draw = |position: u32| device::Draw::new(sampling, position);
    let draws: Vec<device::Draw> = (0..ROWS as u32).map(draw).collect();
    let tokens = device::sample(&Array::from_slice(&logits, &dims(&[ROWS, vocab])), &draws, backend)?;
    let tokens = read(&tokens, &[ROWS])?;
    let mut wrong = 0.0;
    for (row, logits) in logits.chunks_exact(vocab).enumerate() {
        let (expected, _) = sampler::sample(logits, sampling, row as u32);
        wrong += f64::from(tokens.numbers[row] as u32 != expected);
    }
    Ok(wrong / ROWS as f64)
}
