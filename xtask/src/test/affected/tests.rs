use std::fs;

use super::*;

/// The selection in this workspace.
fn selected(files: &[&str]) -> TestSelection {
    let crates: Vec<_> = locked_packages().unwrap().iter().filter_map(WorkspaceCrate::of).collect();
    select(&files.iter().map(PathBuf::from).collect::<Vec<_>>(), &crates)
}

fn only(package: &str) -> TestSelection {
    TestSelection::Part { packages: BTreeSet::from([package.to_owned()]), processes: false }
}

#[test]
fn a_library_selects_its_dependents_and_the_process_tests() {
    let selected = selected(&["node/sched/src/lib.rs"]);

    assert!(["pomona-sched", ENGINE, "pomona-sim"].iter().all(|name| selected.has_package(name)));
    assert!(selected.has_process_tests());
    assert!(!selected.has_package("pomona-link"), "{selected:?}");
}

#[test]
fn code_that_no_program_links_selects_only_its_crate() {
    assert_eq!(selected(&["tests/sim/src/world.rs"]), only("pomona-sim"));
    assert_eq!(selected(&["common/link/tests/join.rs"]), only("pomona-link"));
}

#[test]
fn a_process_test_selects_the_process_tests_without_the_engines() {
    let selected = selected(&["tests/e2e/offload.rs"]);

    assert!(selected.has_process_tests() && !selected.has_package(ENGINE), "{selected:?}");
}

#[test]
fn a_file_that_another_crate_includes_selects_that_crate() {
    assert!(selected(&["tests/src/manual.rs"]).has_package(CLI));
}

#[test]
fn files_with_unknown_readers_select_all() {
    for file in
        ["Cargo.lock", "docs/prices.csv", "xtask/src/mlx.rs", "node/engine/tests/tiny/plain/config.json"]
    {
        assert_eq!(selected(&["tests/sim/src/world.rs", file]), TestSelection::All, "{file}");
    }
}

#[test]
fn a_page_selects_the_checks_of_the_manual_and_names_its_readers() {
    // In two parts, or this file would be a reader.
    let page = Path::new("guide").with_extension("md");

    assert_eq!(selected(&[page.to_str().unwrap()]), only(CLI));
    assert!(readers(&page).unwrap().contains(&"tests/journeys/reader.rs".into()));
}

#[test]
fn changes_include_new_and_moved_files_and_are_never_empty() {
    let folder = tempfile::tempdir().unwrap();
    let root = folder.path();
    let run_git = |line: &str| output("git", git(root).args(line.split(' '))).unwrap();
    fs::write(root.join("old.rs"), "").unwrap();
    run_git("init --quiet");
    run_git("add .");
    run_git("-c user.name=test -c user.email=test@example.com -c commit.gpgsign=false commit -m first");

    let error = |revision| changed_files(root, revision).unwrap_err().to_string();
    assert!(error("HEAD").contains("no test would run"));
    for unknown in ["mian", "HEAD~1", "", "--all", "old.rs", "HEAD..HEAD", "^HEAD"] {
        assert!(error(unknown).contains("knows no revision"), "{unknown}");
    }

    run_git("mv old.rs moved.rs");
    fs::write(root.join("new ü.rs"), "").unwrap();
    assert_eq!(changed_files(root, "HEAD").unwrap(), ["moved.rs", "old.rs", "new ü.rs"].map(PathBuf::from));
}
