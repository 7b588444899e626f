//! Keeps every kernel of the engine under the emulator, and under clang's check of address spaces.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::blocks::attention::tiled;
use crate::blocks::quantized::product_kernel;
use crate::runtime::kernel::emulator::tests::{OF_MEMORY, assert_faults};
use crate::runtime::kernel::emulator::{Emulator, Instance};

/// Together they launch every source, and check its results.
const CASES: [fn(&Emulator); 3] =
    [super::delta::tests::emulated_case, tiled::emulated_case, product_kernel::emulated_case];

/// Inputs that never have fewer than 8 numbers, so that a kernel may keep `device` pointers to them.
const ALWAYS_LARGE: [&str; 3] = ["queries", "keys", "values"];
/// Faults that the emulator's compiler accepts: the text to replace, and its replacement.
const WRONG_ADDRESS_SPACES: [(&str, &str); 4] = [
    ("const device T* own_keys", "const T* own_keys"),
    ("const device T* own_values", "const constant T* own_values"),
    ("load_run<4>(even,", "load_run<4>(scores,"),
    ("const auto own = weight +", "const auto own = (const threadgroup uint*)weight +"),
];

/// Names of the sources in the files of a folder, outside tests. No other field `name` is a C string.
fn declared(folder: &Path) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let file = path.file_name().unwrap().to_string_lossy();
        if path.is_dir() {
            names.extend(declared(&path));
        } else if file.ends_with(".rs") && !file.ends_with("tests.rs") {
            let text = fs::read_to_string(&path).unwrap();
            let literals = text.split("name: c\"").skip(1);
            names.extend(literals.map(|rest| rest.split('"').next().unwrap().to_owned()));
        }
    }
    names
}

fn all_sources() -> BTreeSet<String> {
    declared(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"))
}

fn run_cases() -> Emulator {
    let emulator = Emulator::new();
    for case in CASES {
        case(&emulator);
    }
    emulator
}

#[test]
fn every_metal_source_has_a_case() {
    let launched = BTreeSet::from_iter(run_cases().launched());
    assert_eq!(launched, all_sources(), "a new kernel needs a case in CASES");
}

#[test]
#[ignore = "needs clang in POMONA_TEST_CLANG"]
fn clang_accepts_the_address_spaces_of_every_source() {
    let mut checked = BTreeSet::new();
    for instance in run_cases().instances() {
        let name = instance.source.name.to_str().unwrap();
        // The size of an input decides its space, and another model may have other sizes than the case.
        for are_small in [false, true] {
            if let Err(errors) = instance.check(|input| are_small && !ALWAYS_LARGE.contains(&input)) {
                panic!("{name}, small inputs: {are_small}\n{errors}");
            }
        }
        checked.insert(name.to_owned());
    }
    assert_eq!(checked, all_sources(), "a new kernel needs a case in CASES");
}

#[test]
#[ignore = "needs clang in POMONA_TEST_CLANG"]
fn clang_refuses_wrong_address_spaces() {
    let instances = run_cases().instances();
    for (old, new) in WRONG_ADDRESS_SPACES {
        let has_text = |instance: &&Instance| instance.source.body.contains(old);
        let mut planted = instances.iter().find(has_text).expect(old).clone();
        planted.source = planted.source.replacing(old, new);
        let errors = planted.check(|_| false).expect_err(new);
        assert!(errors.contains("__global") || errors.contains("__local"), "{new}: {errors}");
    }
}

#[test]
#[ignore = "needs clang in POMONA_TEST_CLANG"]
fn clang_names_the_faults_of_memory_as_gcc_does() {
    assert_faults(&Emulator::like_a_mac(), &OF_MEMORY);
}
