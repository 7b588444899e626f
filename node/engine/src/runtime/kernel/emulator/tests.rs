use mlx_rs::Dtype;

use super::*;
use crate::runtime::ops;

/// Uses a little of everything: a view, packed numbers, a scalar, a small input, matrices and threadgroup memory.
const PROBE: Source = Source {
    name: c"emulator_probe",
    inputs: &[c"x", c"w", c"scale", c"bias"],
    outputs: &[c"y", c"largest"],
    header: "inline float4 unpack(uint word) { return float4(as_type<uchar4>(word)); }\n",
    body: include_str!("probe.inc"),
    is_strided: true,
};
/// Shape of the array that `x` is a view of.
const SLAB: [i32; 3] = [2, 9, 24];
const SCALE: f32 = 0.5;
const BIAS: [f32; 2] = [1.0, -2.0];

/// How the report begins, the text to replace, and its replacement.
pub(crate) type Fault = (&'static str, &'static str, &'static str);

const UNPACKED: &str = "threadgroup_barrier(mem_flags::mem_threadgroup);  // unpacked";
const MULTIPLIED: &str = "threadgroup_barrier(mem_flags::mem_threadgroup);  // multiplied";
const COMPARED: &str = "threadgroup_barrier(mem_flags::mem_threadgroup);  // compared";

const OF_ORDER: [Fault; 8] = [
    ("race", UNPACKED, ""),
    ("race", MULTIPLIED, "threadgroup_barrier(mem_flags::mem_device);"),
    ("race", "if (lane == 0) maxima", "products[index ^ 32] = 0.0f; if (lane == 0) maxima"),
    ("race", "largest[group]", "largest[0]"),
    ("read before any write", COMPARED, "simdgroup_barrier(mem_flags::mem_threadgroup);"),
    ("divergent threadgroup", COMPARED, "if (simd == 0) threadgroup_barrier(mem_flags::mem_threadgroup);"),
    ("divergent SIMD group", "highest = simd_max", "if (lane > 0) highest = simd_max"),
    ("divergent matrix", "products + 8 * simd", "products + 8 * simd + lane"),
];

pub(crate) const OF_MEMORY: [Fault; 9] = [
    ("out of bounds: byte 256 of `w`", "w[index]", "w[index + 1]"),
    ("out of bounds: byte 8 of `largest`", "largest[group]", "largest[group + 1]"),
    ("out of bounds: byte 508 of `products`", "products[8 * 16]", "products[8 * 16 - 1]"),
    ("out of bounds: byte 32 of `x` lies in a gap", "x_strides[1]", "16"),
    // Older clangs allow the index just after the end, where only an address is taken.
    ("out of bounds: an array's index", "narrow[2]", "narrow[2]; narrow[3 * simd] = narrow[0]"),
    ("misaligned", "w[index]", "((const device uint2*)(w + 1))->x"),
    ("read before any write", "maxima[simd] = highest", "maxima[simd] += highest"),
    ("never written", "index == 0", "index == 0 && group == 0"),
    ("too much threadgroup memory", "weights[64]", "weights[2048]"),
];

/// Sources that Metal refuses, or whose memory the emulator could not follow.
const OF_LANGUAGE: [Fault; 4] = [
    ("does not compile", "T(result)", "result"),
    ("does not compile", "float highest", "const device float* small = bias; float highest"),
    ("does not compile", "float highest", "int fragment; float highest"),
    ("does not compile", "float highest", "threadgroup float lone;\nfloat highest"),
];

fn slab_item(index: usize) -> f32 {
    (index * 7 % 5) as f32 - 2.0
}

fn weight(index: usize) -> u8 {
    (index * 5 % 7) as u8
}

/// One launch of the probe.
#[derive(Debug, Clone, Copy)]
struct Probe {
    source: Source,
    dtype: Dtype,
    first_column: i32,
    threads: i32,
}

impl Probe {
    fn new(source: Source) -> Self {
        Self { source, dtype: Dtype::Float16, first_column: 0, threads: 64 }
    }

    fn run(self, emulator: &Emulator) -> Result<Vec<f32>, Exception> {
        let items: Vec<f32> = (0..SLAB.iter().product::<i32>() as usize).map(slab_item).collect();
        let slab = Array::from_slice(&items, &SLAB).as_dtype(self.dtype)?;
        let x = ops::slice(&slab, &[0, 0, self.first_column], &[2, 8, self.first_column + 16])?;
        let weights: Vec<u8> = (0..256).map(weight).collect();
        let w = Array::from_slice(&weights, &[16, 16]).view::<u32>()?;
        let outputs = emulator.kernel(self.source).apply(&Launch {
            inputs: &[&x, &w, &Array::from_f32(SCALE), &Array::from_slice(&BIAS, &[2])],
            outputs: &[(&[2, 8, 16], self.dtype), (&[2], Dtype::Float32)],
            dtype: self.dtype,
            constants: &[],
            grid: [2 * self.threads, 1, 1],
            group: [self.threads, 1, 1],
        })?;
        let mut numbers = Vec::new();
        for output in outputs {
            numbers.extend_from_slice(output.as_dtype(Dtype::Float32)?.try_as_slice::<f32>().unwrap());
        }
        Ok(numbers)
    }

    /// Both outputs, which are exact in every type.
    fn expected(self) -> Vec<f32> {
        let item = |index: usize| {
            let (group, row, column) = (index / 128, index / 16 % 8, index % 16);
            let first = (group * SLAB[1] as usize + row) * SLAB[2] as usize + self.first_column as usize;
            let terms = (0..16).map(|k| slab_item(first + k) * f32::from(weight(16 * k + column)));
            SCALE * terms.sum::<f32>() + BIAS[group]
        };
        let y: Vec<f32> = (0..256).map(item).collect();
        let largest = y.chunks(128).map(|group| group.iter().copied().fold(f32::MIN, f32::max));
        y.iter().copied().chain(largest).collect()
    }

    fn assert_fault(self, emulator: &Emulator, expected: &str) {
        let report =
            self.run(emulator).map_or_else(|fault| fault.what().to_owned(), |_| "no fault".to_owned());
        assert!(report.starts_with(expected), "{report}, not {expected}: {self:?}");
    }
}

pub(crate) fn assert_faults(emulator: &Emulator, faults: &[Fault]) {
    for (expected, old, new) in faults {
        Probe::new(PROBE.replacing(old, new)).assert_fault(emulator, expected);
    }
    assert!(emulator.launched().is_empty());
}

#[test]
fn a_right_metal_source_gives_exact_results_on_views() {
    let emulator = Emulator::new();
    for dtype in [Dtype::Bfloat16, Dtype::Float16, Dtype::Float32] {
        for first_column in [0, 8] {
            let probe = Probe { dtype, first_column, ..Probe::new(PROBE) };
            assert_eq!(probe.run(&emulator).unwrap(), probe.expected(), "{dtype:?}");
        }
    }
    assert_eq!(emulator.launched(), ["emulator_probe"; 6]);
}

#[test]
fn loads_are_counted_for_each_byte() {
    let emulator = Emulator::new();
    Probe::new(PROBE).run(&emulator).unwrap();
    // Both SIMD groups read all of their `x`.
    let of_x = Loads { total: 1024, distinct: 512, most: 2, strides: vec![216, 24, 1] };
    assert_eq!(emulator.loads("x"), of_x);

    let uneven = PROBE.replacing("w[index]", "w[min(index, 9)]");
    Probe::new(uneven).run(&emulator).unwrap();
    let of_w = emulator.loads("w");
    assert_eq!((of_w.total, of_w.distinct, of_w.most), (512, 40, 110));
}

#[test]
fn races_and_divergence_are_named() {
    assert_faults(&Emulator::new(), &OF_ORDER);
}

#[test]
fn faults_of_memory_are_named() {
    assert_faults(&Emulator::new(), &OF_MEMORY);
}

#[test]
fn mistakes_in_metals_language_do_not_compile() {
    assert_faults(&Emulator::new(), &OF_LANGUAGE);
}

#[test]
fn an_unset_variable_spoils_the_result() {
    // On a GPU it could be zero by chance.
    device::select_for_test();
    let emulator = Emulator::with(Compiler::new(), false);
    let probe = Probe::new(PROBE.replacing(" = make_filled_simdgroup_matrix<float, 8, 8>(0.0f)", ""));
    let numbers = probe.run(&emulator).unwrap();
    assert!(!numbers[0].is_finite() || !emulator.0.compiler.fills_variables);
}

#[test]
fn bad_launches_are_named() {
    let emulator = Emulator::new();
    for threads in [48, 480] {
        let probe = Probe { threads, ..Probe::new(PROBE) };
        probe.assert_fault(&emulator, "bad launch");
    }
    let copying = Source { is_strided: false, ..PROBE };
    Probe::new(copying).assert_fault(&emulator, "strided input");
}

#[test]
fn a_view_keeps_its_misalignment() {
    let emulator = Emulator::new();
    let wide = PROBE.replacing("-INFINITY", "float(((const device vec<T, 4>*)x)->x)");
    Probe::new(wide).run(&emulator).unwrap();
    let shifted = Probe { first_column: 2, ..Probe::new(wide) };
    shifted.assert_fault(&emulator, "misaligned");
}
