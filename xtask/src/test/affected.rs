//! Selects the tests that a change can affect, for `cargo xtask test --since`. In doubt it selects all.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::selection::{REAL_PROCESSES, SCENARIOS};
use crate::commands::{locked_packages, output};

pub(super) const ENGINE: &str = "pomona-engine";
/// The CLI's tests include those that check the commands of every page of the manual.
const CLI: &str = "pomona";
/// The crates of the programs that tests start.
const PROGRAMS: [&str; 3] = [CLI, ENGINE, PROCESS_TESTS];
const PROCESS_TESTS: &str = "pomona-tests";
/// xtask sets up and starts every test.
const XTASK: &str = "xtask";

/// The tests of a run, before those are left out that are long or cannot run here.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TestSelection {
    All,
    Part {
        /// Crates with all their tests.
        packages: BTreeSet<String>,
        /// Whether the tests of real processes and the scenarios run.
        processes: bool,
    },
}

impl TestSelection {
    pub(super) const PROCESSES: Self = Self::Part { packages: BTreeSet::new(), processes: true };

    /// The tests that the differences between a revision and the work tree can affect.
    pub(super) fn since(revision: &str) -> anyhow::Result<Self> {
        let changed = changed_files(&crate::root(), revision)?;
        let crates: Vec<_> = locked_packages()?.iter().filter_map(WorkspaceCrate::of).collect();

        // A page also changes the code that includes or reads it.
        let mut files = changed.clone();
        for page in changed.iter().filter(|file| is_page(file)) {
            files.extend(readers(page)?);
        }

        let selected = select(&files, &crates);
        println!("changed files: {}; tests: {}", changed.len(), selected.filterset());
        Ok(selected)
    }

    pub(super) fn has_process_tests(&self) -> bool {
        matches!(self, Self::All | Self::Part { processes: true, .. })
    }

    pub(super) fn has_package(&self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Part { packages, .. } => packages.contains(name),
        }
    }

    pub(super) fn filterset(&self) -> String {
        let Self::Part { packages, processes } = self else {
            return "all()".to_owned();
        };

        // The tidy tests read every file.
        let mut parts = vec!["binary(=tidy)".to_owned()];
        parts.extend(packages.iter().map(|name| format!("package(={name})")));
        if *processes {
            parts.extend([REAL_PROCESSES, SCENARIOS].map(str::to_owned));
        }
        parts.join(" or ")
    }
}

struct WorkspaceCrate {
    name: String,
    /// The crate's folder, from the repository's root.
    folder: PathBuf,
    dependencies: Vec<String>,
    /// The dependencies that only its tests have.
    test_dependencies: Vec<String>,
}

impl WorkspaceCrate {
    /// Returns `None` for a package of `cargo metadata` that is not ours.
    fn of(package: &Value) -> Option<Self> {
        let folder = Path::new(package["manifest_path"].as_str()?).parent()?;
        let names = |are_for_tests: bool| {
            let all = package["dependencies"].as_array().into_iter().flatten();
            let of_kind = all.filter(|dependency| (dependency["kind"] == "dev") == are_for_tests);
            of_kind.filter_map(|dependency| Some(dependency["name"].as_str()?.to_owned())).collect()
        };

        package["source"].is_null().then_some(Self {
            name: package["name"].as_str()?.to_owned(),
            folder: folder.strip_prefix(crate::root()).ok()?.to_owned(),
            dependencies: names(false),
            test_dependencies: names(true),
        })
    }
}

fn select(files: &[PathBuf], crates: &[WorkspaceCrate]) -> TestSelection {
    let (mut changed, mut packages) = (BTreeSet::new(), BTreeSet::new());
    for file in files {
        let owners = crates.iter().filter(|owner| file.starts_with(&owner.folder));
        let Some(owner) = owners.max_by_key(|owner| owner.folder.components().count()) else {
            if !is_page(file) {
                return TestSelection::All;
            }
            packages.insert(CLI.to_owned());
            continue;
        };

        // Other crates' tests read the data of tests too, the engine's tiny models above all.
        let is_rust = file.extension().is_some_and(|extension| extension == "rs");
        if owner.name == XTASK || (!is_rust && file.iter().any(|part| part == "tests")) {
            return TestSelection::All;
        }

        if file.starts_with(owner.folder.join("tests")) {
            packages.insert(owner.name.clone());
        } else {
            changed.insert(owner.name.clone());
        }
    }

    // The CLI's tests include `tests/src/manual.rs`.
    if changed.contains(PROCESS_TESTS) {
        packages.insert(CLI.to_owned());
    }

    let rebuilt = with_dependents(changed, crates);
    let uses_rebuilt =
        |user: &&WorkspaceCrate| user.test_dependencies.iter().any(|name| rebuilt.contains(name));
    packages.extend(crates.iter().filter(uses_rebuilt).map(|user| user.name.clone()));
    packages.extend(rebuilt.iter().cloned());

    let processes = packages.contains(PROCESS_TESTS) || PROGRAMS.iter().any(|name| rebuilt.contains(*name));
    TestSelection::Part { packages, processes }
}

/// Adds the crates that link any of these, also through others.
fn with_dependents(mut names: BTreeSet<String>, crates: &[WorkspaceCrate]) -> BTreeSet<String> {
    while let Some(dependent) = crates.iter().find(|other| {
        !names.contains(&other.name) && other.dependencies.iter().any(|name| names.contains(name))
    }) {
        names.insert(dependent.name.clone());
    }
    names
}

fn is_page(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "md")
}

fn git(root: &Path) -> Command {
    let mut command = Command::new("git");
    command.current_dir(root);
    command
}

fn paths(listed: &str) -> impl Iterator<Item = PathBuf> {
    listed.split_terminator('\0').map(PathBuf::from)
}

/// The files that differ from the revision, with new and deleted ones. An empty list is an error, since no test would run.
fn changed_files(root: &Path, revision: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut resolve = git(root);
    resolve.args(["rev-parse", "--verify", "--quiet", "--end-of-options", &format!("{revision}^{{commit}}")]);
    let commit = output("git", &mut resolve).ok().filter(|commit| !commit.starts_with('^'));
    let commit = commit.with_context(|| {
        format!(
            "git knows no revision `{revision}`: give a commit, branch or tag, such as HEAD or origin/main"
        )
    })?;

    let differing =
        output("git", git(root).args(["diff", "--name-only", "--no-renames", "-z", commit.trim()]))?;
    let new = output("git", git(root).args(["ls-files", "--others", "--exclude-standard", "-z"]))?;
    let files: Vec<_> = paths(&differing).chain(paths(&new)).collect();
    ensure!(
        !files.is_empty(),
        "no file differs from {revision}, so no test would run: give an older revision"
    );
    Ok(files)
}

/// The sources with a string that ends in the page's name.
fn readers(page: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let name = page.file_name().unwrap_or_default().to_string_lossy();
    let mut grep = git(&crate::root());
    grep.args(["grep", "--untracked", "-lzF", "-e", &format!("{name}\""), "--", "*.rs", "*.py"]);
    let found = grep.output().context("cannot start git")?;

    // 1 means that no file matches.
    ensure!(matches!(found.status.code(), Some(0 | 1)), "git grep ended with {}", found.status);
    Ok(paths(&String::from_utf8_lossy(&found.stdout)).collect())
}

#[cfg(test)]
mod tests;
