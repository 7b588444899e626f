//! Activation functions, and the exponential behind them.

use std::cell::RefCell;
use std::f32::consts::{E, FRAC_1_SQRT_2, FRAC_2_PI};

use mlx_rs::error::Exception;
use mlx_rs::ops::{erf, logaddexp, maximum, minimum, power, sigmoid, tanh};
use mlx_rs::transforms::compile::compile;
use mlx_rs::{Array, Dtype};
use pomona_common::machine::selftest::FastPath;
use pomona_store::config::Activation;

use crate::runtime::backend::Backend;

/// The way in which a back end computes activations.
enum Form {
    Compiled,
    Uncompiled,
    /// With powers of e, in f32.
    Cpu,
}

impl Form {
    fn of(backend: &Backend) -> Self {
        match (backend.uses(FastPath::CompiledActivations), backend.is_gpu()) {
            (true, _) => Self::Compiled,
            (false, true) => Self::Uncompiled,
            (false, false) => Self::Cpu,
        }
    }
}

/// e to the power of every number, for CPUs: MLX's own `exp` takes three times as long there,
/// because its published binaries call a function for each fused multiply-add.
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
    match activation {
        Activation::Silu => swiglu(gate, up, backend),
        Activation::Gelu => match Form::of(backend) {
            Form::Compiled => GEGLU.with_borrow_mut(|geglu| geglu((gate, up))),
            Form::Uncompiled => graphs::geglu(gate, up),
            Form::Cpu => gelu_on_cpu(gate)?.multiply(up),
        },
        Activation::Relu2 => relu2(gate, backend)?.multiply(up),
        Activation::Clamped => match Form::of(backend) {
            Form::Compiled => CLAMPED_SWIGLU.with_borrow_mut(|swiglu| swiglu((gate, up))),
            Form::Uncompiled | Form::Cpu => graphs::clamped_swiglu(gate, up),
        },
    }
}

fn swiglu(gate: &Array, up: &Array, backend: &Backend) -> Result<Array, Exception> {
    match Form::of(backend) {
        Form::Compiled => SWIGLU.with_borrow_mut(|swiglu| swiglu((gate, up))),
        Form::Uncompiled => graphs::swiglu(gate, up),
        Form::Cpu => times_sigmoid(gate, gate)?.multiply(up),
    }
}

/// As SwiGLU, computed in f32.
pub(crate) fn precise_swiglu(gate: &Array, up: &Array, backend: &Backend) -> Result<Array, Exception> {
    match Form::of(backend) {
        Form::Compiled => PRECISE_SWIGLU.with_borrow_mut(|swiglu| swiglu((gate, up))),
        Form::Uncompiled => graphs::precise_swiglu(gate, up),
        Form::Cpu => swiglu(gate, up, backend),
    }
}

pub(crate) fn silu(x: &Array, backend: &Backend) -> Result<Array, Exception> {
    match Form::of(backend) {
        Form::Compiled => SILU.with_borrow_mut(|silu| silu(x)),
        Form::Uncompiled => graphs::silu(x),
        Form::Cpu => times_sigmoid(x, x),
    }
}

/// The square of ReLU (So et al., 2021).
pub(crate) fn relu2(x: &Array, backend: &Backend) -> Result<Array, Exception> {
    match Form::of(backend) {
        Form::Compiled => RELU2.with_borrow_mut(|relu2| relu2(x)),
        Form::Uncompiled | Form::Cpu => graphs::relu2(x),
    }
}

/// `ln(1 + eˣ)`, computed in f32.
pub(crate) fn softplus(x: &Array, backend: &Backend) -> Result<Array, Exception> {
    match Form::of(backend) {
        Form::Compiled => SOFTPLUS.with_borrow_mut(|softplus| softplus(x)),
        Form::Uncompiled | Form::Cpu => graphs::softplus(x),
    }
}

/// GELU with the error function, or its tanh approximation.
pub(crate) fn gelu(x: &Array, is_tanh: bool, backend: &Backend) -> Result<Array, Exception> {
    match (Form::of(backend), is_tanh) {
        (Form::Compiled, false) => GELU.with_borrow_mut(|gelu| gelu(x)),
        (Form::Compiled, true) => GELU_TANH.with_borrow_mut(|gelu| gelu(x)),
        (Form::Uncompiled | Form::Cpu, false) => graphs::gelu(x),
        (Form::Uncompiled | Form::Cpu, true) => graphs::gelu_tanh(x),
    }
}

/// GELU's tanh approximation, by `(1 + tanh y) / 2 = sigmoid 2y`.
fn gelu_on_cpu(x: &Array) -> Result<Array, Exception> {
    times_sigmoid(x, &gelu_argument(x, 2.0)?)
}

/// A multiple of the argument of tanh in GELU, for `x` in f32.
fn gelu_argument(x: &Array, multiple: f32) -> Result<Array, Exception> {
    let scale = multiple * FRAC_2_PI.sqrt();
    let factor = x.square()?.multiply(Array::from_f32(0.044_715 * scale))?.add(Array::from_f32(scale))?;
    x.multiply(factor)
}

fn times_sigmoid(x: &Array, of: &Array) -> Result<Array, Exception> {
    x.divide(power(Array::from_f32(1.0 / E), of)?.add(Array::from_f32(1.0))?)
}

type OfOne = Box<dyn for<'a> FnMut(&'a Array) -> Result<Array, Exception>>;
type OfTwo = Box<dyn for<'a> FnMut((&'a Array, &'a Array)) -> Result<Array, Exception>>;

/// The operations that GPUs compile. They keep the type of their input.
mod graphs {
    use super::{
        Array, Dtype, Exception, FRAC_1_SQRT_2, erf, gelu_argument, logaddexp, maximum, minimum, sigmoid,
        tanh,
    };

    pub(super) fn silu(x: &Array) -> Result<Array, Exception> {
        x.multiply(sigmoid(x)?)
    }

    pub(super) fn relu2(x: &Array) -> Result<Array, Exception> {
        maximum(x, Array::from_f32(0.0).as_dtype(x.dtype())?)?.square()
    }

    pub(super) fn softplus(x: &Array) -> Result<Array, Exception> {
        logaddexp(x.as_dtype(Dtype::Float32)?, Array::from_f32(0.0))?.as_dtype(x.dtype())
    }

    pub(super) fn swiglu(gate: &Array, up: &Array) -> Result<Array, Exception> {
        silu(gate)?.multiply(up)
    }

    pub(super) fn precise_swiglu(gate: &Array, up: &Array) -> Result<Array, Exception> {
        swiglu(&gate.as_dtype(Dtype::Float32)?, up)?.as_dtype(up.dtype())
    }

    /// The form of gpt-oss.
    pub(super) fn clamped_swiglu(gate: &Array, up: &Array) -> Result<Array, Exception> {
        let number = |number: f32| Array::from_f32(number).as_dtype(gate.dtype());
        let (steepness, limit) = (1.702, 7.0);
        let gate = minimum(gate, number(limit)?)?;
        let up = minimum(maximum(up, number(-limit)?)?, number(limit)?)?;
        let open = sigmoid(gate.multiply(number(steepness)?)?)?;
        gate.multiply(open)?.multiply(up.add(number(1.0)?)?)
    }

    pub(super) fn gelu(x: &Array) -> Result<Array, Exception> {
        let wide = x.as_dtype(Dtype::Float32)?;
        let open = erf(wide.multiply(Array::from_f32(FRAC_1_SQRT_2))?)?.add(Array::from_f32(1.0))?;
        let activated = wide.multiply(Array::from_f32(0.5))?.multiply(open)?;
        activated.as_dtype(x.dtype())
    }

    pub(super) fn gelu_tanh(x: &Array) -> Result<Array, Exception> {
        let wide = x.as_dtype(Dtype::Float32)?;
        let activated = wide.multiply(sigmoid(gelu_argument(&wide, 2.0)?)?)?;
        activated.as_dtype(x.dtype())
    }

    pub(super) fn geglu(gate: &Array, up: &Array) -> Result<Array, Exception> {
        let gate = gate.as_dtype(Dtype::Float32)?;
        let open = tanh(gelu_argument(&gate, 1.0)?)?.add(Array::from_f32(1.0))?;
        let activated = gate.multiply(Array::from_f32(0.5))?.multiply(open)?;
        activated.multiply(up)?.as_dtype(up.dtype())
    }
}

thread_local! {
    // Each is compiled into one kernel. MLX's compile cache belongs to the thread.
    static SILU: RefCell<OfOne> = RefCell::new(Box::new(compile(graphs::silu, true)));
    static RELU2: RefCell<OfOne> = RefCell::new(Box::new(compile(graphs::relu2, true)));
    static SOFTPLUS: RefCell<OfOne> = RefCell::new(Box::new(compile(graphs::softplus, true)));
    static GELU: RefCell<OfOne> = RefCell::new(Box::new(compile(graphs::gelu, true)));
    static GELU_TANH: RefCell<OfOne> = RefCell::new(Box::new(compile(graphs::gelu_tanh, true)));
    static PRECISE_SWIGLU: RefCell<OfTwo> = RefCell::new(Box::new(compile(
        |(gate, up): (&Array, &Array)| graphs::precise_swiglu(gate, up),
        true,
    )));
    static CLAMPED_SWIGLU: RefCell<OfTwo> = RefCell::new(Box::new(compile(
        |(gate, up): (&Array, &Array)| graphs::clamped_swiglu(gate, up),
        true,
    )));
    static GEGLU: RefCell<OfTwo> = RefCell::new(Box::new(compile(
        |(gate, up): (&Array, &Array)| graphs::geglu(gate, up),
        true,
    )));
    static SWIGLU: RefCell<OfTwo> = RefCell::new(Box::new(compile(
        |(gate, up): (&Array, &Array)| graphs::swiglu(gate, up),
        true,
    )));
}
