//! A test that needs root says so in its reason for `#[ignore]`. A run as root would not notice a missing one.

use std::fs;

use pomona_tests::root;

use crate::sources;

/// Each call that needs root, with the word by which `cargo xtask test` leaves its test out.
const CALLS: [(&str, &str); 5] = [
    ("Lan::new(", "namespace"),
    ("Internet::new(", "namespace"),
    ("Mounted::at(", "mount"),
    ("Disk::at(", "FUSE"),
    ("MemoryGroup::new(", "cgroup"),
];

/// The first line of each test of a file that makes such a call without its word.
fn undeclared(source: &str) -> Vec<&str> {
    let is_undeclared = |test: &&str| {
        let reason = test.lines().next().filter(|line| line.starts_with("#[ignore")).unwrap_or_default();
        CALLS.iter().any(|(call, word)| test.contains(call) && !reason.contains(word))
    };

    let tests = source.split("#[test]\n").skip(1).filter_map(|rest| rest.split("\n}\n").next());
    tests.filter(is_undeclared).filter_map(|test| test.lines().find(|line| line.starts_with("fn "))).collect()
}

#[test]
fn every_test_that_needs_root_declares_it() {
    for path in sources().iter().filter(|path| path.starts_with(root().join("tests/e2e"))) {
        let source = fs::read_to_string(path).unwrap();

        assert_eq!(undeclared(&source), [""; 0], "{}: give it `#[ignore = \"needs …\"]`", path.display());
    }
}

#[test]
fn a_missing_or_wrong_reason_is_found() {
    let count = |attribute: &str| {
        undeclared(&format!("#[test]\n{attribute}fn a() {{\n    Mounted::at(b);\n}}\n")).len()
    };

    assert_eq!(
        ["", "#[ignore = \"needs sshd\"]\n", "#[ignore = \"needs to mount a tmpfs\"]\n"].map(count),
        [1, 1, 0]
    );
}
