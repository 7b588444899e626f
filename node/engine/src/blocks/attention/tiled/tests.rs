use pomona_common::machine::selftest::FastPath;
use pomona_sched::{KvOp, KvSlot};
use pomona_store::ModelFolder;

use super::*;
use crate::blocks::attention::attend_step;
use crate::blocks::attention::sample::Sample;
use crate::fixtures::tiny_path;
use crate::pass::Feed;
use crate::runtime::kernel::emulator::Emulator;
use crate::sampler::draw::mix;

const fn heads(queries: i32, keys: i32, dim: i32) -> Heads {
    Heads { queries, keys, dim }
}

/// The 27B, the 35B with experts, and the 9B.
const RECOMMENDED: [Heads; 3] = [heads(24, 4, 256), heads(16, 2, 256), heads(16, 4, 256)];
/// One key head with as many queries as the 35B's, which needs every instance.
const NARROW: Heads = heads(8, 1, 64);

fn emulated(emulator: &Emulator) -> Kernels {
    Kernels { spans: emulator.kernel(SPANS), merge: emulator.kernel(MERGE) }
}

/// Lets this thread's steps run under an emulator.
fn install() -> Emulator {
    let emulator = Emulator::new();
    KERNELS.with(|cell| cell.set(emulated(&emulator))).unwrap();
    emulator
}

/// Metal's rules in f32, without the kernels that a load would check.
fn metal() -> Backend {
    crate::runtime::device::select_for_test();
    let backend = Backend { dtype: Dtype::Float32, has_kernels: false, ..Backend::metal() };
    backend.without([FastPath::CompiledActivations])
}

fn with_kernel() -> Backend {
    let backend = Backend { has_kernels: true, ..metal() };
    backend.forcing([FastPath::AttentionKernel])
}

fn config(heads: Heads) -> DecoderConfig {
    let Heads { queries, keys, dim } = heads;
    let json = format!(
        r#"{{"model_type":"qwen3","hidden_size":2048,"num_hidden_layers":2,"intermediate_size":6144,
        "num_attention_heads":{queries},"num_key_value_heads":{keys},"head_dim":{dim},"rms_norm_eps":1e-6,
        "vocab_size":1000,"max_position_embeddings":262144}}"#
    );
    DecoderConfig::parse(json.as_bytes()).unwrap()
}

/// Asserts that a step of `len` of `seen` tokens differs from f32 by at most the rounding of its output.
fn assert_right(kernels: &Kernels, sample: &Sample, (len, seen): (i32, i32), dtype: Dtype) {
    let backend = metal();
    let step = sample.step(len, seen, dtype).unwrap();
    let shape = step.queries.shape();
    let got = kernels.attend(&step.input(), step.scale());
    let got = got.unwrap_or_else(|fault| panic!("{shape:?} over {seen}: {fault}"));
    let rounding = match dtype {
        Dtype::Bfloat16 => 1.0 / 256.0,
        Dtype::Float16 => 1.0 / 2048.0,
        _ => 2e-5,
    };
    let error = step.error(&got, &backend).unwrap();
    assert!(error <= rounding, "{shape:?} over {seen}: {error}");
    assert_eq!(got.dtype(), dtype);
}

/// One small launch of both sources.
pub(crate) fn emulated_case(emulator: &Emulator) {
    crate::runtime::device::select_for_test();
    let sample = Sample::new(heads(6, 2, 128), 3, 130, 192);
    assert_right(&emulated(emulator), &sample, (3, 130), Dtype::Float16);
}

#[test]
fn a_step_of_five_tokens_loads_each_kv_byte_once_in_place() {
    let (emulator, backend) = (install(), with_kernel());
    let (seen, capacity) = (133, 4096);
    for heads in RECOMMENDED {
        let sample = Sample::new(heads, 5, seen, capacity);
        let step = sample.step(5, seen, Dtype::Bfloat16).unwrap();
        let got = attend_step(&step.input(), step.scale(), &backend).unwrap();
        assert!(step.error(&got, &backend).unwrap() <= 1.0 / 256.0, "{heads:?}");
        let bytes = (heads.keys * seen * heads.dim * 2) as u64;
        let of_slab = [capacity * heads.dim, heads.dim, 1].map(|stride| stride as usize);
        for name in ["keys", "values"] {
            let loads = emulator.loads(name);
            assert_eq!((loads.total, loads.distinct, loads.most), (bytes, bytes, 1), "{name}");
            assert_eq!(loads.strides[1..], of_slab, "{name} were copied");
        }
    }
}

#[test]
fn recommended_models_match_f32_at_seeded_lengths() {
    crate::runtime::device::select_for_test();
    let emulator = Emulator::new();
    let kernels = emulated(&emulator);
    // The shortest and the longest step of each, and both sides of the length at which its rows are divided.
    let lens: [&[i32]; 3] = [&[2, 7, 10, 11, 16], &[2, 3, 8, 9, 16], &[2, 9, 13, 16]];
    for (heads, lens) in RECOMMENDED.into_iter().zip(lens) {
        let sample = Sample::new(heads, 16, 160, 256);
        for &len in lens {
            let seen = len + (mix((heads.queries * heads.keys * len) as u64) % 144) as i32;
            assert_right(&kernels, &sample, (len, seen), Dtype::Bfloat16);
            let rows = heads.queries / heads.keys * len;
            let loads = ["keys", "values"].map(|name| emulator.loads(name).most);
            assert_eq!(loads, [if rows <= 64 { 1 } else { 2 }; 2], "{rows} rows");
        }
    }
}

#[test]
fn the_edges_of_tiles_rounds_and_spans_match_f32() {
    crate::runtime::device::select_for_test();
    let kernels = emulated(&Emulator::new());
    // A SIMD group takes 8 keys, a round 64, and a span 128. Only the last token sees the last span of 129 keys.
    let sample = Sample::new(heads(3, 1, 64), 5, 257, 320);
    for seen in [5, 7, 8, 9, 63, 64, 65, 127, 128, 129, 132, 133, 192, 193, 256, 257] {
        assert_right(&kernels, &sample, (5, seen), Dtype::Float32);
    }
    // From 2 to 144 rows: one short of a tile, whole tiles and one more, in one to three threadgroups.
    let lens_by_group: [(i32, &[i32]); 5] =
        [(1, &[2, 7, 8, 9, 16]), (3, &[8, 11, 13, 16]), (5, &[5, 8, 13]), (7, &[7, 8, 9]), (9, &[16])];
    for (group, lens) in lens_by_group {
        let sample = Sample::new(heads(2 * group, 2, 64), 16, 70, 128);
        for &len in lens {
            assert_right(&kernels, &sample, (len, 70), Dtype::Float32);
        }
    }
    // Spans grow once their number is at its limit.
    let (long, seen) = (heads(2, 1, 64), 16_385);
    assert_eq!(Plan::new(long, 2, seen).spans, 86);
    assert_right(&kernels, &Sample::new(long, 2, seen, 16_640), (2, seen), Dtype::Float32);
}

#[test]
fn scores_beyond_the_range_of_exp_stay_finite() {
    crate::runtime::device::select_for_test();
    let sample = Sample::new(heads(3, 1, 64), 5, 200, 256);
    let step = sample.step(5, 200, Dtype::Float32).unwrap();
    let got = emulated(&Emulator::new()).attend(&step.input(), 1e4).unwrap();
    let numbers = got.to_vec_cast::<f32>().unwrap();
    assert!(numbers.iter().all(|number| number.abs() <= 1.001));
}

#[test]
fn long_contexts_fill_the_gpu_with_few_instances_and_bounded_memory() {
    for heads in RECOMMENDED.into_iter().chain([heads(128, 8, 256), heads(32, 32, 128)]) {
        for len in TOKENS {
            for seen in [13_000, 32_768, 100_001, 262_144] {
                let plan = Plan::new(heads, len, seen);
                let threadgroups = plan.parts * plan.spans * heads.keys;
                assert!((96..=128).contains(&threadgroups), "{heads:?}: {plan:?}");
                assert!([2, 4, 6, 8].contains(&plan.tiles), "{heads:?}: {plan:?}");
                let bytes = heads.queries * len * plan.spans * (heads.dim + 2) * 4;
                assert!(bytes < 9 << 20, "{heads:?}: {plan:?}");
            }
        }
    }
}

#[test]
fn the_check_runs_every_length_while_the_kernel_is_unused() {
    let emulator = install();
    assert_eq!(check(&config(NARROW), &metal()), Ok(()));
    assert_eq!(emulator.launched().len(), 2 * TOKENS.count());
}

#[test]
fn a_faulty_kernel_fails_its_check_with_the_reason() {
    let (emulator, backend) = (Emulator::new(), metal());
    for (old, new, reason) in [
        ("seen - tokens + (", "seen - tokens - 1 + (", "relative error"),
        ("total *= shrink;", "total *= NAN;", "not finite"),
        ("BARRIER();  // The previous", "// The previous", "race"),
        ("key + 1 < end", "key < end", "out of bounds"),
        ("if (its_row < rows)", "if (its_row < rows - 1)", "never written"),
        ("float total = 0.0f;", "float total = ;", "does not compile"),
    ] {
        let kernels = Kernels { spans: emulator.kernel(SPANS.replacing(old, new)), ..emulated(&emulator) };
        let fault = check::run(&kernels, heads(2, 1, 64), &backend).unwrap_err();
        assert!(fault.what().contains(reason), "{fault}, not {reason}");
    }
}

#[test]
fn steps_that_the_kernel_does_not_cover_take_the_path_of_mlx() {
    let (emulator, backend) = (install(), with_kernel());
    let step = |heads, len| {
        let sample = Sample::new(heads, len, 40, 64);
        sample.step(len, 40, Dtype::Float32).unwrap()
    };
    let assert_plain = |input: &Attend<'_>, backend: &Backend| {
        let got = attend_step(input, 0.5, backend).unwrap();
        let expected = crate::blocks::attend(input, 0.5, backend).unwrap();
        assert_eq!(got.to_vec_cast::<f32>().unwrap(), expected.to_vec_cast::<f32>().unwrap());
        assert!(emulator.launched().is_empty(), "{:?}", input.queries.shape());
    };
    for (heads, len) in [(NARROW, 1), (NARROW, 17), (heads(4, 2, 96), 5), (heads(2, 1, 512), 5)] {
        assert_plain(&step(heads, len).input(), &backend);
    }
    let covered = step(NARROW, 5);
    let input = covered.input();
    let mask = &crate::blocks::mask::causal_mask(&[35], 5, 0..40, Some(8), &backend).unwrap();
    assert_plain(&Attend { mask, ..input }, &backend);
    let of_heads = Array::from_slice(&[1.0_f32; 8], &[8]);
    let sinks = Some(&of_heads);
    assert_plain(&Attend { sinks, ..input }, &backend);
    assert_plain(&input, &backend.clone().without([FastPath::AttentionKernel]));

    let in_8_bits = Backend { quantizes_kv: true, ..backend.clone() };
    assert!(applies(&config(NARROW), &backend) && !applies(&config(NARROW), &in_8_bits));
    assert!(!applies(&config(heads(4, 2, 96)), &backend));
}

#[test]
fn a_model_has_the_same_logits_with_the_kernel() {
    let emulator = install();
    let folder = ModelFolder::open(&tiny_path("wide256_qwen3_5")).unwrap();
    let mut decoder = crate::models::loader::load(&folder, &metal()).unwrap();
    let slot = KvSlot::shared(256, 1);
    let [plain, tiled] = [metal(), with_kernel()].map(|backend| {
        decoder.backend = backend;
        let mut kv = decoder.new_slabs();
        let resize = KvOp::Resize { slab: slot.slab, rows: 2, capacity: slot.capacity };
        kv.apply(resize).unwrap();
        let logits = [0..126_u32, 126..131, 131..132].map(|positions| {
            let feed = Feed {
                slot,
                start: positions.start,
                tokens: positions.map(|position| position * 7 % 96).collect(),
                wants_logits: true,
            };
            let logits = decoder.step(vec![feed], &mut kv).unwrap().unwrap();
            logits.to_vec_cast::<f32>().unwrap()
        });
        logits.concat()
    });
    assert_eq!(emulator.launched().len(), 2, "one attention layer, and one step of 5");
    let is_close = |(a, b): (&f32, &f32)| (a - b).abs() < 1e-3;
    assert!(plain.iter().zip(&tiled).all(is_close), "{plain:?} {tiled:?}");
}
