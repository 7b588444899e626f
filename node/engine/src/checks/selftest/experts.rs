//! Mixtures of experts, with few tokens and with enough to be sorted.

use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_store::config::{Activation, Routing};
use pomona_store::quantization::Mode;

use super::numbers::{Random, Tensor, add_scaled, dot, sigmoid, worst_row};
use super::weights::{self, Format, MXFP4, affine, matrix};
use super::{Case, Size};
use crate::blocks::experts::{GateUp, Router};
use crate::blocks::linear::Weight;
use crate::blocks::{Experts, Linear};
use crate::runtime::backend::Backend;

const PATHS: &[FastPath] = &[FastPath::CompiledActivations, FastPath::JoinedExperts, FastPath::SortedExperts];
const COUNT: usize = 8;
const HIDDEN: usize = 128;

pub(super) fn cases() -> Vec<Case> {
    let is_usual =
        |format: &Format| format.is_none_or(|its| its.mode != Mode::Affine || its.group_size == 64);
    let aligned = weights::formats().filter(is_usual).map(|format| (format, 128));
    let unaligned = [None, affine(4, 32), MXFP4].map(|format| (format, 96));
    let mut cases = Vec::new();
    for (format, width) in aligned.chain(unaligned) {
        let is_short = [(affine(4, 64), 128), (MXFP4, 128), (None, 96)].contains(&(format, width));
        for (tokens, order, is_short) in [(3, "unsorted", format == affine(4, 64)), (70, "sorted", is_short)]
        {
            let size = Size::short_if(is_short);
            let name = format!("experts/{}, width {width}, {order}", weights::name(format));
            let measure = move |backend: &Backend| measure(format, width, tokens, backend);
            cases.push(Case::new(name, size, PATHS, measure));
        }
    }
    cases
}

/// Place of an expert in a token's ranking, from the last. Scores are half of it, so that no rounding changes the choice.
fn rank(token: usize, expert: usize) -> usize {
    (5 * expert + token * token + token / 3) % COUNT
}

pub(super) fn measure(
    format: Format,
    width: usize,
    tokens: usize,
    backend: &Backend,
) -> Result<f64, Exception> {
    let mut random = Random::default();
    let mut layer = |out: usize, input: usize| {
        let (weight, values) = matrix(&mut random, format, [COUNT * out, input], backend)?;
        let weight = weight.split(COUNT as i32)?;
        Ok::<_, Exception>((Linear::new(weight, None), values))
    };
    let (gate, up, down) = (layer(width, HIDDEN)?, layer(width, HIDDEN)?, layer(HIDDEN, width)?);
    let identity = Tensor::from_fn(&[COUNT, COUNT], |at| f64::from(at / COUNT == at % COUNT));
    let experts = Experts {
        router: Router {
            scores: Linear::new(Weight::Dense(identity.array(backend.dtype)?), None),
            scales: None,
            softcap: None,
            routing: Routing::Softmax,
            choice_bias: None,
            excludes_other_groups: false,
            active: 2,
            is_normalised: true,
        },
        gate_up: GateUp::new(gate.0, up.0, backend)?,
        down: down.0,
        latent: None,
        activation: Activation::Silu,
        shared: None,
    };
    let x = random.tensor(&[tokens, HIDDEN]);
    let scores = Tensor::from_fn(&[tokens, COUNT], |at| rank(at / COUNT, at % COUNT) as f64 / 2.0);
    let y = experts.apply(&x.array(backend.dtype)?, &scores.array(backend.dtype)?, backend)?;

    let mut expected = Tensor::from_fn(&[tokens, HIDDEN], |_| 0.0);
    for (token, x) in x.rows().enumerate() {
        for expert in (0..COUNT).filter(|expert| rank(token, *expert) >= COUNT - 2) {
            let activated = |nth: usize| {
                let [gate, up] = [&gate.1, &up.1].map(|layer| dot(x, layer.row(expert * width + nth)));
                gate * sigmoid(gate) * up
            };
            let inner: Vec<f64> = (0..width).map(activated).collect();
            let output = |nth: usize| dot(&inner, down.1.row(expert * HIDDEN + nth));
            let output: Vec<f64> = (0..HIDDEN).map(output).collect();
            let lead = if rank(token, expert) == COUNT - 1 { 0.5 } else { -0.5 };
            add_scaled(expected.row_mut(token), sigmoid(lead), &output);
        }
    }
    worst_row(&y, &expected.shape, &expected.numbers)
}
