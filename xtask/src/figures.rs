//! Stores the results of benchmarks in `docs/reference/benchmarks/`, and formats their figures.

mod page;
mod readme;
mod template;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::commands::output;
use crate::mlx::wheels::MLX_VERSION;

/// Stands for a figure without a successful round.
const FAILED: &str = "failed";

/// Names a folder whose programs are measured instead of a new release build.
pub(crate) const PROGRAMS_VARIABLE: &str = "POMONA_BENCH_PROGRAMS";

/// Group, name and value of a figure.
type Row<'a> = (&'a str, &'a str, &'a Value);

/// The file of a benchmark's stored result, which need not exist.
pub(crate) fn result_file(name: &str) -> PathBuf {
    results_folder().join(format!("{name}.json"))
}

pub(crate) fn given_programs() -> Option<String> {
    std::env::var(PROGRAMS_VARIABLE).ok()
}

pub(crate) fn results_folder() -> PathBuf {
    crate::root().join("docs/reference/benchmarks")
}

/// Keeps a result with its raw samples, and writes the page and README's figures anew.
pub(crate) fn keep(name: &str, notes: &[&str], figures: &Value, raw: &Value) -> anyhow::Result<()> {
    write(&result_file(name), name, notes, figures, raw)?;
    write_page()
}

/// Writes the page and README's figures from what is kept.
pub(crate) fn write_page() -> anyhow::Result<()> {
    fs::write(crate::root().join("docs/reference/benchmarks.md"), page::page()?)?;
    let path = crate::root().join("README.md");
    let text = fs::read_to_string(&path).context("cannot read README.md")?;
    Ok(fs::write(path, readme::update(&text)?)?)
}

/// Writes a result with what it was measured on.
pub(crate) fn write(
    path: &Path,
    name: &str,
    notes: &[&str],
    figures: &Value,
    raw: &Value,
) -> anyhow::Result<()> {
    let setting = given_programs().map_or_default(|folder| format!("{PROGRAMS_VARIABLE}={folder} "));
    let result = json!({
        "command": format!("{setting}cargo xtask bench {name}"),
        "date": output("date", Command::new("date").args(["-u", "+%Y-%m-%d"]))?.trim(),
        "machine": machine(),
        "commit": commit(),
        "versions": { "pomona": env!("CARGO_PKG_VERSION"), "mlx": MLX_VERSION, "mlx-lm": "0.32.2", "openblas": openblas() },
        "notes": notes,
        "figures": figures,
        "raw": raw,
    });
    Ok(fs::write(path, format!("{result:#}\n"))?)
}

/// The checkout's commit, or the one that a packed folder was made from.
pub(crate) fn commit() -> Option<String> {
    if let Ok(packed) = fs::read_to_string(std::env::current_exe().ok()?.with_file_name("commit")) {
        return Some(packed.trim().to_owned());
    }
    let mut git = Command::new("git");
    git.current_dir(crate::root()).args(["rev-parse", "--short", "HEAD"]);
    Some(output("git", &mut git).ok()?.trim().to_owned())
}

fn machine() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1));
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let processor = format!("{} cores, {}", cores, model.unwrap_or("unknown processor").trim());
    match gpu() {
        Some(gpu) => format!("{gpu}, {processor}"),
        None => processor,
    }
}

/// The name of an NVIDIA GPU.
pub(crate) fn gpu() -> Option<String> {
    let mut ask = Command::new("nvidia-smi");
    let answer = ask.args(["--query-gpu=name", "--format=csv,noheader"]).output().ok()?;
    let names = String::from_utf8_lossy(&answer.stdout).into_owned();
    let name = names.lines().next().filter(|_| answer.status.success())?;
    Some(name.trim().to_owned())
}

fn openblas() -> String {
    let packages =
        Command::new("dpkg-query").args(["-W", "-f", "${Version}", "libopenblas0-pthread"]).output();
    packages.map_or_default(|output| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Tells a cell of `bench::rounds` from a group of figures.
fn is_cell(value: &Value) -> bool {
    ["value", "rounds", "failures"].iter().all(|field| value.get(*field).is_some())
}

fn rows(figures: &Value) -> Vec<Row<'_>> {
    let mut rows = Vec::new();
    for (group, value) in entries(figures) {
        if value.is_object() && !is_cell(value) {
            rows.extend(entries(value).map(|(figure, value)| (group.as_str(), figure.as_str(), value)));
        } else {
            rows.push(("", group.as_str(), value));
        }
    }
    rows
}

/// A plain table of all figures, under their stored names.
pub(crate) fn table(figures: &Value) -> String {
    table_of(&rows(figures))
}

fn table_of(rows: &[Row<'_>]) -> String {
    let mut table = String::from("| | figure | value |\n|---|---|---|\n");
    for (group, figure, value) in rows {
        table.push_str(&format!("| {group} | {figure} | {} |\n", cell(value)));
    }
    table
}

/// Formats a figure with its range, and the number of its failed rounds.
fn cell(figure: &Value) -> String {
    if !is_cell(figure) {
        return number(figure);
    }
    let mut samples: Vec<f64> = items(&figure["samples"]).filter_map(Value::as_f64).collect();
    samples.sort_by(f64::total_cmp);
    let samples: Vec<String> = samples.into_iter().map(|sample| number(&sample.into())).collect();
    let failures = figure["failures"].as_u64().unwrap_or(0);
    let text = match (&figure["value"], samples.as_slice()) {
        (Value::Null, []) if failures > 0 => return FAILED.into(),
        (Value::Null, []) => template::MISSING.into(),
        (Value::Null, samples) => samples.join(" and "),
        (value, [lowest, .., highest]) => format!("{} ({lowest} to {highest})", number(value)),
        (value, _) => number(value),
    };
    match failures {
        0 => text,
        _ => format!("{text}; {failures} {FAILED}"),
    }
}

/// One line for each error of each row.
fn failures(figures: &Value) -> Vec<String> {
    let mut failures = Vec::new();
    for (group, figure, value) in rows(figures) {
        for error in items(&value["errors"]) {
            let error = number(error).replace(['\n', '`'], " ");
            failures.push(format!("{group} {figure}: `{error}`").trim_start().to_owned());
        }
    }
    failures
}

/// Fails if a round of any figure failed.
pub(crate) fn verdict(figures: &Value) -> anyhow::Result<()> {
    let failures = failures(figures);
    ensure!(failures.is_empty(), "failed rounds:\n{}", failures.join("\n"));
    Ok(())
}

/// Rounds to about three digits, and keeps whole numbers exact.
fn number(value: &Value) -> String {
    match (value, value.as_f64()) {
        (_, Some(float)) if float.abs() >= 100.0 => with_separators(format!("{float:.0}")),
        (_, Some(float)) if value.is_f64() => {
            let decimals = 1 + usize::from(float.abs() < 10.0) + usize::from(float.abs() < 1.0);
            format!("{float:.decimals$}")
        }
        (Value::Array(items), _) => items.iter().map(number).collect::<Vec<_>>().join(" to "),
        (Value::String(text), _) => text.clone(),
        (other, _) => other.to_string(),
    }
}

fn with_separators(mut digits: String) -> String {
    let sign = usize::from(digits.starts_with('-'));
    let mut end = digits.len();
    while end > sign + 3 {
        end -= 3;
        digits.insert(end, ',');
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(errors: &[&str]) -> Value {
        json!({
            "cores": 2,
            "median": { "value": 2.0, "rounds": 3, "failures": 0, "samples": [3.0, 1.0, 2.0] },
            "8b": { "tok/s": { "value": null, "rounds": 3, "failures": errors.len(), "samples": [1.0, 2.0], "errors": errors } },
        })
    }

    #[test]
    fn rows_show_ranges_and_failed_rounds() {
        let table = table(&figures(&["status 500"]));
        let rows: Vec<&str> = table.lines().skip(2).collect();
        let expected = [
            "|  | cores | 2 |",
            "|  | median | 2.00 (1.00 to 3.00) |",
            "| 8b | tok/s | 1.00 and 2.00; 1 failed |",
        ];
        assert_eq!(rows, expected);
    }

    #[test]
    fn numbers_are_rounded_and_counts_are_exact() {
        let numbers = json!([0.2194, 1.544, 80.039, 1566.65, -123.0, 1_048_576, 27]);
        assert_eq!(number(&numbers), "0.219 to 1.54 to 80.0 to 1,567 to -123 to 1,048,576 to 27");
    }

    #[test]
    fn a_failed_round_fails_the_benchmark() {
        assert!(verdict(&figures(&[])).is_ok());
        assert!(verdict(&figures(&["status 500"])).is_err());
    }
}
