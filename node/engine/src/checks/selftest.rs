//! The engine's blocks on the device, compared with scalar Rust in f64. It needs no model.
//!
//! Inputs are exact in every precision, so errors come from the computation alone. Shapes are chosen so that MLX 0.32.5
//! dispatches to each family of its Metal kernels.

mod attention;
mod delta;
mod encoder;
mod experts;
#[cfg(test)]
mod kernel_tests;
mod layers;
mod numbers;
mod paged_head;
mod products;
mod sampling;
#[cfg(test)]
mod tests;
mod vision;
mod weights;
mod wrong_blocks;

use std::io::Write;
use std::time::Instant;

use mlx_rs::error::Exception;
use mlx_rs::{Device, Dtype, Stream};
use pomona_common::machine::device_failure::is_lost_compiler;
use pomona_common::machine::selftest::{
    EngineSelftest, FastPath, KernelCheck, NOT_A_NUMBER, PROGRESS_VARIABLE, SelftestProgress,
};

use crate::runtime::backend::Backend;
use crate::runtime::device;
use crate::runtime::emulation::Emulation;
use numbers::{Random, dot, worst_row};
pub use wrong_blocks::WrongBlocks;

/// Blocks with cases for several formats of weights.
const BY_FORMAT: [&str; 3] = ["product/", "experts/", "lean drafts/"];

/// The device cannot be used at all.
#[derive(Debug, thiserror::Error)]
#[error("MLX cannot compute on the {backend} back end ({reason}): {}", remedy(.reason))]
pub struct DeviceError {
    backend: &'static str,
    reason: String,
}

impl DeviceError {
    fn of_mlx(backend: &Backend, message: &str) -> Self {
        Self { backend: backend.name, reason: message.split_whitespace().collect::<Vec<_>>().join(" ") }
    }
}

fn remedy(reason: &str) -> &'static str {
    if is_lost_compiler(reason) { "restart Pomona" } else { "install Pomona again, or report this" }
}

/// The runs that a case is part of; each includes the smaller ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Size {
    /// Also in the short form.
    Short,
    Medium,
    /// Too slow for the GPU's code on a CPU.
    Large,
}

impl Size {
    fn short_if(is_short: bool) -> Self {
        if is_short { Self::Short } else { Self::Medium }
    }
}

/// Computes something on a back end, and gives its error.
type Measure = dyn Fn(&Backend) -> Result<f64, Exception>;

struct Case {
    name: String,
    size: Size,
    /// Fast paths that it may take. Those that other cases test alone come first.
    paths: &'static [FastPath],
    measure: Box<Measure>,
}

impl Case {
    fn new(
        name: impl Into<String>,
        size: Size,
        paths: &'static [FastPath],
        measure: impl Fn(&Backend) -> Result<f64, Exception> + 'static,
    ) -> Self {
        Self { name: name.into(), size, paths, measure: Box::new(measure) }
    }

    /// Runs it. After a failure its fast paths are switched off in turn, and the one that repairs it is named.
    ///
    /// An exception counts only if it comes again after that: memory may have been short for a moment. A wrong result
    /// counts at once, because a kernel with a race is right most of the time.
    fn check(&self, backend: &Backend) -> KernelCheck {
        let tolerance = tolerance(backend.dtype);
        let passes = |result: &Result<f64, Exception>| result.as_ref().is_ok_and(|error| *error <= tolerance);
        let mut result = (self.measure)(backend);
        let mut slower = backend.clone();
        // The cases of variants on probation force them.
        let takes = |path: FastPath| {
            if FastPath::ON_PROBATION.contains(&path) { backend.offers(path) } else { backend.uses(path) }
        };
        let mut suspects = self.paths.iter().copied().filter(|path| !passes(&result) && takes(*path));
        let suspect = suspects.find(|path| {
            slower.disabled.insert(*path);
            passes(&(self.measure)(&slower))
        });
        if result.is_err() {
            result = (self.measure)(backend);
        }
        let passed = passes(&result);
        let wrong_path = suspect.filter(|_| !passed);
        let (error, message) = match result {
            Ok(error) if error.is_finite() => (Some(error), None),
            Ok(_) => (None, Some(NOT_A_NUMBER.to_owned())),
            Err(exception) => (None, Some(exception.what().to_owned())),
        };
        KernelCheck { name: self.name.clone(), passed, error, tolerance, wrong_path, message }
    }
}

/// Largest relative error of an output row.
///
/// For 16-bit types it is 16 times the unit roundoff: a block rounds a few times, and some GPU kernels also add partial
/// sums in 16 bits. In f32, rotation angles and the chunked delta rule lose about three digits.
fn tolerance(dtype: Dtype) -> f64 {
    match dtype {
        Dtype::Bfloat16 => 16.0 / 256.0,
        Dtype::Float16 => 16.0 / 2048.0,
        _ => 1e-3,
    }
}

fn cases(backend: &Backend, largest: Size) -> impl Iterator<Item = Case> + use<> {
    let tables = [
        products::cases(),
        products::variant_cases(backend),
        experts::cases(),
        paged_head::cases(),
        layers::cases(),
        attention::cases(),
        attention::quantized_cases(),
        attention::variant_cases(backend),
        delta::cases(backend),
        encoder::cases(),
        vision::cases(),
        sampling::cases(backend),
    ];
    tables.into_iter().flatten().filter(move |case| case.size <= largest)
}

/// Metal's code paths on a CPU, in its precision.
fn metal_on_cpu(cpu: &Backend) -> Backend {
    let backend = Backend { dtype: cpu.dtype, ..Backend::emulated(Emulation::default()) };
    backend.without(cpu.disabled.clone())
}

/// Computes one product on the device.
///
/// # Errors
/// MLX cannot use the device, as without its Metal library, or the product is wrong.
pub fn probe(backend: &Backend) -> Result<(), DeviceError> {
    let measure = || {
        // MLX loads its kernels here. Other calls would lose the reason of a failure.
        Stream::try_default_on_device(&Device::try_default()?)?;
        let mut random = Random::default();
        let (x, y) = (random.tensor(&[16, 16]), random.tensor(&[16, 16]));
        let product = x.array(backend.dtype)?.matmul(y.array(backend.dtype)?.t())?;
        let expected: Vec<f64> = x.rows().flat_map(|x| y.rows().map(move |y| dot(x, y))).collect();
        worst_row(&product, &[16, 16], &expected)
    };
    let reason = match measure() {
        Ok(error) if error <= tolerance(backend.dtype) => return Ok(()),
        Ok(error) => format!("a matrix product has a relative error of {error:.1e}"),
        Err(exception) => return Err(DeviceError::of_mlx(backend, exception.what())),
    };
    Err(DeviceError { backend: backend.name, reason })
}

/// The cases of a run in their order, each with its back end.
///
/// The full form repeats some: on a GPU in f16, in which some models compute, and on a CPU with the GPU's code.
fn plan(backend: &Backend, is_short: bool) -> Vec<(Case, Backend)> {
    let largest = if is_short { Size::Short } else { Size::Large };
    let mut plan: Vec<_> = cases(backend, largest).map(|case| (case, backend.clone())).collect();
    if is_short {
        return plan;
    }
    // CUDA compiles kernels for each format of weights, and may run out of time. So those come after the other blocks.
    plan.sort_by_key(|(case, _)| match case.size {
        Size::Short => 0,
        _ if !BY_FORMAT.iter().any(|block| case.name.starts_with(*block)) => 1,
        _ => 2,
    });
    let in_f16 = Backend { dtype: Dtype::Float16, ..backend.clone() };
    let (variant, largest, label) = if backend.is_gpu() {
        (in_f16, Size::Short, "f16")
    } else {
        (metal_on_cpu(backend), Size::Medium, "GPU code")
    };
    for mut case in cases(&variant, largest) {
        case.name = format!("{} ({label})", case.name);
        plan.push((case, variant.clone()));
    }
    plan
}

/// Runs all checks, or the few of the short form, which reach every fast path. With [`PROGRESS_VARIABLE`] it prints
/// its progress.
///
/// # Errors
/// As [`probe`].
pub fn run(backend: &Backend, is_short: bool) -> Result<EngineSelftest, DeviceError> {
    let is_watched = std::env::var_os(PROGRESS_VARIABLE).is_some();
    run_with(backend, is_short, |progress| {
        if is_watched {
            // Fails only if `pomona selftest` has ended.
            let _ = writeln!(std::io::stdout(), "{}", serde_json::json!(progress));
        }
    })
}

fn run_with(
    backend: &Backend,
    is_short: bool,
    mut on_progress: impl FnMut(SelftestProgress),
) -> Result<EngineSelftest, DeviceError> {
    let began = Instant::now();
    probe(backend)?;
    let plan = plan(backend, is_short);
    let mut result = EngineSelftest {
        build: backend.build(),
        device: backend.device_name(),
        mlx_version: device::mlx_version().unwrap_or_else(|| "unknown".to_owned()),
        gpu_limit: backend.gpu_limit(),
        elapsed_ms: 0,
        checks: Vec::new(),
    };
    on_progress(SelftestProgress::Began {
        result: Box::new(result.clone()),
        planned: plan.iter().map(|(case, _)| case.name.clone()).collect::<Vec<_>>(),
    });
    for (case, backend) in &plan {
        let check = case.check(backend);
        // The node would keep a sound path switched off for this build.
        if let Some(message) = check.message.as_deref().filter(|message| is_lost_compiler(message)) {
            return Err(DeviceError::of_mlx(backend, message));
        }
        on_progress(SelftestProgress::Checked(check.clone()));
        result.checks.push(check);
    }
    result.elapsed_ms = began.elapsed().as_millis() as u64;
    Ok(result)
}
