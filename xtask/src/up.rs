//! `cargo xtask up` and `cargo xtask build`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::commands::{CI, RELEASE, cargo, cargo_all, run};
use crate::mlx;

/// The link in `target` to the programs that `up` or `build` made last.
const LINK: &str = "bin";

#[derive(Debug, clap::Args)]
pub(crate) struct BuildOptions {
    /// Optimise all code, as packages do. That is a build of its own, which the tests and the demo do not share.
    #[arg(long)]
    release: bool,
}

/// Builds the programs with the profile and the features of the tests, which then build none of them again. Gives
/// their folder.
pub(crate) fn build_shared() -> anyhow::Result<PathBuf> {
    run("build", cargo_all("build", CI).args(["--bin=pomona", "--bin=pomona-engine"]))?;
    Ok(crate::target().join(CI))
}

/// Builds the programs of packages and benchmarks; gives their folder.
pub(crate) fn build_release() -> anyhow::Result<PathBuf> {
    let mut command = cargo();
    command.args(["build", "--profile", RELEASE, "--locked", "-p", "pomona", "-p", "pomona-engine"]);
    run("build", &mut command)?;
    Ok(crate::target().join(RELEASE))
}

/// Sets up and builds; gives the path of `pomona`, which is the same for both builds.
pub(crate) fn build(options: &BuildOptions) -> anyhow::Result<PathBuf> {
    mlx::ensure_for_gpu()?;
    let (build, profile): (fn() -> _, _) =
        if options.release { (build_release, RELEASE) } else { (build_shared, CI) };
    build()?;

    let link = crate::target().join(LINK);
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    std::os::unix::fs::symlink(profile, &link)?;
    Ok(link.join("pomona"))
}

/// Sets up, builds and starts. `pomona up` downloads the first model itself.
pub(crate) fn up(options: &BuildOptions) -> anyhow::Result<()> {
    let pomona = build(options)?;
    if !options.release {
        eprintln!("This is the quick build. `cargo xtask up --release` makes the fully optimised one.");
    }
    run("pomona up", Command::new(pomona).arg("up"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::commands::{WORKSPACE, output};

    /// Each package with its features, for these kinds of dependencies.
    fn packages(edges: &str) -> BTreeSet<String> {
        let mut tree = cargo();
        tree.args(["tree", "--offline", "--prefix=none", "--format={p} [{f}]", "--edges", edges])
            .args(WORKSPACE);
        let listed = output("cargo tree", &mut tree).unwrap();
        listed.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    }

    #[test]
    fn tests_add_no_feature_to_a_library_of_the_programs() {
        let (of_programs, of_tests) = (packages("normal,build"), packages("normal,build,dev"));

        let built_again: Vec<_> = of_programs.difference(&of_tests).collect();
        assert!(
            built_again.is_empty(),
            "name what tests add in `programs` of tests/Cargo.toml: {built_again:#?}"
        );
    }
}
