//! A layer of an encoder in MLX's operations. The reference is the CPU's code, which shares none of them.
//!
//! Both compute in f32, as most encoders do on a GPU too. No other check reaches attention's kernels for that type.

use mlx_rs::Dtype;
use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_store::bidirectional::EncoderActivation;

use super::numbers::{Random, worst_row};
use super::{Case, Size};
use crate::blocks::Linear;
use crate::blocks::linear::{Joined, Weight};
use crate::models::encoder::device::{self, Inputs};
use crate::models::encoder::host;
use crate::models::encoder::layer::{Attention, Heads, Layer, Mlp, Norm, Norms, Reach};
use crate::runtime::backend::Backend;

const DTYPE: Dtype = Dtype::Float32;
const HIDDEN: usize = 128;
/// One group without padding, and two with a mask, of which one has two blocks of queries.
const LENGTHS: [usize; 6] = [20, 70, 3, 530, 70, 410];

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
    let layer = layer(heads, has_tanh_gelu, random)?;
    let mut expected: Vec<f32> = x.numbers.iter().map(|number| *number as f32).collect();
    host::apply(&layer, &mut expected, &LENGTHS)?;
    let expected: Vec<f64> = expected.into_iter().map(f64::from).collect();
    let backend = Backend { dtype: DTYPE, ..backend.clone() };
    let inputs = Inputs::new(&LENGTHS, &[], &backend)?;
    let got = device::apply(&layer, &x.array(DTYPE)?, &inputs, &[], &backend)?;
    worst_row(&got, &x.shape, &expected)
}

fn layer(heads: usize, has_tanh_gelu: bool, mut random: Random) -> Result<Layer, Exception> {
    let mut norms = || -> Result<Norms, Exception> {
        let norm = Norm {
            weight: random.tensor(&[HIDDEN]).array(DTYPE)?,
            bias: Some(random.tensor(&[HIDDEN]).times(0.125).array(DTYPE)?),
            is_rms: false,
            eps: 1e-12,
        };
        Ok(Norms { sum: Some(norm), ..Norms::default() })
    };
    let (attention_norms, mlp_norms) = (norms()?, norms()?);
    let mut linear = |out: usize, input: usize| -> Result<Linear, Exception> {
        Ok(Linear {
            weight: Weight::Dense(random.tensor(&[out, input]).times(0.25).array(DTYPE)?),
            bias: Some(random.tensor(&[out]).times(0.125).array(DTYPE)?),
        })
    };
    let attention = Attention {
        heads: Heads { queries: heads as i32, keys: heads as i32, dim: (HIDDEN / heads) as i32 },
        scale: ((HIDDEN / heads) as f32).sqrt().recip(),
        qkv: Joined::new(vec![linear(3 * HIDDEN, HIDDEN)?], DTYPE)?,
        qk_norms: None,
        rope: None,
        reach: Reach::All,
        out: linear(HIDDEN, HIDDEN)?,
        norms: attention_norms,
    };
    let mlp = Mlp {
        up: Joined::new(vec![linear(2 * HIDDEN, HIDDEN)?], DTYPE)?,
        is_gated: false,
        activation: match has_tanh_gelu {
            true => EncoderActivation::GeluTanh,
            false => EncoderActivation::Gelu,
        },
        down: linear(HIDDEN, 2 * HIDDEN)?,
        norms: mlp_norms,
    };
    Ok(Layer { attention, mlp })
}
