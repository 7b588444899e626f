//! Only `pomona_common::durable` renames files, so that every place has to choose whether it syncs.

use std::fs;

use pomona_tests::root;

use crate::{is_test, sources};

/// The module itself, and code that users do not run.
const EXEMPT: [&str; 4] =
    ["common/src/durable.rs", "xtask", "fuzz", "node/engine/src/runtime/kernel/emulator"];

#[test]
fn the_product_renames_files_only_through_durable() {
    for path in sources() {
        let is_exempt = EXEMPT.iter().any(|exempt| path.starts_with(root().join(exempt)));
        if is_exempt || is_test(&path) || path.ends_with("tests.rs") {
            continue;
        }
        let text = fs::read_to_string(&path).unwrap();
        let product = text.split("mod tests {").next().unwrap();
        for bare in ["fs::rename", ".persist(", ".persist_noclobber(", "Command::new(\"mv\")"] {
            assert!(!product.contains(bare), "{} has {bare}: use `durable::publish`", path.display());
        }
    }
}
