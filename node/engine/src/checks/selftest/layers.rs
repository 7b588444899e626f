//! Norms, rotation, activations and convolution.

use std::f64::consts::FRAC_2_PI;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::fast::rms_norm;
use pomona_common::machine::selftest::FastPath;
use pomona_store::DecoderConfig;
use pomona_store::config::Activation;

use super::numbers::{Random, Tensor, dot, sigmoid, worst_row};
use super::{Case, Size};
use crate::blocks::Rope;
use crate::blocks::activation::{gated, precise_swiglu, relu2, silu, softplus};
use crate::layers::conv::convolve;
use crate::runtime::backend::Backend;

/// A function of gate and up: on the device, and of two numbers.
type Gated = (fn(&Array, &Array, &Backend) -> Result<Array, Exception>, fn(f64, f64) -> f64);

const ACTIVATIONS: [(&str, Gated); 7] = [
    ("silu", (|gate, _, backend| silu(gate, backend), |gate, _| gate * sigmoid(gate))),
    ("swiglu", (|gate, up, backend| gated(gate, up, Activation::Silu, backend), swiglu)),
    ("swiglu in f32", (precise_swiglu, swiglu)),
    ("geglu", (|gate, up, backend| gated(gate, up, Activation::Gelu, backend), geglu)),
    ("clamped swiglu", (|gate, up, backend| gated(gate, up, Activation::Clamped, backend), clamped)),
    ("squared relu", (|gate, _, backend| relu2(gate, backend), |gate, _| gate.max(0.0).powi(2))),
    ("softplus", (|gate, _, backend| softplus(gate, backend), |gate, _| gate.exp().ln_1p())),
];

fn swiglu(gate: f64, up: f64) -> f64 {
    gate * sigmoid(gate) * up
}

fn geglu(gate: f64, up: f64) -> f64 {
    gate / 2.0 * (1.0 + (FRAC_2_PI.sqrt() * (gate + 0.044_715 * gate.powi(3))).tanh()) * up
}

fn clamped(gate: f64, up: f64) -> f64 {
    gate.min(7.0) * sigmoid(1.702 * gate.min(7.0)) * (up.clamp(-7.0, 7.0) + 1.0)
}

pub(super) fn cases() -> Vec<Case> {
    // Metal has another kernel above 4,096.
    let norms = [96, 2048, 5376].map(|width| {
        let measure = move |backend: &Backend| norm(width, backend);
        Case::new(format!("norm/width {width}"), Size::Short, &[], measure)
    });
    let ropes = [(64, 64), (128, 128), (256, 64)].map(|(dim, rotated)| {
        let measure = move |backend: &Backend| rope(dim, rotated, backend);
        Case::new(format!("rope/{rotated} of {dim}"), Size::Short, &[FastPath::FusedRope], measure)
    });
    let activations = ACTIVATIONS.map(|(name, functions)| {
        let measure = move |backend: &Backend| activation(functions, backend);
        Case::new(format!("activation/{name}"), Size::Short, &[FastPath::CompiledActivations], measure)
    });
    let convolutions = [(1, "decode"), (9, "prefill")].map(|(len, name)| {
        let measure = move |backend: &Backend| convolution(len, backend);
        Case::new(format!("convolution/{name}"), Size::Short, &[], measure)
    });
    norms.into_iter().chain(ropes).chain(activations).chain(convolutions).collect()
}

fn norm(width: usize, backend: &Backend) -> Result<f64, Exception> {
    let mut random = Random::default();
    let (x, weight) = (random.tensor(&[3, width]).times(8.0), random.tensor(&[width]));
    let y = rms_norm(x.array(backend.dtype)?, Some(&weight.array(backend.dtype)?), 1e-6)?;
    let roots: Vec<f64> = x.rows().map(|row| (dot(row, row) / width as f64 + 1e-6).sqrt()).collect();
    let expected =
        Tensor::from_fn(&x.shape, |at| x.numbers[at] / roots[at / width] * weight.numbers[at % width]);
    worst_row(&y, &x.shape, &expected.numbers)
}

/// Each token has two query heads, a key head, and a value head that must not turn.
fn rope(dim: usize, rotated: usize, backend: &Backend) -> Result<f64, Exception> {
    let json = format!(
        r#"{{"model_type":"qwen3","hidden_size":256,"num_hidden_layers":1,"intermediate_size":256,"head_dim":{dim},
        "num_attention_heads":2,"num_key_value_heads":1,"rms_norm_eps":1e-6,"rope_theta":10000.0,"vocab_size":1000,
        "max_position_embeddings":4096}}"#
    );
    let mut config = DecoderConfig::parse(json.as_bytes()).map_err(Exception::custom)?;
    config.rotary_dim = rotated as u32;
    let rope = &Rope::of_model(&config, None, backend)[0];
    let positions = [0, 1, 77, 2000];
    let x = Random::default().tensor(&[positions.len(), 4, dim]);
    let y = rope.rotate(&x.array(backend.dtype)?, &rope.rotation(&positions, backend)?)?;
    let expected = Tensor::from_fn(&x.shape, |at| {
        let (head, pair) = (at / dim, at % (dim / 2));
        if head % 4 == 3 || 2 * pair >= rotated {
            return x.numbers[at];
        }
        let frequency = 1e4f64.powf(-2.0 * pair as f64 / rotated as f64);
        let (sin, cos) = (f64::from(positions[head / 4]) * frequency).sin_cos();
        let (a, b) = (x.row(head)[pair], x.row(head)[pair + dim / 2]);
        if at % dim == pair { a * cos - b * sin } else { b * cos + a * sin }
    });
    worst_row(&y, &x.shape, &expected.numbers)
}

/// Small inputs show the curve, and large ones the limits.
fn activation((block, reference): Gated, backend: &Backend) -> Result<f64, Exception> {
    let (mut random, mut worst) = (Random::default(), 0.0f64);
    for range in [2.0, 16.0] {
        let [gate, up] = [(); 2].map(|()| random.tensor(&[3, 200]).times(range));
        let y = block(&gate.array(backend.dtype)?, &up.array(backend.dtype)?, backend)?;
        let expected = Tensor::from_fn(&gate.shape, |at| reference(gate.numbers[at], up.numbers[at]));
        worst = worst.max(worst_row(&y, &gate.shape, &expected.numbers)?);
    }
    Ok(worst)
}

fn convolution(len: usize, backend: &Backend) -> Result<f64, Exception> {
    let (mut random, channels) = (Random::default(), 96);
    let (weights, x) = (random.tensor(&[4, channels]), random.tensor(&[2, 3 + len, channels]));
    let y = convolve(&weights.array(backend.dtype)?, &x.array(backend.dtype)?, backend)?;
    let expected = Tensor::from_fn(&[2, len, channels], |at| {
        let (token, channel) = (at / channels, at % channels);
        let first = token / len * (3 + len) + token % len;
        (0..4).map(|nth| x.row(first + nth)[channel] * weights.row(nth)[channel]).sum()
    });
    worst_row(&y, &expected.shape, &expected.numbers)
}
