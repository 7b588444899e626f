//! Linters and type checkers for scripts and workflows.

mod scripts;

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::Command;

use crate::commands::{output, run};
use crate::report::Report;
use crate::{conda, page, python};
use scripts::{Language, Script};

const CONDA_PACKAGES: [&str; 2] = ["actionlint==1.7.12", "shellcheck==0.11.0"];
const MAX_SHEBANG_BYTES: u64 = 256;

pub(crate) fn verify(report: &mut Report) -> anyhow::Result<()> {
    let files = files()?;
    let scripts = scripts::select(&files, include_str!("lint/exempt.txt"))?;
    let written_in =
        |language| scripts.iter().filter(|script| script.language == language).collect::<Vec<_>>();
    report.step("JavaScript", || javascript(&written_in(Language::JavaScript)))?;
    report.step("Python", || python(&written_in(Language::Python)))?;
    let name = "shell scripts and workflows";
    if report.require(name, conda::installer())?.is_some() {
        report.step(name, || shell_and_workflows(&written_in(Language::Shell)))?;
    }
    Ok(())
}

/// Lists the files that git does not ignore, each with its first line.
fn files() -> anyhow::Result<Vec<(String, String)>> {
    let mut git = Command::new("git");
    git.current_dir(crate::root()).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let paths = output("git", &mut git)?;
    let files = paths.split_terminator('\0').filter_map(|path| {
        // Git lists a deleted file until that is staged.
        let file = File::open(crate::root().join(path)).ok()?;
        let first_line = BufReader::new(file.take(MAX_SHEBANG_BYTES)).lines().next();
        Some((path.to_owned(), first_line.and_then(Result::ok).unwrap_or_default()))
    });
    Ok(files.collect())
}

/// Runs a tool in the script's folder, where it finds the script's neighbours and their configuration.
fn check(script: &Script<'_>, tool: &mut Command) -> anyhow::Result<()> {
    let path = crate::root().join(script.path);
    run(script.path, tool.current_dir(path.parent().unwrap_or(Path::new("/"))).arg(&path))
}

fn javascript(scripts: &[&Script<'_>]) -> anyhow::Result<()> {
    for script in scripts {
        // `page::verify` checks these in one run.
        if Path::new(script.path).starts_with(page::FOLDER) {
            continue;
        }
        check(script, page::deno()?.arg("lint"))?;
        if !script.is_test {
            check(script, page::deno()?.args(["check", "--check-js", "--no-lock"]))?;
        }
    }
    Ok(())
}

fn python(scripts: &[&Script<'_>]) -> anyhow::Result<()> {
    let tools = python::install("lint")?;
    for script in scripts {
        let mut ruff = Command::new(tools.join("bin/ruff"));
        check(script, ruff.args(["check", "--quiet", "--isolated", "--no-cache"]))?;
        if !script.is_test {
            let mut mypy = python::python(&tools);
            mypy.args(["-m", "mypy", "--config-file"])
                .arg(crate::root().join("xtask/src/lint/mypy.ini"))
                .arg("--cache-dir")
                .arg(crate::target().join("mypy"));
            check(script, &mut mypy)?;
        }
    }
    Ok(())
}

fn shell_and_workflows(scripts: &[&Script<'_>]) -> anyhow::Result<()> {
    let tools = conda::install("lint", &CONDA_PACKAGES)?;
    let shellcheck = tools.join("shellcheck");
    for script in scripts {
        check(script, Command::new(&shellcheck).arg("--norc"))?;
    }
    let mut actionlint = Command::new(tools.join("actionlint"));
    actionlint.current_dir(crate::root()).args(["-pyflakes=", "-shellcheck"]).arg(shellcheck);
    run("workflows", &mut actionlint)
}
