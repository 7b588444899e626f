//! Attention of a vision tower: a block of queries over all keys of its image, without a mask.

use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;

use super::numbers::{Random, add_scaled, dot, worst_row};
use super::{Case, Size};
use crate::runtime::backend::Backend;
use crate::vision::attention::attend_to_all;

const HEADS: usize = 2;
/// Neither fills its last tile of Metal's kernels.
const QUERIES: usize = 70;
const KEYS: usize = 150;
const SCALE: f64 = 0.5;

pub(super) fn cases() -> Vec<Case> {
    // Heads of 72 have a kernel that no decoder uses (mlx#4330).
    let cases = [(72, Size::Short), (64, Size::Medium)].map(|(dim, size)| {
        Case::new(
            format!("vision/attention with heads of {dim}"),
            size,
            &[FastPath::FusedAttention],
            move |backend: &Backend| measure(dim, backend),
        )
    });
    cases.into()
}

fn measure(dim: usize, backend: &Backend) -> Result<f64, Exception> {
    let mut random = Random::default();
    let [queries, keys, values] = [QUERIES, KEYS, KEYS].map(|len| random.tensor(&[len, HEADS, dim]));
    let mut expected = vec![0.0; queries.numbers.len()];
    for (at, (query, attended)) in queries.rows().zip(expected.chunks_exact_mut(dim)).enumerate() {
        let seen = (at % HEADS..KEYS * HEADS).step_by(HEADS);
        let weight = |key: usize| (SCALE * dot(query, keys.row(key))).exp();
        let sum: f64 = seen.clone().map(weight).sum();
        for key in seen {
            add_scaled(attended, weight(key) / sum, values.row(key));
        }
    }
    let dtype = backend.dtype;
    let arrays = [queries.array(dtype)?, keys.array(dtype)?, values.array(dtype)?];
    let got = attend_to_all(arrays.each_ref(), SCALE as f32, backend)?;
    worst_row(&got, &[QUERIES, HEADS * dim], &expected)
}
