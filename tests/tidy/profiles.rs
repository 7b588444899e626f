//! Cargo's profiles against the toolchains that users have.

use std::fs;

use pomona_tests::root;

/// Cargo strips a profile without debug information, and macOS 27 does not load the macros that Rust before 1.98 strips
/// (rust-lang/rust#157750).
#[test]
fn no_profile_is_stripped() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let profiles = manifest.split("\n[").filter(|table| table.starts_with("profile."));
    let lacks_debug_information =
        |table: &&str| table.starts_with("profile.release]") || table.contains("\ndebug = false");

    let at_risk: Vec<_> = profiles.filter(lacks_debug_information).collect();

    assert!(at_risk.len() >= 2, "the release's and the tests' profiles are missing: {at_risk:?}");
    for table in at_risk {
        assert!(table.contains("\nstrip = \"none\""), "[{table}");
    }
}
