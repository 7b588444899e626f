//! Keeps every kernel of the engine under the emulator.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::blocks::attention::tiled;
use crate::blocks::quantized::product_kernel;
use crate::kernel::emulator::Emulator;

/// Together they launch every source, and check its results. They avoid bf16, which a virtual Mac's GPU lacks.
const CASES: [fn(&Emulator); 3] = [
    super::delta::tests::emulated_case,
    tiled::emulated_case,
    product_kernel::emulated_case,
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

#[test]
fn every_metal_source_has_a_case() {
    let emulator = Emulator::new();
    for case in CASES {
        case(&emulator);
    }
    let sources = declared(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let launched = BTreeSet::from_iter(emulator.launched());
    assert_eq!(launched, sources, "a new kernel needs a case in CASES");
    if let Some(on_metal) = emulator.launched_on_metal() {
        assert_eq!(BTreeSet::from_iter(on_metal), sources, "not all ran on Metal");
    }
}
