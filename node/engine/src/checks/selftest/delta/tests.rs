//! The kernel's Metal source under the emulator, against the scalar reference.

use super::*;
use crate::runtime::kernel::Source;
use crate::runtime::kernel::emulator::Emulator;

/// Qwen3.5's 4B, 9B and 35B-A3B have the same heads.
const QWEN_9B: Shape = Shape { key_heads: 16, heads: 32, key_dim: 128, value_dim: 128 };
const QWEN_27B: Shape = Shape { heads: 48, ..QWEN_9B };
/// Has threadgroups of one SIMD group.
const NARROW: Shape = Shape { key_dim: 96, value_dim: 24, ..SHAPE };

/// Types, with the error of rounding the output once. In f32, the sums' errors count too.
const TYPES: [(Dtype, f64); 3] =
    [(Dtype::Bfloat16, 1.0 / 256.0), (Dtype::Float16, 1.0 / 2048.0), (Dtype::Float32, 2e-5)];

/// The text to replace, its replacement, and how the report begins.
const FAULTS: [(&str, &str, &str); 4] = [
    ("head / (HEADS / KEY_HEADS)", "head % KEY_HEADS", "wrong values"),
    ("raw > 20.0f", "raw > 200.0f", "wrong values"),
    ("BARRIER();  // The tile is prepared.", "", "race"),
    ("BARRIER();  // The tile may be overwritten.", "", "race"),
];

fn emulate(
    emulator: &Emulator,
    source: Source,
    (shape, rows, len): (Shape, usize, usize),
    dtype: Dtype,
) -> Result<f64, Exception> {
    let backend = Backend { dtype, has_kernels: true, ..Backend::detect() };
    let run = Run { shape, rows, len, has_equal_keys: false };
    measure(run, Some(emulator.kernel(source)), &backend)
}

pub(crate) fn emulated_case(emulator: &Emulator) {
    let (dtype, tolerance) = TYPES[1];
    let error = emulate(emulator, fused::SOURCE, (SHAPE, 2, 11), dtype).unwrap();
    assert!(error <= tolerance, "{error}");
}

#[test]
fn metal_source_takes_long_drafts_of_recommended_models_and_loads_each_state_once() {
    let emulator = Emulator::new();
    let (dtype, tolerance) = TYPES[0];
    for (shape, len) in [(QWEN_9B, 32), (QWEN_27B, 5)] {
        let error = emulate(&emulator, fused::SOURCE, (shape, 1, len), dtype).unwrap();
        assert!(error <= tolerance, "{shape:?}: {error}");
        let state_bytes = (shape.heads * shape.value_dim * shape.key_dim * 4) as u64;
        let loads = emulator.loads("before");
        assert_eq!((loads.total, loads.most), (state_bytes, 1), "{shape:?}");
    }
}

#[test]
fn metal_source_matches_the_reference() {
    let emulator = Emulator::new();
    // Tokens come in tiles of eight.
    let runs = [(SHAPE, 2, 1), (SHAPE, 2, 70), (NARROW, 3, 16), (QWEN_9B, 2, 1), (QWEN_27B, 1, 9)];
    for (dtype, tolerance) in TYPES {
        for run in runs {
            let error = emulate(&emulator, fused::SOURCE, run, dtype).unwrap();
            assert!(error <= tolerance, "{dtype:?}, {run:?}: {error}");
        }
    }
}

#[test]
fn faults_in_the_metal_source_are_found() {
    let emulator = Emulator::new();
    for (old, new, expected) in FAULTS {
        let source = fused::SOURCE.replacing(old, new);
        let report = match emulate(&emulator, source, (SHAPE, 2, 11), Dtype::Bfloat16) {
            Ok(error) if error > 0.05 => "wrong values".to_owned(),
            Ok(error) => format!("an error of only {error}"),
            Err(fault) => fault.what().to_owned(),
        };
        assert!(report.starts_with(expected), "`{new}` for `{old}`: {report}");
    }
}
