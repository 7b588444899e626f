use super::*;
use crate::blocks::Linear;
use crate::blocks::linear::Weight;
use crate::blocks::quantized::fixture::{affine, folder, like_metal, load, logits, relative_error, to_vec};
use crate::blocks::quantized::samples;
use crate::runtime::kernel::emulator::Emulator;

const BF16: Dtype = Dtype::Bfloat16;
/// The packing of the recommended models.
const USUAL: Packing = affine(4, 64);
/// Inputs of the products of the recommended 35B-A3B, 9B and 27B, with those of their MTP heads.
const MODEL_WIDTHS: [i32; 9] = [512, 2048, 4096, 5120, 6144, 8192, 10_240, 12_288, 17_408];

/// Launches a product, and holds each number to one rounding of the exact result.
fn assert_exact(emulator: &Emulator, dtype: Dtype, packing: Packing, [rows, outputs, inputs]: [i32; 3]) {
    let case = format!("{dtype:?} {packing:?}, {rows}x{inputs} by {inputs}x{outputs}");
    let x = samples::numbers([rows, inputs], dtype).unwrap();
    let weight = samples::matrix([outputs, inputs], packing, dtype).unwrap();
    let y = run(emulator.kernel(SOURCE).as_ref(), &x, &weight);
    let y = y.unwrap_or_else(|fault| panic!("{case}: {}", fault.what()));
    assert_eq!((y.shape(), y.dtype()), (&[rows, outputs][..], dtype), "{case}");

    let (x, weights) = (to_vec(&x), to_vec(&weight.dense(Dtype::Float32).unwrap()));
    let mut expected: Vec<f64> = Vec::new();
    for row in x.chunks(inputs as usize) {
        for output in weights.chunks(inputs as usize) {
            let terms = row.iter().zip(output);
            expected.push(terms.map(|(a, b)| f64::from(*a) * f64::from(*b)).sum());
        }
    }
    let roundoff = match dtype {
        Dtype::Bfloat16 => 1.0 / 256.0,
        _ => 1.0 / 2048.0,
    };
    // The sums themselves are rounded to f32.
    let floor = 2e-5 * f64::from(inputs).sqrt();
    for (at, (got, expected)) in to_vec(&y).into_iter().zip(expected).enumerate() {
        assert!(
            (f64::from(got) - expected).abs() <= roundoff * expected.abs() + floor,
            "{case}: number {at} is {got} instead of {expected}"
        );
    }
}

pub(crate) fn emulated_case(emulator: &Emulator) {
    assert_exact(emulator, Dtype::Float16, USUAL, [13, 41, 320]);
}

fn with_kernel() -> Backend {
    let backend = Backend { has_kernels: true, ..like_metal(BF16) };
    backend.forcing([FastPath::ProductKernel])
}

#[test]
fn every_row_count_is_exact_at_the_edges_of_tiles() {
    let emulator = Emulator::new();
    let outputs = [8, 31, 32, 33, 9, 15, 16, 17, 63, 64, 65, 25];
    let groups = [1, 3, 4, 5, 2, 7, 8, 9, 1, 3, 4, 5];
    for (rows, (outputs, groups)) in ROWS.zip(outputs.into_iter().zip(groups)) {
        assert_exact(&emulator, BF16, USUAL, [rows, outputs, groups * 64]);
    }
}

/// Each line is a compilation, so the tiles of rows alternate.
#[test]
fn every_packing_is_exact() {
    let emulator = Emulator::new();
    for (bits, group_size, rows) in [(4, 32, 9), (4, 128, 8), (8, 32, 5), (8, 64, 16), (8, 128, 7)] {
        for (outputs, groups) in [(8, 1), (33, 5), (64, 8)] {
            let shape = [rows, outputs, groups * group_size as i32];
            assert_exact(&emulator, BF16, affine(bits, group_size), shape);
        }
    }
}

#[test]
fn each_weight_is_loaded_once_at_the_widths_of_recommended_models() {
    let emulator = Emulator::new();
    for (inputs, rows) in MODEL_WIDTHS.into_iter().zip([16, 5].into_iter().cycle()) {
        assert_exact(&emulator, BF16, USUAL, [rows, 64, inputs]);
        let (weight, bytes) = (emulator.loads("weight"), 64 * inputs as u64 / 2);
        assert_eq!((weight.total, weight.distinct, weight.most), (bytes, bytes, 1));
        // The four lanes of an output load its scale in one instruction.
        assert_eq!(emulator.loads("scales").most, 4);
    }
}

#[test]
fn other_shapes_and_packings_are_left_to_mlx() {
    let is_covered = |rows, [outputs, inputs]: [i32; 2], packing| {
        let x = samples::numbers([rows, 128], BF16).unwrap();
        covers(&x, &samples::matrix([outputs, inputs], packing, BF16).unwrap())
    };
    let rows = [1, 4, 5, 16, 17].map(|rows| is_covered(rows, [8, 128], USUAL));
    assert_eq!(rows, [false, false, true, true, false]);
    let bits = [2, 3, 4, 5, 6, 8].map(|bits| is_covered(8, [8, 128], affine(bits, 64)));
    assert_eq!(bits, [false, false, true, false, false, true]);
    assert!(!is_covered(8, [7, 128], USUAL), "its scales could be constants");
    assert!(!is_covered(8, [8, 192], USUAL), "it would read past x");

    let x = samples::numbers([8, 128], BF16).unwrap();
    let weight = samples::matrix([16, 128], USUAL, BF16).unwrap();
    let experts = weight.map(|array| array.reshape(&[2, 8, -1])).unwrap();
    assert!(!covers(&x, &experts));
    assert!(!covers(&x, &weight.with_scales_in(Dtype::Float16).unwrap()));

    let models = ["q4", "q8", "q3", "qwen3_nvfp4", "plain"];
    let applies = models.map(|tiny| applies(&folder(tiny).config, &Backend::metal()));
    assert_eq!(applies, [true, true, false, false, false]);
}

#[test]
fn drafts_and_batches_of_a_model_take_the_checked_kernel() {
    let emulator = Emulator::new();
    let plain = load("q4_group64", &like_metal(BF16));
    let model = load("q4_group64", &with_kernel());
    let verdict = check_packings(&Ok(emulator.kernel(SOURCE)), &model.config, model.backend.dtype);
    assert_eq!(verdict, Ok(()));
    // Two layers of four products, and the output layer if five rows want logits.
    for (sequences, len, launches) in [(1, 4, 0), (1, 5, 8), (6, 1, 9), (2, 8, 8), (1, 17, 0)] {
        let before = emulator.launched().len();
        let error = relative_error(&logits(&model, sequences, len), &logits(&plain, sequences, len));
        assert!(error < 0.03, "{sequences} of {len} tokens: {error}");
        assert_eq!(emulator.launched().len() - before, launches, "{sequences} of {len} tokens");
    }
}

/// A chip whose registers do not hold two tiles of rows for so many threads.
#[derive(Debug)]
struct FewThreads(Rc<dyn Launcher>);

impl Launcher for FewThreads {
    fn apply(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception> {
        if launch.constants.contains(&(c"ROW_TILES", 2)) {
            Err(Exception::custom("too many threads"))
        } else {
            self.0.apply(launch)
        }
    }
}

#[derive(Debug)]
struct NotANumber;

impl Launcher for NotANumber {
    fn apply(&self, launch: &Launch<'_>) -> Result<Vec<Array>, Exception> {
        let (shape, dtype) = launch.outputs[0];
        let zeros = mlx_rs::ops::zeros_dtype(shape, dtype)?;
        Ok(vec![zeros.divide(&zeros)?])
    }
}

/// Asserts that a back end with the variant gives MLX's very result.
fn assert_falls_back() {
    let layer = Linear::new(Weight::Quantized(samples::matrix([40, 128], USUAL, BF16).unwrap()), None);
    let x = samples::numbers([6, 128], BF16).unwrap();
    let [got, plain] = [with_kernel(), like_metal(BF16)].map(|backend| layer.apply(&x, &backend).unwrap());
    assert_eq!(to_vec(&got), to_vec(&plain));
}

#[test]
fn kernel_that_fails_its_check_is_never_launched_again() {
    let (emulator, config) = (Emulator::new(), folder("q4_group64").config);
    let planted = |old: &str, new: &str| emulator.kernel(SOURCE.replacing(old, new));
    let kernels: [(Rc<dyn Launcher>, &str); 4] = [
        (planted("+ bias * totals", "- bias * totals"), "a relative error"),
        (planted("= T(sum);", "= undeclared;"), "does not compile"),
        (Rc::new(FewThreads(emulator.kernel(SOURCE))), "too many threads"),
        (Rc::new(NotANumber), "is not finite"),
    ];
    for (kernel, expected) in kernels {
        let reason = check_packings(&Ok(kernel), &config, BF16).unwrap_err();
        assert!(reason.starts_with("4 bits in groups of 64: ") && reason.contains(expected), "{reason}");
        let before = emulator.launched().len();
        assert_falls_back();
        assert_eq!(emulator.launched().len(), before, "{reason}");
    }
}

/// MLX launches no Metal kernel on a CPU.
#[test]
fn unchecked_packing_is_checked_before_its_first_use() {
    assert!(recorded((BF16, USUAL)).is_none());
    assert_falls_back();
    assert!(recorded((BF16, USUAL)).is_some_and(|verdict| verdict.is_err()));
}
