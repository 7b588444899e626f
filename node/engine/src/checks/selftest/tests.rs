use std::cell::Cell;
use std::collections::BTreeSet;

use mlx_rs::Array;
use mlx_rs::ops::broadcast_to;

use super::attention::{self, EQUAL_ROWS};
use super::weights::{MXFP4, affine, matrix};
use super::*;
use crate::blocks::{Attend, Linear, attend};
use crate::runtime::ops;

/// The back end itself on a GPU, else Metal's code on the CPU.
fn gpu_code() -> Backend {
    let backend = Backend::detect();
    if backend.is_gpu() { backend } else { metal_on_cpu(&backend) }
}

fn assert_pass(checks: impl IntoIterator<Item = KernelCheck>) {
    let failed = checks.into_iter().filter(|check| !check.passed);
    let failed: Vec<String> = failed.map(|check| check.to_string()).collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn every_block_matches_its_reference() {
    let report = run(&Backend::detect(), false).unwrap();
    assert_eq!(report.mlx_version, report.build.mlx_version);
    let names: BTreeSet<&str> = report.checks.iter().map(|check| check.name.as_str()).collect();
    assert_eq!(names.len(), report.checks.len(), "names are unique");
    assert_pass(report.checks);
}

#[test]
fn progress_adds_up_to_the_result() {
    let (mut names, mut checks) = (Vec::new(), Vec::new());
    let result = run_with(&Backend::detect(), true, |progress| match progress {
        SelftestProgress::Began { planned, .. } => names = planned,
        SelftestProgress::Checked(check) => checks.push(check),
    });
    assert_eq!(names, checks.iter().map(|check| check.name.clone()).collect::<Vec<_>>());
    assert_eq!(checks, result.unwrap().checks);
}

#[test]
fn the_full_form_begins_with_the_short_one_and_leaves_further_formats_for_later() {
    let backend = Backend::detect();
    let names =
        |is_short| plan(&backend, is_short).into_iter().map(|(case, _)| case.name).collect::<Vec<_>>();
    let (short, full) = (names(true), names(false));
    let rest = full.strip_prefix(short.as_slice()).unwrap();
    let first = |block: &str| rest.iter().position(|name| name.starts_with(block)).unwrap();
    assert!(first("attention/") < first("product/"));
}

#[test]
fn every_fallback_matches_its_reference() {
    let backend = gpu_code().without(FastPath::ALL);
    assert_pass(cases(&backend, Size::Short).map(|case| case.check(&backend)));
}

#[test]
fn short_selftest_covers_every_fast_path() {
    let backend = Backend::metal();
    let paths = cases(&backend, Size::Short).flat_map(|case| case.paths.iter().copied());
    // No chip uses products in f16 before the tuner has checked them.
    let paths: BTreeSet<_> = paths.chain([FastPath::F16Products]).collect();
    assert_eq!(paths, BTreeSet::from(FastPath::ALL));
}

/// Products are left out: on a CPU, MLX sums quantised ones in 16 bits, and has no experts in them.
#[test]
fn rounding_to_16_bits_takes_at_most_half_of_the_tolerance() {
    for dtype in [Dtype::Bfloat16, Dtype::Float16] {
        let backend = Backend { dtype, ..gpu_code() };
        let cases = [layers::cases(), attention::cases(), delta::cases(&backend)];
        for case in cases.iter().flatten().filter(|case| case.size == Size::Short) {
            let check = case.check(&backend);
            assert!(check.error.is_some_and(|error| error < check.tolerance / 2.0), "{dtype:?} {check}");
        }
    }
}

/// The fault of mlx#4431: all rows attend to the keys of the first.
fn mixing_rows(input: &Attend<'_>, scale: f32, backend: &Backend) -> Result<Array, Exception> {
    let shape = input.keys.shape();
    let first = ops::slice(input.keys, &[0; 4], &[1, shape[1], shape[2], shape[3]])?;
    let keys = &broadcast_to(&first, shape)?;
    attend(&Attend { keys, ..*input }, scale, backend)
}

#[test]
fn a_wrong_fast_path_is_named() {
    let planted = attention::case("planted", Size::Short, EQUAL_ROWS, |input, scale, backend| {
        if backend.uses(FastPath::FusedAttention) {
            mixing_rows(input, scale, backend)
        } else {
            attend(input, scale, backend)
        }
    });
    let check = planted.check(&gpu_code());
    assert!(!check.passed && check.error > Some(4.0 * tolerance(Dtype::Bfloat16)), "{check}");
    assert_eq!(check.wrong_path, Some(FastPath::FusedAttention));
    assert_pass([planted.check(&gpu_code().without(check.wrong_path))]);
}

#[test]
fn fault_shared_with_the_fallback_blames_no_fast_path() {
    let check = attention::case("planted", Size::Short, EQUAL_ROWS, mixing_rows).check(&gpu_code());
    assert_eq!((check.passed, check.wrong_path), (false, None));
}

#[test]
fn fast_path_is_blamed_after_two_exceptions_or_one_wrong_result() {
    let (path, backend) = (FastPath::FusedAttention, gpu_code());
    for (faults, is_exception, is_blamed) in [(1_u32, true, false), (2, true, true), (1, false, true)] {
        let left = Cell::new(faults);
        let measure = move |backend: &Backend| {
            if !backend.uses(path) || left.get() == 0 {
                return Ok(0.0);
            }
            left.set(left.get() - 1);
            if is_exception { Err(Exception::custom("out of memory")) } else { Ok(1.0) }
        };
        let check = Case::new("planted", Size::Short, &[FastPath::FusedAttention], measure).check(&backend);
        assert_eq!((check.passed, check.wrong_path), (!is_blamed, is_blamed.then_some(path)), "{check}");
    }
}

#[test]
fn a_wrong_variant_is_named_before_any_model_uses_it() {
    let (path, backend) = (FastPath::ProductKernel, Backend::metal());
    assert!(!backend.uses(path));
    let measure = move |backend: &Backend| Ok(if backend.offers(path) { 1.0 } else { 0.0 });
    let check = Case::new("planted", Size::Short, &[FastPath::ProductKernel], measure).check(&backend);
    assert_eq!((check.passed, check.wrong_path), (false, Some(path)));
}

#[test]
fn kernels_that_are_switched_off_are_not_launched() {
    let has_kernel_cases = |backend: Backend| {
        let mut paths = cases(&backend, Size::Large).flat_map(|case| case.paths);
        paths.any(|path| FastPath::KERNELS.contains(path))
    };
    let m5 = Backend::metal_on(Some(5));
    assert_eq!([m5.clone(), m5.without(FastPath::KERNELS)].map(has_kernel_cases), [true, false]);
}

#[test]
fn nan_and_exceptions_fail_a_check() {
    let nan = |_: &Backend| {
        let got = Array::from_slice(&[1.0, f32::NAN, 1.0], &[3, 1]);
        worst_row(&got, &[3, 1], &[1.0])
    };
    let refused = |_: &Backend| Err(Exception::custom("no such kernel"));
    for (case, message) in [
        (Case::new("nan", Size::Short, &[], nan), "the result is not a number"),
        (Case::new("refused", Size::Short, &[], refused), "no such kernel"),
    ] {
        let check = case.check(&Backend::detect());
        assert_eq!((check.passed, check.error, check.message.as_deref()), (false, None, Some(message)));
    }
}

#[test]
fn expert_outputs_match_when_tokens_are_split() {
    let backend = Backend { max_sorted_choices: 150, ..gpu_code() };
    let error = experts::measure(affine(4, 64), 128, 151, &backend).unwrap();
    assert!(error <= tolerance(backend.dtype), "{error}");
}

/// `gather_qmm_rhs_nax` is chosen for sorted tokens, and is wrong where the input width is no multiple of 64.
#[test]
fn unaligned_quantised_experts_never_reach_the_sorted_kernel_of_metal() {
    let backend = Backend::metal();
    let is_sorted = |format, width| {
        let (weight, _) = matrix(&mut Random::default(), format, [16, width], &backend).unwrap();
        let weight = weight.split(2).unwrap();
        Linear::new(weight, None).has_sorted_kernel(&backend)
    };
    assert!(!is_sorted(affine(4, 32), 96) && !is_sorted(MXFP4, 160));
    assert!(is_sorted(affine(4, 32), 128) && is_sorted(None, 96));
}
