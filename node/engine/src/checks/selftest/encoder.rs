//! BERT's layer, as an encoder computes it.
//!
//! It computes in f32, as most encoders do on a GPU too. No other check reaches attention's kernels for that type.

use std::f64::consts::{FRAC_1_SQRT_2, FRAC_2_PI};

use mlx_rs::Dtype;
use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_store::bidirectional::EncoderActivation;

use super::numbers::{Random, Tensor, add_scaled, dot, worst_row};
use super::{Case, Size};
use crate::blocks::Linear;
use crate::blocks::linear::{Joined, Weight};
use crate::models::encoder::device::{self, Inputs};
use crate::models::encoder::layer::{Attention, Heads, Layer, Mlp, Norm, Norms, Reach};
use crate::runtime::backend::Backend;

const DTYPE: Dtype = Dtype::Float32;
const HIDDEN: usize = 128;
/// One group without padding, and two with a mask, of which one has two blocks of queries.
const LENGTHS: [usize; 6] = [20, 70, 3, 530, 70, 410];
const NORM_EPS: f32 = 1e-12;

pub(super) fn cases() -> Vec<Case> {
    // Metal has no fused attention for heads of 32.
    let cases = [(2, false), (4, true)].map(|(heads, has_tanh_gelu)| {
        Case::new(
            format!("encoder/heads of {}", HIDDEN / heads),
            Size::Medium,
            &[FastPath::FusedAttention, FastPath::CompiledActivations],
            move |backend: &Backend| measure(heads, has_tanh_gelu, backend),
        )
    });
    cases.into()
}

fn measure(heads: usize, has_tanh_gelu: bool, backend: &Backend) -> Result<f64, Exception> {
    let mut random = Random::default();
    let x = random.tensor(&[LENGTHS.iter().sum(), HIDDEN]);
    let reference = Reference::new(heads, has_tanh_gelu, &mut random);
    let backend = Backend { dtype: DTYPE, ..backend.clone() };
    let inputs = Inputs::new(&LENGTHS, &[], &backend)?;
    let got = device::apply(&reference.layer()?, &x.array(DTYPE)?, &inputs, &[], &backend)?;
    worst_row(&got, &x.shape, &reference.apply(&x).numbers)
}

/// The layer on the host.
struct Reference {
    heads: usize,
    has_tanh_gelu: bool,
    attention_norm: Parameters,
    mlp_norm: Parameters,
    qkv: Parameters,
    out: Parameters,
    up: Parameters,
    down: Parameters,
}

impl Reference {
    fn new(heads: usize, has_tanh_gelu: bool, random: &mut Random) -> Self {
        Self {
            heads,
            has_tanh_gelu,
            attention_norm: Parameters::of_norm(random),
            mlp_norm: Parameters::of_norm(random),
            qkv: Parameters::of_projection(3 * HIDDEN, HIDDEN, random),
            out: Parameters::of_projection(HIDDEN, HIDDEN, random),
            up: Parameters::of_projection(2 * HIDDEN, HIDDEN, random),
            down: Parameters::of_projection(HIDDEN, 2 * HIDDEN, random),
        }
    }

    /// The same layer on the device.
    fn layer(&self) -> Result<Layer, Exception> {
        let heads = self.heads as i32;
        let dim = HIDDEN as i32 / heads;
        let attention = Attention {
            heads: Heads { queries: heads, keys: heads, dim },
            scale: (dim as f32).sqrt().recip(),
            qkv: Joined::new(vec![self.qkv.linear()?], DTYPE)?,
            qk_norms: None,
            rope: None,
            reach: Reach::All,
            out: self.out.linear()?,
            norms: self.attention_norm.norms()?,
        };
        let mlp = Mlp {
            up: Joined::new(vec![self.up.linear()?], DTYPE)?,
            is_gated: false,
            activation: if self.has_tanh_gelu {
                EncoderActivation::GeluTanh
            } else {
                EncoderActivation::Gelu
            },
            down: self.down.linear()?,
            norms: self.mlp_norm.norms()?,
        };
        Ok(Layer { attention, mlp })
    }

    fn apply(&self, x: &Tensor) -> Tensor {
        let attended = self.attend(&self.qkv.project(x));
        let mixed = self.attention_norm.normalize_sum(self.out.project(&attended), x);
        let mut inner = self.up.project(&mixed);
        for number in &mut inner.numbers {
            *number = self.gelu(*number);
        }
        self.mlp_norm.normalize_sum(self.down.project(&inner), &mixed)
    }

    /// Lets each token attend to its own input. A row of `qkv` has its queries, keys and values.
    fn attend(&self, qkv: &Tensor) -> Tensor {
        let dim = HIDDEN / self.heads;
        let scale = (dim as f64).sqrt().recip();
        let mut attended = Tensor::from_fn(&[qkv.shape[0], HIDDEN], |_| 0.0);
        let mut input = 0..0;
        for len in LENGTHS {
            input = input.end..input.end + len;
            for token in input.clone() {
                for column in (0..HIDDEN).step_by(dim) {
                    let query = &qkv.row(token)[column..][..dim];
                    let output = &mut attended.row_mut(token)[column..][..dim];
                    let mut total = 0.0;
                    for seen in input.clone().map(|seen| qkv.row(seen)) {
                        let weight = (scale * dot(query, &seen[HIDDEN + column..][..dim])).exp();
                        add_scaled(output, weight, &seen[2 * HIDDEN + column..][..dim]);
                        total += weight;
                    }
                    output.iter_mut().for_each(|number| *number /= total);
                }
            }
        }
        attended
    }

    fn gelu(&self, x: f64) -> f64 {
        if self.has_tanh_gelu {
            x / 2.0 * (1.0 + (FRAC_2_PI.sqrt() * (x + 0.044_715 * x.powi(3))).tanh())
        } else {
            x / 2.0 * (1.0 + erf(x * FRAC_1_SQRT_2))
        }
    }
}

/// Weights and biases of a projection or of a norm.
struct Parameters {
    weight: Tensor,
    bias: Tensor,
}

impl Parameters {
    fn of_norm(random: &mut Random) -> Self {
        Self { weight: random.tensor(&[HIDDEN]), bias: random.tensor(&[HIDDEN]).times(0.125) }
    }

    fn of_projection(outputs: usize, inputs: usize, random: &mut Random) -> Self {
        Self {
            weight: random.tensor(&[outputs, inputs]).times(0.25),
            bias: random.tensor(&[outputs]).times(0.125),
        }
    }

    fn linear(&self) -> Result<Linear, Exception> {
        Ok(Linear::new(Weight::Dense(self.weight.array(DTYPE)?), Some(self.bias.array(DTYPE)?)))
    }

    fn norms(&self) -> Result<Norms, Exception> {
        let norm = Norm {
            weight: self.weight.array(DTYPE)?,
            bias: Some(self.bias.array(DTYPE)?),
            is_rms: false,
            eps: NORM_EPS,
        };
        Ok(Norms { sum: Some(norm), ..Norms::default() })
    }

    fn project(&self, x: &Tensor) -> Tensor {
        let width = self.bias.numbers.len();
        Tensor::from_fn(&[x.shape[0], width], |at| {
            dot(x.row(at / width), self.weight.row(at % width)) + self.bias.numbers[at % width]
        })
    }

    /// Layer normalisation of `output` plus `residual`.
    fn normalize_sum(&self, mut output: Tensor, residual: &Tensor) -> Tensor {
        add_scaled(&mut output.numbers, 1.0, &residual.numbers);
        for row in output.numbers.as_chunks_mut::<HIDDEN>().0 {
            let mean = row.iter().sum::<f64>() / HIDDEN as f64;
            let variance = row.iter().map(|x| (x - mean).powi(2)).sum::<f64>() / HIDDEN as f64;
            let deviation = (variance + f64::from(NORM_EPS)).sqrt();
            for (at, x) in row.iter_mut().enumerate() {
                *x = (*x - mean) / deviation * self.weight.numbers[at] + self.bias.numbers[at];
            }
        }
        output
    }
}

/// The error function by Abramowitz and Stegun, formula 7.1.26, which is exact to 1.5e-7.
fn erf(x: f64) -> f64 {
    const COEFFICIENTS: [f64; 5] =
        [0.254_829_592, -0.284_496_736, 1.421_413_741, -1.453_152_027, 1.061_405_429];
    let t = 1.0 / (1.0 + 0.327_591_1 * x.abs());
    let series = COEFFICIENTS.iter().rev().fold(0.0, |sum, coefficient| t * (coefficient + sum));
    (1.0 - series * (-x * x).exp()).copysign(x)
}
