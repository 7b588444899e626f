//! Activation functions, and the exponential behind them.

use std::cell::RefCell;
use std::f32::consts::{E, FRAC_2_PI};

use mlx_rs::error::Exception;
use mlx_rs::ops::{clip, minimum, power, sigmoid, tanh};
use mlx_rs::transforms::compile::compile;
use mlx_rs::{Array, Dtype};
use pomona_store::config::Activation;

use crate::backend::Backend;

/// e to the power of every number, for CPUs: MLX's own `exp` takes three times as long there,
/// because the released binaries call a function for each fused multiply-add.
///
/// # Errors
/// MLX fails.
pub fn exp(x: &Array) -> Result<Array, Exception> {
    power(Array::from_f32(E), x)
}

/// The activation of `gate`, times `up`: the heart of gated MLPs (Shazeer, 2020).
///
/// # Errors
/// MLX refuses the shapes.
pub fn gated(
    gate: &Array,
    up: &Array,
    activation: Activation,
    backend: &Backend,
) -> Result<Array, Exception> {
    let number = |number: f32| Array::from_f32(number).as_dtype(gate.dtype());
    match activation {
        Activation::Silu => swiglu(gate, up, backend),
        Activation::Gelu if backend.is_gpu() => GEGLU.with_borrow_mut(|geglu| geglu((gate, up))),
        Activation::Gelu => gelu_on_cpu(gate)?.multiply(up),
        Activation::Clamped => {
            let (steepness, limit) = (1.702, 7.0);
            let gate = minimum(gate, number(limit)?)?;
            let up = clip(up, (number(-limit)?, number(limit)?))?;
            let open = sigmoid(gate.multiply(number(steepness)?)?)?;
            gate.multiply(open)?.multiply(up.add(number(1.0)?)?)
        }
    }
}

fn swiglu(gate: &Array, up: &Array, backend: &Backend) -> Result<Array, Exception> {
    if backend.is_gpu() {
        return SWIGLU.with_borrow_mut(|swiglu| swiglu((gate, up)));
    }
    times_sigmoid(gate, gate)?.multiply(up)
}

/// As SwiGLU, computed in f32.
pub(crate) fn precise_swiglu(gate: &Array, up: &Array, backend: &Backend) -> Result<Array, Exception> {
    match backend.is_gpu() {
        true => PRECISE_SWIGLU.with_borrow_mut(|swiglu| swiglu((gate, up))),
        false => swiglu(gate, up, backend),
    }
}

pub(crate) fn silu(x: &Array, backend: &Backend) -> Result<Array, Exception> {
    match backend.is_gpu() {
        true => SILU.with_borrow_mut(|silu| silu(x)),
        false => times_sigmoid(x, x),
    }
}

/// GELU's tanh approximation, by `(1 + tanh y) / 2 = sigmoid 2y`.
fn gelu_on_cpu(x: &Array) -> Result<Array, Exception> {
    times_sigmoid(x, &gelu_argument(x, 2.0)?)
}

/// A multiple of the argument of tanh in GELU, for `x` in f32.
fn gelu_argument(x: &Array, multiple: f32) -> Result<Array, Exception> {
    let scale = multiple * FRAC_2_PI.sqrt();
    let factor = x
        .square()?
        .multiply(Array::from_f32(0.044_715 * scale))?
        .add(Array::from_f32(scale))?;
    x.multiply(factor)
}

fn times_sigmoid(x: &Array, of: &Array) -> Result<Array, Exception> {
    x.divide(power(Array::from_f32(1.0 / E), of)?.add(Array::from_f32(1.0))?)
}

type OfOne = Box<dyn for<'a> FnMut(&'a Array) -> Result<Array, Exception>>;
type OfTwo = Box<dyn for<'a> FnMut((&'a Array, &'a Array)) -> Result<Array, Exception>>;

thread_local! {
    // Each is compiled into one kernel. MLX's compile cache belongs to the thread.
    static SILU: RefCell<OfOne> = RefCell::new(Box::new(compile(|x: &Array| x.multiply(sigmoid(x)?), true)));
    static PRECISE_SWIGLU: RefCell<OfTwo> = RefCell::new(Box::new(compile(
        |(gate, up): (&Array, &Array)| {
            let gate = gate.as_dtype(Dtype::Float32)?;
            gate.multiply(sigmoid(&gate)?)?.multiply(up)?.as_dtype(up.dtype())
        },
        true,
    )));
    static GEGLU: RefCell<OfTwo> = RefCell::new(Box::new(compile(
        |(gate, up): (&Array, &Array)| {
            let gate = gate.as_dtype(Dtype::Float32)?;
            let open = tanh(gelu_argument(&gate, 1.0)?)?.add(Array::from_f32(1.0))?;
            let activated = gate.multiply(Array::from_f32(0.5))?.multiply(open)?;
            activated.multiply(up)?.as_dtype(up.dtype())
        },
        true,
    )));
    static SWIGLU: RefCell<OfTwo> = RefCell::new(Box::new(compile(
        |(gate, up): (&Array, &Array)| gate.multiply(sigmoid(gate)?)?.multiply(up),
        true,
    )));
}
